//! How shells, editors, other programs and cluster policies affect a user's files.

use std::fs;
use std::os::unix::fs::symlink;

use crate::process::shell;
use crate::starts::{prepare, run_in, train_args};
use crate::transcript::Transcript;

#[test]
fn purged_checkpoints_are_not_replaced_by_random_weights() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run_in(dir, &train_args(&["r"], &["train.steps=1"])).ok();
    run_in(dir, &["export", "r", "hf"]).ok();
    run_in(dir, &["train", "--from=hf", "--out=tuned", "--steps=1"]).ok();
    run_in(dir, &["train", "--out", "more", "--from=r", "--set=train.steps=2"]).ok();
    for run in ["tuned", "more"] {
        fs::remove_dir_all(dir.join(run).join("checkpoints")).unwrap();
        run_in(dir, &["train", "--resume", run]).refused(1);
    }
}

#[test]
fn suggested_commands_keep_edits_to_a_run() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let config = temp.path().join("r/config.toml");
    run_in(dir, &train_args(&["r"], &["train.steps=2"])).ok();
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, text.replace("\nsteps = 2\n", "\nsteps = 9\n")).unwrap();
    run_in(dir, &["train", "--resume", "r"]).refused(1);
    run_in(dir, &["train", "--resume", "r/checkpoints/00000002"]).refused(1);
}

#[test]
fn files_from_other_programs_keep_their_meaning() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare(dir, "data", &["one", "two", "three"]);
    run_in(dir, &train_args(&["r"], &["data.dir=data", "train.steps=1"])).ok();
    let continued = |prompts: &str| {
        fs::write(dir.join("prompts"), prompts).unwrap();
        run_in(dir, &["chat", "r", "--prompts=prompts", "--tokens=3"]).ok().stdout
    };
    assert_eq!(continued("\u{feff}one\r\n"), continued("one\n"));
    run_in(dir, &["chat", "r", "--tokens=3", "--", "- one"]).ok();
    // As with an unset variable for the prompt: the flag must not be continued in its place.
    run_in(dir, &["chat", "r", "--tokens=3"]).refused(1);

    run_in(dir, &["export", "r", "hf"]).ok();
    let tokenizer = dir.join("hf/tokenizer.json");
    fs::write(&tokenizer, fs::read_to_string(&tokenizer).unwrap() + "\n").unwrap();
    run_in(dir, &["train", "data", "--from=hf", "--out=saved", "--steps=1"]).ok();
    run_in(dir, &["eval", "saved", "data"]).ok();
    fs::write(dir.join("hf/model.safetensors"), "version https://git-lfs.github.com/spec/v1\n")
        .unwrap();
    run_in(dir, &["chat", "hf", "one"]).refused(1);
}

#[test]
fn symlinks_to_scratch_space_are_followed() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    for name in ["data", "hf"] {
        fs::create_dir_all(dir.join("scratch").join(name)).unwrap();
        symlink(dir.join("scratch").join(name), dir.join(name)).unwrap();
    }
    // The first letters are also those of a Parquet file.
    fs::write(dir.join("text.txt"), "PAR1 is a receptor. ".repeat(5_000)).unwrap();
    run_in(dir, &["prepare", "text.txt", "--out=data", "--vocab-size=260"]).ok();
    run_in(dir, &train_args(&["r"], &["train.steps=1"])).ok();
    run_in(dir, &["export", "r", "hf/"]).ok();
    assert!(
        ["data", "hf"]
            .iter()
            .all(|name| dir.join(format!("scratch/{name}/tokenizer.json")).exists())
    );
}

#[test]
fn tilde_expands_to_home_and_ulimit_v_limits_memory() {
    let _transcript = Transcript::start();
    let shown =
        shell("HOME=/home/anna \"$PROGRAM\" plan --memory 1GB --json --set run.dir=~/r", &[])
            .ok()
            .stdout;
    assert!(shown.contains(r#"\"/home/anna/r\""#), "{shown}");
    let temp = tempfile::tempdir().unwrap();
    run_in(temp.path(), &["train", "--out", "~/r"]).refused(1);
    let script = "ulimit -v 1000000; RAYON_NUM_THREADS=1 \"$PROGRAM\" train --out \"$1\" \
                  --set model.preset=125m \
                  --set device.kind=cpu --set device.threads=1";
    assert!(shell(script, &[temp.path().to_str().unwrap()]).exited(1).stderr.contains("memory"));
}
