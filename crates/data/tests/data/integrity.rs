//! Dataset integrity: roots, and detection of corruption.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::fs;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{ByteTree, Domain, Hash, PeerSignature, SigningKey};
use neuroshard_base::rng::{Address, Purpose};
use neuroshard_data::{
    Attribution, Config, Corpus, DataError, Dataset, Loader, Manifest, Options, Permutation,
    Recipe, RecipeContents, Report, ShardEntry, Subset, check_proof, prepare,
};
use proptest::prelude::*;
use serde_json::json;
use tempfile::TempDir;

/// Some text of made-up words.
fn text(seed: u64, words: u64) -> String {
    let mut text = String::new();
    for index in 0..words {
        let address = Address { seed, purpose: Purpose::Test, step: 0, index };
        let word = Address { step: 1, index: address.below(300), ..address };
        for i in 0..2 + word.below(6) {
            let letter = Address { step: 2 + i, ..word }.below(26) as u8;
            text.push(char::from(b'a' + letter));
        }
        text.push_str(if index % 9 == 8 { ".\n" } else { " " });
    }
    text
}

pub(crate) fn prepared() -> (TempDir, PathBuf) {
    let dir = TempDir::new().unwrap();
    let input = dir.path().join("texts");
    fs::create_dir(&input).unwrap();
    fs::write(input.join("a.txt"), text(1, 20_000)).unwrap();
    fs::write(input.join("b.txt"), text(2, 20_000)).unwrap();
    let out = dir.path().join("data");
    let options =
        Options { vocab_size: 300, shard_tokens: 20_000, seq_len: 512, ..Options::default() };
    prepare(&[input], &out, &options, &|_| {}).unwrap();
    (dir, out)
}

fn verify(dir: &Path) -> Result<(), DataError> {
    Corpus::open(dir)?.verify(&|_| {})
}

/// The file that an error names, and its wrong bytes, if given.
fn located(error: &DataError) -> (PathBuf, Option<std::ops::Range<u64>>) {
    match error {
        DataError::Shard { path, bytes, .. } => (path.clone(), bytes.clone()),
        DataError::Manifest { path, .. } | DataError::Tokenizer { path, .. } => {
            (path.clone(), None)
        }
        other => panic!("no location in {other}"),
    }
}

/// Flips `trials` bits. `draw` chooses each byte among the bytes of all files.
fn flips_are_found(trials: u64, seed: u64) {
    let (_dir, out) = prepared();
    verify(&out).unwrap();
    let mut files: Vec<_> = fs::read_dir(&out).unwrap().map(|e| e.unwrap().path()).collect();
    files.retain(|file| !file.ends_with(Report::FILE));
    files.sort();
    assert!(files.len() > 5, "the test needs several shards");
    let draw = |trial, below, index| {
        Address { seed, purpose: Purpose::Test, step: trial, index }.below(below)
    };
    for trial in 0..trials {
        let file = &files[draw(trial, files.len() as u64, 0) as usize];
        let good = fs::read(file).unwrap();
        let at = draw(trial, good.len() as u64, 1);
        let mut bad = good.clone();
        bad[at as usize] ^= 1 << draw(trial, 8, 2);
        fs::write(file, &bad).unwrap();
        let what = format!("byte {at} of {}", file.display());
        let error = verify(&out).expect_err(&what);
        let (named, bytes) = located(&error);
        assert_eq!(&named, file, "{what}: {error}");
        match bytes {
            Some(bytes) => {
                assert!(bytes.contains(&at), "{what}: {error}");
                assert!(bytes.end - bytes.start <= 16 << 10, "{what}: {error}");
            }
            None => assert!(file.extension().is_none_or(|e| e != "tokens"), "{what}: {error}"),
        }
        fs::write(file, &good).unwrap();
    }
    verify(&out).unwrap();
}

#[test]
fn every_flipped_bit_is_found_and_located() {
    flips_are_found(200, 1);
    if std::env::var_os("NEUROSHARD_TEST_FULL").is_some() {
        flips_are_found(10_000, 2);
    }
}

#[test]
fn a_manifest_or_shard_of_another_version_is_refused() {
    let (_dir, out) = prepared();
    let refusal = ", so it is from an older release; remove its directory and prep";
    let shard = out.join("shard-000000.tokens");
    let mut bytes = fs::read(&shard).unwrap();
    bytes[8] = 1;
    fs::write(&shard, bytes).unwrap();
    let error = verify(&out).unwrap_err().to_string();
    assert!(error.contains("shard-000000.tokens") && error.contains(refusal), "{error}");

    fs::write(out.join(Manifest::FILE), r#"{"version": 1}"#).unwrap();
    let error = verify(&out).unwrap_err().to_string();
    assert!(error.contains(Manifest::FILE) && error.contains(refusal), "{error}");
}

#[test]
fn swapped_shards_are_rejected() {
    let (_dir, out) = prepared();
    let [a, b] = ["shard-000000.tokens", "shard-000001.tokens"].map(|name| out.join(name));
    let [first, second] = [&a, &b].map(|path| fs::read(path).unwrap());
    fs::write(&a, &second).unwrap();
    fs::write(&b, &first).unwrap();
    let error = verify(&out).unwrap_err();
    let message = error.to_string();
    assert!(message.contains("shard-000000.tokens") && message.contains("manifest"), "{message}");
}

/// In a large shard only the groups read are hashed, and a changed group is rejected before use. A
/// small shard is rejected as a whole.
#[test]
fn loader_detects_corruption_on_first_access() {
    let change = |out: &Path, at: usize| {
        let shard = out.join("shard-000000.tokens");
        let mut bytes = fs::read(&shard).unwrap();
        bytes[64 + at] ^= 1;
        fs::write(&shard, &bytes).unwrap();
        let config = Config { dir: Some(out.to_path_buf()), ..Config::default() };
        (Dataset::open(&config).unwrap(), bytes.len())
    };
    let (_small, out) = prepared();
    let (dataset, _) = change(&out, 20_000);
    let message = dataset.train_sequence(0, 512).unwrap_err().to_string();
    assert!(message.contains("bytes 16448 to 32832"), "{message}");

    let dir = TempDir::new().unwrap();
    let input = dir.path().join("a.txt");
    let out = dir.path().join("data");
    fs::write(&input, text(7, 20_000).repeat(16)).unwrap();
    let options = Options { vocab_size: 300, seq_len: 512, ..Options::default() };
    prepare(&[input], &out, &options, &|_| {}).unwrap();
    // The second group of 16 KiB starts with token 8192.
    let (dataset, length) = change(&out, 20_000);
    assert!(length > 1_100_000, "the test needs more than 1 MiB, not {length}");
    dataset.train_sequence(0, 512).unwrap();
    let error = (0..40).find_map(|i| dataset.train_sequence(i, 512).err()).unwrap();
    let message = error.to_string();
    assert!(message.contains("shard-000000.tokens"), "{message}");
    assert!(message.contains("bytes 16448 to 32832"), "{message}");
}

#[test]
fn root_identifies_the_dataset() {
    let (_dir, out) = prepared();
    let manifest = Manifest::load(&out).unwrap();
    let root = manifest.root;
    manifest.expect_root(&out, &root).unwrap();
    let other = neuroshard_base::crypto::Hash([7; 32]);
    let error = manifest.expect_root(&out, &other).unwrap_err().to_string();
    assert!(error.contains("another dataset"), "{error}");
    let (_dir, again) = prepared();
    assert_eq!(Manifest::load(&again).unwrap().root, root);
}

/// Sequences at the ends of the dataset and across shards have valid proofs.
#[test]
fn sequence_proofs_verify_against_the_root() {
    let (_dir, out) = prepared();
    let corpus = Corpus::open(&out).unwrap();
    let config = Config { dir: Some(out), ..Config::default() };
    let dataset = Dataset::open(&config).unwrap();
    let root = corpus.manifest().root;
    for seq_len in [1, 100, 512] {
        let count = dataset.num_train_sequences(seq_len).unwrap();
        let mut indices: Vec<_> = (0..count).step_by(count as usize / 40).collect();
        indices.push(count - 1);
        for index in indices {
            let proof = corpus.prove(Subset::Training, index, seq_len as u32).unwrap();
            let proven = check_proof(&proof).unwrap();
            assert_eq!((proven.root, proven.index, proven.count), (root, index, count));
            assert_eq!(proven.tokens, dataset.train_sequence(index, seq_len).unwrap());
            assert!(proof.len() < 4096, "{} bytes", proof.len());
        }
        let error = corpus.prove(Subset::Training, count, seq_len as u32).unwrap_err();
        assert!(matches!(error, DataError::NoSuchSequence { .. }), "{error}");
    }
    let held = corpus.prove(Subset::HeldOut, 0, 512).unwrap();
    let proven = check_proof(&held).unwrap();
    assert_eq!((proven.root, proven.subset), (root, Subset::HeldOut));
    assert_eq!(proven.tokens, dataset.heldout_sequence(0, 512).unwrap());
    for seq_len in [0, 1 << 20, u32::MAX] {
        assert!(corpus.prove(Subset::Training, 0, seq_len).is_err());
    }
}

/// Shards so small that a sequence extends over many of them.
#[test]
fn proofs_of_sequences_spanning_shards_verify() {
    let dir = TempDir::new().unwrap();
    let input = dir.path().join("a.txt");
    fs::write(&input, text(5, 9000)).unwrap();
    let out = dir.path().join("data");
    let options =
        Options { vocab_size: 300, shard_tokens: 1024, seq_len: 4000, ..Options::default() };
    prepare(&[input], &out, &options, &|_| {}).unwrap();
    let corpus = Corpus::open(&out).unwrap();
    let config = Config { dir: Some(out), ..Config::default() };
    let dataset = Dataset::open(&config).unwrap();
    let proof = corpus.prove(Subset::Training, 1, 4000).unwrap();
    let proven = check_proof(&proof).unwrap();
    assert_eq!(proven.root, corpus.manifest().root);
    assert_eq!(proven.tokens, dataset.train_sequence(1, 4000).unwrap());
}

/// Every bit of a proof matters, only its own length is accepted, and no change causes a panic.
#[test]
fn hostile_proofs_are_rejected() {
    let (_dir, out) = prepared();
    let corpus = Corpus::open(&out).unwrap();
    let root = corpus.manifest().root;
    let good = corpus.prove(Subset::Training, 70, 512).unwrap();
    let holds = |proof: &[u8]| check_proof(proof).is_ok_and(|proven| proven.root == root);
    assert!(holds(&good));
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 1 << (at % 8);
        assert!(!holds(&bad), "byte {at}");
    }
    for len in 0..good.len() {
        assert!(check_proof(&good[..len]).is_err(), "{len} bytes");
    }
    assert!(check_proof(&[&good[..], &[0]].concat()).is_err());
    // Huge numbers everywhere in the facts, the index and the shard.
    for at in (8..good.len().min(180)).step_by(4) {
        for value in [u64::MAX, 1 << 63, 1 << 40, 0] {
            let mut bad = good.clone();
            bad[at..at + 8].copy_from_slice(&value.to_le_bytes());
            assert!(!holds(&bad) || bad == good, "{value} at {at}");
        }
    }
}

/// A changed shard gives no proof, and the error names it.
#[test]
fn changed_shards_give_no_proof() {
    let (_dir, out) = prepared();
    let shard = out.join("shard-000000.tokens");
    let mut bytes = fs::read(&shard).unwrap();
    bytes[64 + 10] ^= 1;
    fs::write(&shard, &bytes).unwrap();
    let corpus = Corpus::open(&out).unwrap();
    let all = (0..3).filter_map(|index| corpus.prove(Subset::Training, index, 512).err());
    let message = all.map(|e| e.to_string()).next().unwrap();
    assert!(message.contains("shard-000000.tokens"), "{message}");
}

/// The lines of tests/golden/genesis.txt that start with `kind`, split into words.
fn golden(kind: &str) -> Vec<Vec<String>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/genesis.txt");
    let text = fs::read_to_string(path).unwrap();
    let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
    let lines: Vec<_> = text.lines().map(words).filter(|words| words[0] == kind).collect();
    assert!(!lines.is_empty(), "{kind}");
    lines
}

fn from_hex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|i| u8::from_str_radix(&text[i..i + 2], 16).unwrap()).collect()
}

/// The tokens `i * 31 % 251` for `i` from `start` on, as bytes of a shard.
fn token_bytes(start: u64, count: u64, width: usize) -> Vec<u8> {
    (start..start + count).flat_map(|i| (i * 31 % 251).to_le_bytes()[..width].to_vec()).collect()
}

fn shard_hash(bytes: &[u8]) -> Hash {
    let tree = ByteTree::new(Domain::TokenShard);
    tree.root(&tree.group_values(bytes)).unwrap()
}

/// The manifest of scripts/golden/make_genesis.py.
fn golden_manifest() -> Manifest {
    let mut start = 0;
    let shards = [9000, 9000, 5000].map(|tokens| {
        let hash = shard_hash(&token_bytes(start, tokens, 2));
        start += tokens;
        let file = format!("shard-{:06}.tokens", (start - 1) / 9000);
        ShardEntry { file, tokens, hash }
    });
    let hash = Hash(std::array::from_fn(|i| i as u8));
    let input = json!({
        "name": "a/b.jsonl", "file": { "format": "jsonl", "bytes": 77, "hash": hash },
        "columns": { "text": "text" }, "split": "train", "licence": "CC0-1.0",
        "source": "caf\u{e9}",
    });
    let hub = json!({
        "repository": "a/b", "commit": "c0", "subset": "en", "split": "train",
        "files": ["en/b.jsonl"],
    });
    let options = json!({
        "vocab_size": 0, "end_token": "</s>", "add_missing_template": false,
        "split_special_tokens": false, "text": { "keep_duplicates": false }, "hub": hub, "rows": 15,
        "max_bad_records": "few", "shard_tokens": 1 << 26, "block_tokens": 2049, "seq_len": 0,
        "max_seq_len": 2048, "heldout_one_in": 4, "seed": 7, "ignore_splits": false,
        "mask_documents": false,
    });
    let tokenizer = Hash([9; 32]);
    let manifest = json!({
        "version": 3, "root": golden("root")[0][1], "tokenizer": tokenizer, "vocab_size": 300,
        "token_bytes": 2, "tokens": start, "documents": 12, "documents_by_input": [12],
        "split": { "block_tokens": 2049, "heldout_one_in": 4, "seed": 7 },
        "filters": [{ "name": "exact-duplicate", "version": 1, "dropped": 3 }], "shards": shards,
        "recipe": { "options": options, "tokenizer": tokenizer, "inputs": [input] },
    });
    Manifest::parse(manifest.to_string().as_bytes(), Manifest::FILE.as_ref()).unwrap()
}

/// The results of a Python program that follows docs/internals/datasets.md.
#[test]
fn roots_and_signatures_match_the_specification() {
    for line in golden("shard") {
        let [width, count] = [&line[1], &line[2]].map(|n| n.parse::<u64>().unwrap());
        let hash = shard_hash(&token_bytes(0, count, width as usize));
        assert_eq!(hash.to_string(), line[3], "{count} tokens of {width} bytes");
    }
    let root = golden_manifest().compute_root().unwrap();
    assert_eq!(root.to_string(), golden("root")[0][1]);
    let signed = &golden("signed")[0];
    let key = SigningKey::from_secret(&from_hex(&signed[1]).try_into().unwrap());
    assert_eq!(key.public_key().to_string(), signed[2]);
    let signature = PeerSignature::new(&key, Domain::SignedDataset, root.as_bytes()).signature;
    assert_eq!((root.to_string(), signature.to_string()), (signed[3].clone(), signed[4].clone()));
}

/// The script's proof for the first 1024 predictions of block 4, which are in two shards. It proves
/// exactly one index among the training and held-out sequences.
#[test]
fn proofs_match_the_specification() {
    let body = from_hex(&golden("proof-body")[0][1]);
    let facts = from_hex(&golden("facts")[0][1]);
    let root = golden_manifest().compute_root().unwrap();
    let mut proven = Vec::new();
    for part in [0, 1] {
        for index in 0..20u64 {
            let head = [&b"NSPROOF\x01"[..], &facts, &[part], &1024u32.to_le_bytes()].concat();
            let proof = [&head[..], &index.to_le_bytes(), &body].concat();
            if let Ok(sequence) = check_proof(&proof)
                && sequence.root == root
            {
                proven.push(sequence);
            }
        }
    }
    assert_eq!(proven.len(), 1, "{proven:?}");
    let want: Vec<u32> = (8196..8196 + 1025).map(|i| i * 31 % 251).collect();
    assert_eq!(proven[0].tokens, want);
}

#[test]
fn samples_match_the_specification() {
    for line in golden("sample") {
        let n: Vec<u64> = line[1..].iter().map(|n| n.parse().unwrap()).collect();
        let [seed, sequences, members, inner_steps, batch, shards, first] =
            n[..7].try_into().unwrap();
        let [round, member, inner_step, shard, row, epoch, sequence] = n[7..].try_into().unwrap();
        let step = first + (round * inner_steps + inner_step) * members + member;
        let position = step * batch + shard * (batch / shards) + row;
        assert_eq!(position / sequences, epoch, "{line:?}");
        let order = Permutation::new(sequences, seed, epoch);
        assert_eq!(order.get(position % sequences), Some(sequence), "{line:?}");
    }
}

#[test]
fn the_loader_reads_each_epoch_in_its_permutation() {
    let (_temp, dir, _) = crate::datasets::prepared();
    let dataset = std::sync::Arc::new(Dataset::from(Corpus::open(&dir).unwrap()));
    let loader = Loader::new(dataset, 9, 64, 8).unwrap();
    let sequences = loader.num_train();
    for (step, row) in [(0, 0), (34, 5), (sequences + 86, 7)] {
        let position = step * 8 + row;
        let order = Permutation::new(sequences, 9, position / sequences);
        assert_eq!(loader.sequence_at(step, row as usize).ok(), order.get(position % sequences));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Every field that users write changes the root.
    #[test]
    fn editing_the_manifest_changes_the_root(
        name in ".{0,20}", licence in ".{0,20}", source in ".{0,20}",
    ) {
        use std::sync::LazyLock;
        static MANIFEST: LazyLock<Manifest> = LazyLock::new(|| {
            let (_dir, out) = prepared();
            Manifest::load(&out).unwrap()
        });
        let mut edited = MANIFEST.clone();
        let attributions = vec![Attribution { licence, source, files: 1, bytes: 1 }];
        let contents = RecipeContents { name, attributions, ..(*edited.recipe).clone() };
        edited.recipe = Recipe::new(contents);
        edited.seal();
        let has_same_root = edited.root == MANIFEST.root;
        prop_assert_eq!(has_same_root, edited.recipe == MANIFEST.recipe);
    }

    /// Arbitrary bytes, with or without a proof prefix, are rejected without a panic.
    #[test]
    fn arbitrary_bytes_are_not_a_valid_proof(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        prop_assert!(check_proof(&bytes).is_err());
        let begun = [&b"NSPROOF\x01"[..], &bytes].concat();
        prop_assert!(check_proof(&begun).is_err());
    }
}
