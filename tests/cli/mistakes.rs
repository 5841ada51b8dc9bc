//! Wrong directories, data and flags: the error suggests what was meant, and no wrong result is
//! produced.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use crate::process::{PROGRAM, Ran, neuroshard, shell};
use crate::starts::{prepare, run_in, train_args};
use crate::transcript::Transcript;

#[test]
fn a_wrong_dir_is_distinguished_from_a_damaged_one() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare(dir, "data", &["one", "two", "three"]);
    run_in(dir, &train_args(&["runs/books"], &["data.dir=data", "train.steps=1"])).shown();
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
        on("runs/boks").refused(1);
        on("text.txt").refused(1);
        on("data").refused(1);
        on("runs").refused(1);
        on("runs/new").refused(1);
    }
    run_in(dir, &["train", "--out", "text.txt"]).refused(1);
    run_in(dir, &["status", "runs/boks"]).refused(1);
}

#[test]
fn a_model_of_the_stories_takes_any_prompt_and_needs_no_files() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let delete_stories = || std::fs::remove_dir_all(dir.join(".datasets")).unwrap();
    run_in(dir, &train_args(&["stories"], &["train.steps=4", "train.stop_after=2"])).ok();
    delete_stories();
    run_in(dir, &["chat", "stories", "Hello, 世界", "--tokens=2"]).ok();
    run_in(dir, &["train", "--resume", "stories", "--set=train.stop_after=0"]).ok();
    delete_stories();
    run_in(dir, &["audit", "stories"]).ok();
    run_in(dir, &["export", "stories", "hf"]).ok();
    run_in(dir, &["audit", "hf"]).ok();
    let tiny = run_in(dir, &train_args(&["tiny"], &["model.vocab=256"])).exited(1);
    assert!(tiny.stderr.contains("model.vocab"), "{}", tiny.stderr);
}

#[test]
fn a_model_of_the_stories_rejects_data_from_another_tokenizer() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare(dir, "data", &["one", "two", "three"]);
    run_in(dir, &train_args(&["stories"], &["model.vocab=400", "train.steps=1"])).ok();
    run_in(dir, &["eval", "stories", "data"]).refused(1);
    let sets = ["--set", "data.dir=data", "--set", "train.steps=4"];
    run_in(dir, &[&["train", "--out", "next", "--from", "stories"][..], &sets].concat()).refused(1);
}

#[test]
fn replaced_data_is_not_mistaken_for_the_training_data() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare(dir, "data", &["one", "two", "three"]);
    run_in(dir, &train_args(&["r"], &["data.dir=data", "train.steps=1"])).ok();
    run_in(dir, &["eval", "r"]).ok();
    fs::rename(dir.join("data"), dir.join("old")).unwrap();
    fs::write(dir.join("text.txt"), "two one three two ".repeat(5_000)).unwrap();
    let prepare = ["prepare", "text.txt", "--out", "data"];
    run_in(dir, &[&prepare[..], &["--tokenizer", "old/tokenizer.json"]].concat()).ok();
    run_in(dir, &["eval", "r"]).refused(1);
    run_in(dir, &["eval", "r", "data"]).ok();
}

#[test]
fn a_model_without_a_tokenizer_rejects_other_tokenizers() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare(dir, "data", &["one", "two", "three"]);
    run_in(dir, &train_args(&["r"], &["data.dir=data", "train.steps=1"])).ok();
    run_in(dir, &["export", "r", "hf"]).ok();
    // The model has its own tokenizer, but no dataset.
    run_in(dir, &["eval", "hf"]).refused(1);
    run_in(dir, &["eval", "hf", "data"]).shown();
    let train = ["train", "--out", "more", "--from", "hf"];
    run_in(dir, &train).refused(1);
    fs::remove_file(dir.join("hf/tokenizer.json")).unwrap();
    run_in(dir, &["chat", "hf", "one"]).refused(1);
    run_in(dir, &["eval", "hf", "--logits=1,2"]).ok();
    run_in(dir, &train).refused(1);
    run_in(dir, &["export", "hf", "again"]).ok();
    assert!(!dir.join("again/tokenizer.json").exists());
    // Only its user can know that it has the tokens of a dataset.
    let train = [&train[..], &["data", "--steps=1", "--batch=1"]].concat();
    run_in(dir, &train).refused(1);
    fs::copy(dir.join("data/tokenizer.json"), dir.join("hf/tokenizer.json")).unwrap();
    run_in(dir, &train).ok();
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
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let out = temp.path().join("data");
    for name in ["-", "/dev/stdin"] {
        let script = "echo some text | \"$PROGRAM\" prepare \"$1\" --out \"$2\"";
        shell(script, &[name, out.to_str().unwrap()]).refused(1);
    }
    let run = temp.path().join(OsStr::from_bytes(b"caf\xe9"));
    Ran::run(Command::new(PROGRAM).args(["train", "--out"]).arg(&run)).refused(1);
    assert!(!run.exists());
    neuroshard(&["train", "--eval-every", "5"]).refused(2);
    neuroshard(&["train", "--clip=5"]).refused(2);
    neuroshard(&["eval", "r", "--lr", "5"]).refused(2);
}
