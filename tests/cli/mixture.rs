//! Training on a weighted mixture of datasets.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use neuroshard_data::{Config, Dataset, Loader, Subset, WeightedDir, check_proof};

use crate::process::state_hash;
use crate::starts::{prepare, run_in, train_args};
use crate::transcript::Transcript;

/// Prepares `one` and `two`, with the same tokenizer.
fn prepare_pair(dir: &Path) {
    let words = ["one", "two", "three"];
    let text = |words: &[&str], count| -> String {
        let choice = |i: usize| blake3::hash(&i.to_le_bytes()).as_bytes()[0] as usize % 3;
        (0..count).map(|i| format!("{} ", words[choice(i)])).collect()
    };
    fs::write(dir.join("one.txt"), text(&words, 3000)).unwrap();
    fs::write(dir.join("two.txt"), text(&["red", "green", "blue"], 800)).unwrap();
    let prepare = ["prepare", "--seq-len=64", "--heldout-one-in=4"];
    run_in(dir, &[&prepare[..], &["one.txt", "--out=one", "--vocab-size=270"]].concat()).ok();
    let two = ["two.txt", "--out=two", "--tokenizer=one/tokenizer.json"];
    run_in(dir, &[&prepare[..], &two].concat()).ok();
}

const MIXTURE: &str = "data.mixture=[{dir='one', weight=3}, {dir='two', weight=1}]";

#[test]
fn every_source_has_its_share_its_epochs_and_its_proofs() {
    let temp = tempfile::tempdir().unwrap();
    prepare_pair(temp.path());
    let source = |name, weight| WeightedDir { dir: temp.path().join(name), weight };
    let config = Config { mixture: vec![source("one", 3), source("two", 1)], ..Config::default() };
    let dataset = Arc::new(Dataset::open(&config).unwrap());
    let loader = Loader::new(dataset.clone(), 7, 16, 4).unwrap();
    let mut read = [vec![], vec![]];
    for step in 0..600 {
        for (s, i) in (0..4).map(|i| loader.source_at(step, i).unwrap()) {
            read[s].push(i);
        }
        assert_eq!([read[0].len(), read[1].len()], [3, 1].map(|n| n * (step as usize + 1)));
    }
    for (source, read) in dataset.sources().iter().zip(&mut read) {
        let count = source.dataset.num_train_sequences(16).unwrap();
        assert!(read.len() as u64 >= 2 * count);
        for epoch in read.chunks_exact_mut(count as usize) {
            epoch.sort_unstable();
            assert!(epoch.iter().copied().eq(0..count));
        }
    }
    for (row, inputs) in loader.batch(77).unwrap().inputs.chunks(16).enumerate() {
        let (source, index) = loader.source_at(77, row).unwrap();
        let corpus = dataset.sources()[source].dataset.corpus();
        assert!(std::ptr::eq(corpus.tokenizer(), dataset.corpus().tokenizer()));
        let proven = check_proof(&corpus.prove(Subset::Training, index, 16).unwrap()).unwrap();
        assert_eq!((proven.root, &proven.tokens[..16]), (corpus.manifest().root, inputs));
    }
}

#[test]
fn a_mixture_resumes_on_other_ranks_and_reports_each_source() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_pair(dir);
    let train = |args: &[&str], sets: &[&str]| run_in(dir, &train_args(args, sets));
    let whole = train(&["whole"], &[MIXTURE, "metrics.tensorboard=true"]).shown();
    train(&["parts"], &[MIXTURE, "train.stop_after=3"]).ok();
    let rest = ["train.stop_after=6", "parallel.oversubscribe=true"];
    train(&["parts", "--resume", "--ranks=2"], &rest).ok();
    assert_eq!(state_hash(&dir.join("parts")), state_hash(&dir.join("whole")));
    run_in(dir, &["audit", "whole"]).ok();

    let loss = |args: &[&str]| {
        let ran = run_in(dir, &[&["eval", "whole", "--sequences=2", "--json"], args].concat()).ok();
        serde_json::from_str::<serde_json::Value>(&ran.stdout).unwrap()
    };
    let [one, two] =
        ["one", "two"].map(|it| loss(&[it, "--split=validation"])["loss"].as_f64().unwrap());
    let both = loss(&[]);
    assert!((both["loss"].as_f64().unwrap() - (3.0 * one + two) / 4.0).abs() < 1e-12, "{both}");
    assert_eq!(both["sources"][1]["loss"], two);
    assert!(whole.stdout.contains(&format!("two: {two:.4}")), "{}", whole.stdout);
    let metrics = fs::read_to_string(dir.join("whole/metrics.jsonl")).unwrap();
    assert!(metrics.contains(r#"{"kind":"source_eval","step":6,"source":"one""#), "{metrics}");
    let files =
        fs::read_dir(dir.join("whole")).unwrap().flat_map(|it| fs::read(it.unwrap().path()));
    assert!(files.into_iter().any(|it| String::from_utf8_lossy(&it).contains("eval_loss/two")));

    // A mixture of one is that dataset, and a parent's `data.dir` yields to a mixture.
    train(&["plain"], &["data.dir=one"]).ok();
    train(&["single"], &["data.mixture=[{dir='one', weight=5}]"]).ok();
    assert_eq!(state_hash(&dir.join("single")), state_hash(&dir.join("plain")));
    train(&["next", "--from=plain"], &[MIXTURE, "train.steps=7"]).ok();

    prepare(dir, "other", &["un", "deux"]);
    let refused = |sets: &[&str]| train(&["bad"], sets).refused(1);
    refused(&[&MIXTURE.replace("two", "other")]);
    refused(&[&MIXTURE.replace("=1", "=0")]);
    refused(&[MIXTURE, "data.dir=one"]);
    refused(&[MIXTURE, "privacy.noise=1"]);
    let changed = train(&["whole", "--resume"], &[&MIXTURE.replace("=3", "=2")]);
    changed.refused(1);
}
