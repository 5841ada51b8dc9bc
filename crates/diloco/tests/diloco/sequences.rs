//! Openings of sequences, against the loader of a public member.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use neuroshard_base::crypto::Hash;
use neuroshard_data::{
    self, Dataset, Loader, Manifest, Options, WeightedDir, prepare, verify_tokens,
};
use neuroshard_diloco::genesis::{Genesis, GenesisMember};
use neuroshard_diloco::history::{Bundle, History, SequenceOpening};
use neuroshard_protocol::{BlobRef, DataSource, Seat};

use crate::mutations::assert_binding;

fn genesis() -> Genesis {
    let mut genesis = Genesis { members: vec![GenesisMember::default()], ..Genesis::default() };
    genesis.train.seq_len = 30;
    genesis.train.batch_sequences = 6;
    genesis.model.vocab = Some(300);
    genesis.federation.seed = 9;
    genesis
}

fn loader(genesis: &Genesis, data: &neuroshard_data::Config) -> Loader {
    let plan = genesis.member_plan(0).unwrap();
    plan.loader(Dataset::open(data).unwrap().into()).unwrap()
}

/// Prepares `text` as `name`, in shards that sequences straddle.
fn dataset(dir: &Path, name: &str, text: String, options: Options) -> PathBuf {
    let input = dir.join(name);
    let out = dir.join(format!("{name}.prepared"));
    fs::write(&input, text).unwrap();
    prepare(&[input], &out, &Options { shard_tokens: 1111, ..options }, &|_| {}).unwrap();
    out
}

fn text(dir: &Path) -> PathBuf {
    let text = (0..500).map(|i| format!("say {} now\n", i * i)).collect();
    let options = Options { vocab_size: 270, seq_len: 96, ..Options::default() };
    dataset(dir, "text.txt", text, options)
}

/// Checks the first `steps` steps and a late one, and returns how many targets were masked.
fn check(genesis: &Genesis, sources: &[DataSource], loader: &Loader, steps: u64) -> u64 {
    let mut masked = 0;
    for (step, index) in (0..steps).chain([1 << 40]).flat_map(|s| (0..6).map(move |i| (s, i))) {
        let opening = SequenceOpening::new(loader, step, index).unwrap();
        let expected = loader.sequences(step, index, 1).unwrap();
        masked += 30 - expected.unmasked_targets();
        assert_eq!(opening.verify(genesis, sources, step, index), Some(expected));
        let other = opening.verify(genesis, sources, step + 1, index);
        assert!(other.is_none_or(|it| it == loader.sequences(step + 1, index, 1).unwrap()));
    }
    let opening = SequenceOpening::new(loader, 1, 5).unwrap();
    assert_eq!(opening.verify(genesis, sources, 0, 11), None);
    assert_eq!(opening.verify(genesis, sources, u64::MAX, 5), None);
    assert_binding(&opening, |it| it.verify(genesis, sources, 1, 5));
    masked
}

#[test]
fn sequences_of_the_genesis_dataset_are_opened() {
    let temp = tempfile::tempdir().unwrap();
    let mut genesis = genesis();
    let dir = text(temp.path());
    let mut manifest = Manifest::load(&dir).unwrap();
    genesis.data.dir = Some(dir);
    genesis.federation.dataset = Some(manifest.dataset_hash());
    let loader = loader(&genesis, &genesis.data);
    genesis.data.dir = None;
    // More than an epoch, so every shard boundary is crossed.
    check(&genesis, &[], &loader, loader.num_train() / 6 + 2);
    let opening = SequenceOpening::new(&loader, 0, 0).unwrap();
    assert_eq!(opening.verify(&self::genesis(), &[], 0, 0), None);
    // The dataset's hash does not cover the width of a token.
    manifest.token_bytes = 4;
    for step in 0..loader.num_train() {
        let slices = loader.open_tokens(step, 0).unwrap();
        assert_eq!(verify_tokens(&[(manifest.clone(), 1)], 9, 30, 6 * step, &slices), None);
    }
}

#[test]
fn a_stray_index_cannot_inflate_or_block_an_opening() {
    let temp = tempfile::tempdir().unwrap();
    let dir = text(temp.path());
    let index = dir.join(".index");
    let mut genesis = genesis();
    genesis.federation.dataset = Some(Manifest::load(&dir).unwrap().dataset_hash());
    genesis.data.dir = Some(dir);
    let assert_opens = || {
        let opening = SequenceOpening::new(&loader(&genesis, &genesis.data), 0, 0).unwrap();
        assert!(opening.manifest_bytes() < 5 << 20);
        assert!(opening.verify(&genesis, &[], 0, 0).is_some());
    };
    fs::File::create(&index).unwrap().set_len(256 << 20).unwrap();
    assert_opens();
    fs::remove_file(&index).unwrap();
    fs::create_dir(&index).unwrap();
    assert_opens();
    fs::remove_dir(&index).unwrap();
    assert!(Command::new("mkfifo").arg(&index).status().unwrap().success());
    assert_opens();
}

#[test]
fn damage_in_unread_groups_does_not_spoil_an_opening() {
    let temp = tempfile::tempdir().unwrap();
    let input = temp.path().join("text.txt");
    let dir = temp.path().join("data");
    fs::write(&input, "the quick brown fox jumps over a lazy dog\n".repeat(25_000)).unwrap();
    // The loader verifies a shard of up to 64 groups as a whole. The 65th is short, and a sibling
    // on the path to each of the others.
    let options = Options { vocab_size: 260, shard_tokens: (1 << 19) + 100, ..Options::default() };
    prepare(&[input], &dir, &options, &|_| {}).unwrap();
    let manifest = Manifest::load(&dir).unwrap();
    assert_eq!(manifest.shards[0].tokens, options.shard_tokens);
    let shard = dir.join(&manifest.shards[0].file);
    let mut bytes = fs::read(&shard).unwrap();
    let last_token = bytes.len() - 65 * 32 - 2;
    bytes[last_token] ^= 1;
    fs::remove_file(&shard).unwrap();
    fs::write(&shard, bytes).unwrap();

    let mut genesis = genesis();
    genesis.federation.dataset = Some(manifest.dataset_hash());
    assert!(genesis.check_dataset(&dir, None).is_err());
    genesis.data.dir = Some(dir);
    let loader = loader(&genesis, &genesis.data);
    for step in 0..20 {
        let opening = SequenceOpening::new(&loader, step, 0).unwrap();
        let expected = loader.sequences(step, 0, 1).unwrap();
        assert_eq!(opening.verify(&genesis, &[], step, 0), Some(expected));
    }
}

#[test]
fn the_initial_model_cannot_be_the_dataset() {
    let mut genesis = genesis();
    let bundle = Some(BlobRef { hash: Hash([1; 32]), size_bytes: 100 });
    genesis.federation.data_bundle = bundle;
    genesis.federation.model_files = bundle;
    assert!(genesis.validate().unwrap_err().to_string().contains("names the initial model"));
}

#[test]
fn sequences_of_a_mixture_with_chats_are_opened() {
    let temp = tempfile::tempdir().unwrap();
    let genesis = genesis();
    let history = History::new(&temp.path().join("history"));
    let text = text(temp.path());
    let chat = |i| {
        let turn = |role| format!(r#"{{"role": "{role}", "content": "say {i}"}}"#);
        format!("{{\"messages\": [{}, {}]}}\n", turn("user"), turn("assistant"))
    };
    let template = temp.path().join("template.jinja");
    let jinja = "{% for m in messages %}{{ m.content + '<|endoftext|>' }}{% endfor %}";
    fs::write(&template, jinja).unwrap();
    let tokenizer = Some(text.join(Manifest::TOKENIZER_FILE));
    let chat_template = Some(template);
    let options = Options { tokenizer, chat_template, seq_len: 30, ..Options::default() };
    let chats = dataset(temp.path(), "chats.jsonl", (0..90).map(chat).collect(), options);
    let source = |dir: &Path, weight| {
        let bundle = Bundle::from_dataset(dir, &Manifest::load(dir).unwrap()).unwrap();
        let accept = |_: &Path| Ok::<_, neuroshard_diloco::history::Error>(());
        let bundle = history.add_bundle(&bundle, |file| dir.join(&file.name), accept).unwrap();
        DataSource { bundle, weight, contributor: Seat(0) }
    };
    let sources = [source(&text, 3), source(&chats, 2)];
    let on_mixture = |sources: &[DataSource]| {
        let dir =
            |it: &DataSource| WeightedDir { dir: history.bundle_dir(it.bundle), weight: it.weight };
        let mixture = sources.iter().map(dir).collect();
        loader(&genesis, &neuroshard_data::Config { mixture, ..Default::default() })
    };
    for sources in [&sources[..], &sources[1..]] {
        let loader = on_mixture(sources);
        assert!(check(&genesis, sources, &loader, 5) > 0);
    }
    let loader = on_mixture(&sources);
    let opening = SequenceOpening::new(&loader, 0, 0).unwrap();
    for others in [&[sources[1], sources[0]][..], &sources[..1], &[]] {
        assert_eq!(opening.verify(&genesis, others, 0, 0), None);
    }
}
