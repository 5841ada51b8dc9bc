//! `eval`, the splits that a corpus comes with, and the validation sets of a run.

use std::fs;
use std::path::Path;

use neuroshard::job::{EvalOptions, MaxBadRecords, Model};
use neuroshard_data::{
    Corpus, Dataset, InputList, Manifest, NamedSplit, Options, Recipe, RecipeContents, Report,
    Subset, check_proof, prepare,
};
use serde_json::{Value, json};

use crate::process::{metrics, state_hash};
use crate::starts::{run_in, train_args};
use crate::transcript::{self, Transcript};

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

fn records(texts: &[String]) -> String {
    texts.iter().map(|text| format!("{}\n", json!({ "text": text }))).collect()
}

fn texts(word: &str, count: usize) -> Vec<String> {
    (0..count).map(|i| format!("{word} {i}, {word} \u{65e5}\u{e9} {}.", i * i)).collect()
}

/// Prepares `set/` as `data`, and returns the output.
fn prepare_set(dir: &Path) -> crate::process::Ran {
    // The first document of each held-out file is also in the training file.
    let train = [texts("apple", 40), texts("violet", 1), texts("turnip", 1)].concat();
    write(&dir.join("set/train.jsonl"), &records(&train));
    write(&dir.join("set/dev.jsonl"), &records(&texts("violet", 5)));
    write(
        &dir.join("set/test/0.jsonl"),
        &records(&[texts("turnip", 4), texts("turnip", 1)].concat()),
    );
    let prepare = ["prepare", "set", "--out=data", "--vocab-size=280", "--seq-len=32"];
    run_in(dir, &prepare).ok()
}

fn train(dir: &Path, run: &[&str], sets: &[&str]) -> crate::process::Ran {
    let sets = [&["data.dir=data", "train.steps=2", "numerics.profile=f32"], sets].concat();
    run_in(dir, &train_args(run, &sets))
}

fn eval(dir: &Path, args: &[&str]) -> Value {
    let ran =
        run_in(dir, &[&["eval", "r", "--json", "--set=device.threads=1"], args].concat()).ok();
    serde_json::from_str(&ran.stdout).unwrap()
}

/// The mean loss of all but the first token of each sequence, from the logits in f64.
fn reference_loss<'a>(model: &mut Model, sequences: impl Iterator<Item = &'a [u32]>) -> f64 {
    let mut losses = Vec::new();
    for sequence in sequences {
        let logits = model.logits(&sequence[..sequence.len() - 1]).unwrap();
        for (row, &target) in logits.chunks(model.dims().vocab).zip(&sequence[1..]) {
            let sum: f64 = row.iter().map(|&logit| f64::from(logit).exp()).sum();
            losses.push(sum.ln() - f64::from(row[target as usize]));
        }
    }
    losses.iter().sum::<f64>() / losses.len() as f64
}

#[test]
fn every_token_is_scored_once_in_files_and_in_datasets() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_set(dir);
    train(dir, &["r"], &[]).ok();
    let mut model = Model::open(dir.join("r")).unwrap();
    let documents = [texts("turnip", 4), texts("turnip", 1)].concat();
    let mut tokens = vec![0];
    for it in documents.iter() {
        tokens.extend(model.encode(it).unwrap().iter().chain(&[0]));
    }
    let count = tokens.len() - 1;
    let bytes = documents.concat().len();
    // A partial last sequence, none, one of a single token, and a text shorter than a sequence.
    for seq_len in [16, count, count - 1, count + 5] {
        let starts = (0..count).step_by(seq_len);
        let sequences = starts.map(|start| &tokens[start..=count.min(start + seq_len)]);
        let want = reference_loss(&mut model, sequences);
        let found = eval(dir, &["set/test/0.jsonl", &format!("--seq-len={seq_len}")]);
        assert_eq!((&found["tokens"], &found["text_bytes"]), (&json!(count), &json!(bytes)));
        assert!((found["loss"].as_f64().unwrap() - want).abs() < 1e-5, "{found} {want}");
        let bits = want * count as f64 / 2f64.ln() / bytes as f64;
        assert!((found["bits_per_byte"].as_f64().unwrap() - bits).abs() < 1e-4, "{found}");
        assert_eq!(found["left_out"], json!([]));
    }
    let test = eval(dir, &["set", "--split=test"]);
    assert_eq!(test["left_out"], json!(["other splits: set/train.jsonl, set/dev.jsonl"]));
    assert_eq!(eval(dir, &["--split=test"])["loss"], test["loss"]);
    assert_eq!(eval(dir, &["--split=validation"])["loss"], eval(dir, &["set/dev.jsonl"])["loss"]);

    // Without validation files, the splits add up to the whole.
    let rest = ["--out=plain", "--tokenizer=data/tokenizer.json", "--seq-len=19"];
    let prepare = ["prepare", "set/dev.jsonl", "--heldout-one-in=2"];
    run_in(dir, &[&prepare[..], &rest].concat()).warned();
    let all = Manifest::load(&dir.join("plain")).unwrap().tokens;
    let whole = eval(dir, &["plain"]);
    let [trained, held] = ["train", "validation"].map(|it| eval(dir, &["plain", "--split", it]));
    let [tokens, trained, held] = [whole, trained, held].map(|it| it["tokens"].as_u64().unwrap());
    assert_eq!((tokens, trained + held), (all, all));

    for data in ["plain", "set"] {
        run_in(dir, &["eval", "r", data, "--sequences=2"]).shown();
    }
    write(&dir.join("bad.jsonl"), "{\"body\": \"a b\"}\n{\"body\": \"\"}\n{\"body\": \"cut\n");
    let data = Some(dir.join("bad.jsonl"));
    let options = EvalOptions { data, field: Some("body".into()), ..EvalOptions::default() };
    let lenient = EvalOptions { max_bad_records: MaxBadRecords::Count(1), ..options.clone() };
    let left_out = model.evaluate(&lenient).unwrap().left_out;
    transcript::record(left_out.join("\n"));
    transcript::record(model.evaluate(&options).unwrap_err());
    let refused = |args: &[&str]| run_in(dir, &[&["eval", "r"], args].concat()).refused(1);
    refused(&["bad.jsonl"]);
    refused(&["plain", "--split=test"]);
    run_in(dir, &["eval", "r", "plain", "--logits=1"]).refused(2);
    crate::starts::prepare(dir, "other", &["un", "deux"]);
    refused(&["other"]);
}

#[test]
fn eval_repeats_the_loss_that_train_printed() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_set(dir);
    write(&dir.join("plain.jsonl"), &records(&texts("apple", 42)));
    let plain = "prepare plain.jsonl --out=plain --tokenizer=data --seq-len=39";
    run_in(dir, &plain.split(' ').chain(["--heldout-one-in=2"]).collect::<Vec<_>>()).ok();
    // Validation files, held-out pieces that do not fill the sequences, and a mixture of both.
    let mixture = "data.mixture=[{dir='data', weight=3}, {dir='plain', weight=1}]";
    for (data, sequences, is_estimate) in
        [("data.dir=data", 2, true), ("data.dir=plain", 999, false), (mixture, 3, true)]
    {
        _ = fs::remove_dir_all(dir.join("r"));
        let sets = [data, &format!("train.eval_sequences={sequences}")];
        let trained = run_in(dir, &train_args(&["r"], &sets)).ok().stdout;
        let logged = metrics(&dir.join("r")).into_iter().rfind(|it| it["kind"] == "eval").unwrap();
        let found = eval(dir, &[]);
        assert_eq!((&found["loss"], &found["tokens"]), (&logged["loss"], &logged["eval_tokens"]));
        assert_eq!(found["is_estimate"], is_estimate);
        let loss = format!("{:.4}", found["loss"].as_f64().unwrap());
        for said in [trained, run_in(dir, &["eval", "r"]).ok().stdout] {
            let line = said.lines().find(|line| line.contains(&format!("  {loss}"))).unwrap();
            assert_eq!(line.contains("estimated from"), is_estimate, "{said}");
        }
        let all = eval(dir, &["--split=validation"]);
        assert!(all["tokens"].as_u64() > found["tokens"].as_u64() && all["is_estimate"] == false);
    }
}

#[test]
fn held_out_files_train_neither_model_nor_tokenizer() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_set(dir).shown();
    let dataset = Dataset::from(Corpus::open(&dir.join("data")).unwrap());
    let corpus = dataset.corpus();
    for (subset, count, own) in [
        (Subset::Training, dataset.num_train_sequences(8).unwrap(), "apple"),
        (Subset::HeldOut, dataset.num_heldout(8).unwrap(), "violet"),
    ] {
        let mut text = String::new();
        for index in 0..count {
            let proven = check_proof(&corpus.prove(subset, index, 8).unwrap()).unwrap();
            assert_eq!(proven.root, corpus.manifest().root);
            text += &dataset.tokenizer().decode(&proven.tokens[..8]).unwrap();
        }
        for word in ["apple", "violet", "turnip"] {
            assert_eq!(text.contains(word), word == own, "{word} in {text}");
        }
    }
    write(&dir.join("alone.jsonl"), &records(&texts("apple", 40)));
    let prepare = |args: &[&str]| {
        let common = ["prepare", "--vocab-size=280", "--heldout-one-in=0", "--out"];
        run_in(dir, &[&common[..], args].concat()).ok();
        Manifest::load(&dir.join(args[0])).unwrap()
    };
    assert_eq!(prepare(&["alone", "alone.jsonl"]).tokenizer, corpus.manifest().tokenizer);
    let mixed = prepare(&["mixed", "set", "--ignore-splits"]);
    assert_eq!((mixed.split.validation_tokens, mixed.split.test_tokens), (0, 0));
    assert_ne!(mixed.tokenizer, corpus.manifest().tokenizer);

    // The root covers the boundaries and each file's split; the dataset hash covers only the
    // boundaries.
    let mut moved = corpus.manifest().clone();
    moved.split.test_tokens -= 1;
    assert_ne!(moved.compute_root().unwrap(), moved.root);
    assert_ne!(moved.dataset_hash(), dataset.hash());
    let mut renamed = corpus.manifest().clone();
    let mut entries = InputList::load(corpus.dir(), &renamed.recipe).unwrap().entries().to_vec();
    entries[2].split = NamedSplit::Train;
    let inputs = InputList::new(entries).summary();
    renamed.recipe = Recipe::new(RecipeContents { inputs, ..(*renamed.recipe).clone() });
    renamed.seal();
    assert_ne!(renamed.root, corpus.manifest().root);
}

#[test]
fn splits_are_recognized_by_whole_words_within_the_given_directory() {
    let train =
        ["train-00000-of-00002.parquet.txt", "latest.txt", "testament.txt", "contest/a.txt"];
    let more =
        ["evaluate.txt", "test_interval_train.txt", "devices/a.txt", "train_test_split/a.txt"];
    let validation = ["wiki.valid.tokens", "DevSet.txt", "fineweb_val_000000.txt", "eval/Val1.txt"];
    let test = ["data/test/a.txt", "test-00000-of-00001.txt", "test/train.txt", "de.devtest"];
    let splits = [[train, more].concat(), validation.to_vec(), test.to_vec()];
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path().join("dev/my-test");
    for name in splits.iter().flatten() {
        write(&root.join(name), name);
    }
    let options = Options { vocab_size: 257, seq_len: 1, ..Options::default() };
    let found = |inputs: &[_], out: &str| -> Vec<_> {
        let manifest = prepare(inputs, &temp.path().join(out), &options, &|_| {}).unwrap();
        let list = InputList::load(&temp.path().join(out), &manifest.recipe).unwrap();
        let names = Report::load(&temp.path().join(out), &manifest).inputs.into_iter();
        names.zip(list.entries()).map(|(input, entry)| (input.name, entry.split)).collect()
    };
    let all = found(std::slice::from_ref(&root), "all");
    for (names, split) in splits.iter().zip(NamedSplit::ALL) {
        for name in names {
            assert!(all.contains(&(format!("my-test/{name}"), split)), "{name}: {all:?}");
        }
    }
    // The directory of a file that is named itself counts only next to a `train`.
    write(&root.join("data/train/b.txt"), "more");
    let split_of_a = |other, out| found(&[root.join("data/test/a.txt"), root.join(other)], out);
    assert_eq!(split_of_a("latest.txt", "one")[0], ("a.txt".into(), NamedSplit::Train));
    assert_eq!(split_of_a("data/train/b.txt", "two")[1], ("a.txt".into(), NamedSplit::Test));
    write(&root.join("data/train/en/b.txt"), "other");
    let nested = split_of_a("data/test/../train/en/b.txt", "three");
    assert_eq!(nested[1], ("a.txt".into(), NamedSplit::Test));
}

#[test]
fn validation_loss_is_rank_independent_and_does_not_affect_training() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_set(dir);
    write(&dir.join("own.txt"), &"violet and apple, ".repeat(12));
    let own = ["own.txt", "--out=own", "--tokenizer=data/tokenizer.json", "--seq-len=48"];
    run_in(dir, &[&["prepare"], &own[..]].concat()).ok();
    let sets =
        ["data.validation=['own', 'data']", "train.eval_sequences=3", "metrics.tensorboard=true"];
    train(dir, &["r"], &sets).shown();
    // They may be added when a run resumes.
    train(dir, &["plain"], &["train.stop_after=1"]).ok();
    let rest = [&sets[..], &["train.stop_after=2", "parallel.oversubscribe=true"]].concat();
    train(dir, &["plain", "--resume", "--ranks=2"], &rest).ok();
    assert_eq!(state_hash(&dir.join("plain")), state_hash(&dir.join("r")));
    let last = |run: &str| metrics(&dir.join(run)).into_iter().rev().take(3).collect::<Vec<_>>();
    let records = last("r");
    let others = last("plain");
    assert_eq!(records[1..], others[1..]);
    assert_eq!(
        (&records[1]["kind"], &records[1]["loss"]),
        (&json!("source_eval"), &records[0]["loss"])
    );

    // The set without validation files counts as a whole.
    let mut model = Model::open(dir.join("r")).unwrap();
    let tokens = model.encode(&fs::read_to_string(dir.join("own.txt")).unwrap()).unwrap();
    let own_set = Dataset::from(Corpus::open(&dir.join("own")).unwrap());
    let count = own_set.num_train_sequences(16).unwrap() as usize;
    let tokens = [&tokens[..], &[0]].concat();
    let is_coprime =
        |&step: &usize| !(2..=count).any(|it| step.is_multiple_of(it) && count.is_multiple_of(it));
    let step = ((count as f64 * 0.618_033_988_75) as usize..).find(is_coprime).unwrap();
    let sequences = (0..count.min(3)).map(|i| &tokens[i * step % count * 16..][..17]);
    let want = reference_loss(&mut model, sequences);
    assert!((records[2]["loss"].as_f64().unwrap() - want).abs() < 1e-5, "{want} {records:?}");

    run_in(dir, &["status", "r", "--out=r/report.html"]).ok();
    let files = fs::read_dir(dir.join("r")).unwrap().flat_map(|it| fs::read(it.unwrap().path()));
    let all = String::from_utf8_lossy(&files.flatten().collect::<Vec<_>>()).into_owned();
    assert!(all.contains("eval_loss/own") && all.contains("r, own"));

    crate::starts::prepare(dir, "other", &["un", "deux"]);
    train(dir, &["bad"], &["data.validation=['other']"]).refused(1);
    train(dir, &["bad"], &["data.validation=['missing']"]).refused(1);

    write(&dir.join("dev.txt"), "violet");
    let short = ["prepare", "dev.txt", "--out=short"];
    run_in(dir, &[&short[..], &[own[0], own[2], own[3]]].concat()).ok();
    // It is shorter than a sequence, and is scored all the same.
    train(dir, &["brief"], &["data.dir=short"]).ok();
    let tokens = Manifest::load(&dir.join("short")).unwrap().split.validation_tokens;
    assert_eq!(last("brief")[0]["eval_tokens"], tokens - 1);
}
