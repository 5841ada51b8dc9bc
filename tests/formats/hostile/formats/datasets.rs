//! Readers of prepared datasets, whose author can compute all of their hashes.

use std::fs;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use neuroshard_base::crypto::{ByteTree, Domain};
use neuroshard_data::{
    Columns, Corpus, InputEntry, InputList, Loader, MASKED, Manifest, Recipe, RecipeContents,
    Shard, Subset, verify_tokens,
};
use neuroshard_diloco::history::SequenceOpening;

use super::federation::GENESIS;
use super::{Outcome, dir_of, ensure};

const DATASET: &str = "tests/golden/dataset";

static MANIFEST: LazyLock<Manifest> = LazyLock::new(|| Manifest::load(DATASET.as_ref()).unwrap());

/// The examples, by path.
pub fn examples() -> [(&'static str, Vec<u8>); 2] {
    let tokens = [MASKED | 1, 2, 3, 0].map(u32::to_le_bytes).concat().repeat(256);
    let dataset = Arc::new(Corpus::open(DATASET.as_ref()).unwrap().into());
    let loader = Loader::new(dataset, GENESIS.federation.seed, GENESIS.train.seq_len, 1).unwrap();
    let opening = borsh::to_vec(&SequenceOpening::new(&loader, 0, 0).unwrap()).unwrap();
    [("dataset-chats/tokens", tokens), ("dispute/sequence-opening", opening)]
}

/// Verifies the dataset that contains `path`, and uses it as a trainer and a judge do.
fn load(path: &Path) -> Outcome {
    let corpus = Corpus::open(dir_of(path))?;
    // A trainer verifies only what it reads.
    _ = corpus.unmasked_tokens();
    corpus.verify(&|_| ())?;
    corpus.prove(Subset::Training, 0, 8)?;
    let sources = [(corpus.manifest().clone(), 1)];
    let loader = Loader::new(Arc::new(corpus.into()), 1, 8, 4)?;
    loader.batch(0)?;
    loader.dataset().heldout_bytes(loader.num_heldout().min(2), 8)?;
    ensure(verify_tokens(&sources, 1, 8, 0, &loader.open_tokens(0, 0)?).is_some())
}

/// A shard without its manifest, which would reject nearly every mutated header.
pub fn shard(path: &Path) -> Outcome {
    let shard = Shard::open(path)?;
    for start in [0, shard.tokens().saturating_sub(2)] {
        _ = shard.read(start, &mut [0; 2], 256);
    }
    Ok(shard.verify()?)
}

pub fn manifest(path: &Path) -> Outcome {
    let loaded = Manifest::load(dir_of(path));
    let manifest: Manifest = serde_json::from_slice(&fs::read(path)?).or(loaded)?;
    // The parser checks this before it computes the root.
    ensure(manifest.shards.iter().all(|shard| shard.tokens <= 1 << 40))?;
    save_with_root(manifest, None, dir_of(path))?;
    // A judge has no shards that would bound the numbers.
    let manifest = Manifest::load(dir_of(path))?;
    _ = (manifest.fine_tuning_tokens(), manifest.cut_chats(8));
    _ = verify_tokens(&[(manifest, 3), (MANIFEST.clone(), 1)], 1, 8, 0, &[]);
    load(path)
}

/// The tokens of packed chats with their loss masks, without the shard around them.
pub fn chat_tokens(path: &Path) -> Outcome {
    let payload = fs::read(path)?;
    let tokens = payload.len() as u64 / 4;
    ensure(tokens > 0)?;
    let tree = ByteTree::new(Domain::TokenShard);
    let values = tree.group_values(&payload);
    let hash = tree.root(&values).ok_or("no root")?;
    let header = borsh::to_vec(&(*b"NSTOKENS", 2u32, 4u32, tokens, hash, 0u64))?;
    let mut manifest = Manifest { tokens, token_bytes: 4, separator: Some(0), ..MANIFEST.clone() };
    let shard = &mut manifest.shards[0];
    shard.tokens = tokens;
    shard.hash = hash;
    fs::write(path.with_file_name(&shard.file), [header, payload, values.concat()].concat())?;
    save_with_root(manifest, Some(Columns::Chats), dir_of(path))?;
    load(path)
}

/// Saves it in the newest version, with the example's input and these `columns`.
fn save_with_root(mut manifest: Manifest, columns: Option<Columns>, dir: &Path) -> Outcome {
    let example = InputList::load(DATASET.as_ref(), &MANIFEST.recipe)?;
    let list = InputList::new(vec![InputEntry { columns, ..example.entries()[0].clone() }]);
    list.save(dir)?;
    manifest.version = Manifest::VERSION;
    manifest.recipe =
        Recipe::new(RecipeContents { inputs: list.summary(), ..(*manifest.recipe).clone() });
    manifest.seal();
    Ok(fs::write(dir.join(Manifest::FILE), serde_json::to_vec(&manifest)?)?)
}

pub fn sequence_opening(path: &Path) -> Outcome {
    let opening: SequenceOpening = borsh::from_slice(&fs::read(path)?)?;
    let mut genesis = GENESIS.clone();
    genesis.federation.dataset = Some(MANIFEST.dataset_hash());
    ensure(opening.verify(&genesis, &[], 0, 0).is_some())
}
