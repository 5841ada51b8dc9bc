//! Wrong directories, data and flags: the error suggests what was meant, and no wrong result is
//! produced.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use crate::process::{PROGRAM, neuroshard, shell};
use crate::starts::{prepare, run_in, train_args};

#[test]
fn a_wrong_dir_is_distinguished_from_a_damaged_one() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare(dir, "data", &["one", "two", "three"]);
    let small = run_in(dir, &train_args(&["runs/books"], &["data.dir=data", "train.steps=1"])).ok();
    assert!(!small.stdout.contains("; reads the"), "{}", small.stdout);
    run_in(dir, &train_args(&["runs/new"], &["train.steps=1"])).ok();
    fs::remove_dir_all(dir.join("runs/new/checkpoints")).unwrap();
    for command in [
        &["eval"][..],
        &["chat"],
        &["eval", "--logits=1"],
        &["export"],
        &["train", "--out", "more", "--from"],
    ] {
        let out = if command == ["export"] { &["hf"][..] } else { &[] };
        let on = |name: &str| run_in(dir, &[command, &[name], out].concat());
        on("runs/boks").refused(1, &["no such directory runs/boks", "did you mean runs/books?"]);
        on("text.txt").refused(1, &["text.txt is a file", "expected a run directory"]);
        on("data").refused(1, &["data is a dataset", "train data"]);
        on("runs").refused(1, &["runs is not a run", "runs/books"]);
        on("runs/new").refused(1, &["no checkpoint yet", "train --out runs/new --resume-or-start"]);
    }
    run_in(dir, &["train", "--out", "text.txt"])
        .refused(1, &["text.txt is a file", "name a directory"]);
    let ran = run_in(dir, &["status", "runs/boks"]);
    ran.refused(1, &["runs/boks does not exist", "did you mean runs/books?"]);
}

#[test]
fn a_model_of_the_stories_rejects_data_from_another_tokenizer() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare(dir, "data", &["one", "two", "three"]);
    run_in(dir, &train_args(&["stories"], &["model.vocab=400", "train.steps=1"])).ok();
    let words = ["data: prepared with another tokenizer", "generated stories"];
    run_in(dir, &["eval", "stories", "data"]).refused(1, &words);
    let sets = ["--set", "data.dir=data", "--set", "train.steps=4"];
    run_in(dir, &[&["train", "--out", "next", "--from", "stories"][..], &sets].concat())
        .refused(1, &words);
}

#[test]
fn replaced_data_is_not_mistaken_for_the_training_data() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare(dir, "data", &["one", "two", "three"]);
    run_in(dir, &train_args(&["r"], &["data.dir=data", "train.steps=1"])).ok();
    run_in(dir, &["eval", "r"]).ok();
    fs::rename(dir.join("data"), dir.join("old")).unwrap();
    fs::write(dir.join("text.txt"), "two one three two ".repeat(5_000)).unwrap();
    let prepare = ["prepare", "text.txt", "--out", "data"];
    run_in(dir, &[&prepare[..], &["--tokenizer", "old/tokenizer.json"]].concat()).ok();
    run_in(dir, &["eval", "r"]).refused(1, &["not the dataset of this run", "after the model"]);
    run_in(dir, &["eval", "r", "data"]).ok();
}

#[test]
fn a_model_without_a_tokenizer_rejects_other_tokenizers() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare(dir, "data", &["one", "two", "three"]);
    run_in(dir, &train_args(&["r"], &["data.dir=data", "train.steps=1"])).ok();
    run_in(dir, &["export", "r", "hf"]).ok();
    // The model has its own tokenizer, but no dataset.
    run_in(dir, &["eval", "hf"]).refused(1, &["its own tokenizer but no dataset"]);
    let ran = run_in(dir, &["eval", "hf", "data"]).ok();
    assert!(ran.stdout.contains("of at most 16"), "{}", ran.stdout);
    let train = ["train", "--out", "more", "--from", "hf"];
    run_in(dir, &train).refused(1, &["hf has a model with its own tokenizer", "--from hf"]);
    fs::remove_file(dir.join("hf/tokenizer.json")).unwrap();
    let words = ["hf cannot read or write text", "no tokenizer.json", "AutoTokenizer", "--logits"];
    run_in(dir, &["chat", "hf", "one"]).refused(1, &words);
    run_in(dir, &["eval", "hf", "--logits=1,2"]).ok();
    run_in(dir, &train).refused(1, &["no text to train on"]);
    // With a dataset, the run takes that tokenizer, and keeps the license.
    fs::write(dir.join("hf/LICENSE"), "terms").unwrap();
    run_in(dir, &[&train[..], &["data", "--steps=1", "--batch=1"]].concat()).ok();
    assert!(dir.join("more/checkpoints/00000001/LICENSE").exists());
    run_in(dir, &["export", "hf", "again"]).ok();
    assert!(!dir.join("again/tokenizer.json").exists());
}

#[test]
fn lowering_the_learning_rate_takes_one_setting() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run_in(dir, &train_args(&["r"], &[])).ok();
    let sets = ["--set", "train.steps=8", "--set", "optim.lr=1e-5"];
    run_in(dir, &[&["train", "--out", "fine", "--from", "r"][..], &sets].concat()).ok();
    run_in(dir, &["train", "--resume", "fine"]).ok();
}

#[test]
fn streams_non_utf8_paths_and_unknown_flags_are_refused_with_a_remedy() {
    let temp = tempfile::tempdir().unwrap();
    let out = temp.path().join("data");
    for name in ["-", "/dev/stdin"] {
        let script = "echo some text | \"$PROGRAM\" prepare \"$1\" --out \"$2\"";
        shell(script, &[name, out.to_str().unwrap()]).refused(1, &[name, "write it to a file"]);
    }
    let run = temp.path().join(OsStr::from_bytes(b"caf\xe9"));
    let output = Command::new(PROGRAM).args(["train", "--out"]).arg(&run).output().unwrap();
    let words = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(words.contains("not UTF-8; choose another"), "{words}");
    assert!(!run.exists());
    neuroshard(&["train", "--eval-every", "5"]).refused(2, &["--set train.eval_every=VALUE"]);
    neuroshard(&["train", "--clip=5"]).refused(2, &["--set optim.clip=VALUE"]);
    let refused = neuroshard(&["eval", "r", "--lr", "5"]).refused(2, &["--lr"]);
    assert!(!refused.stderr.contains("optim.lr"), "{}", refused.stderr);
}
