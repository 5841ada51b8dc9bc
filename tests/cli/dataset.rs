//! Prepared directories as an agreed dataset: show, verify, prove.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use neuroshard::job::{PrepareOptions, PrepareProgress, PrepareStage, prepare};

use crate::process::neuroshard;
use crate::transcript::Transcript;

fn text() -> String {
    let words = ["the", "whale", "sails", "round", "cape", "horn", "and", "never", "sleeps"];
    (0..20_000u64).map(|i| format!("{} ", words[(i * i / 7 % 9) as usize])).collect()
}

fn root_of(stdout: &str) -> &str {
    let line = stdout.lines().find(|line| line.starts_with("root ")).unwrap();
    line.split_whitespace().nth(1).unwrap()
}

#[test]
fn a_dir_is_shown_verified_and_proved() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let path = |name: &str| temp.path().join(name).to_str().unwrap().to_owned();
    fs::write(path("a.txt"), text()).unwrap();
    let data = path("data");
    let proof = path("proof");
    let ran =
        neuroshard(&["prepare", &path("a.txt"), "--out", &data, "--vocab-size", "300"]).shown();
    let root = root_of(&ran.stdout);
    assert!(neuroshard(&["status", &data]).ok().stdout.contains(root));
    neuroshard(&["verify", &data, "--trust", root]).ok();
    let other = "00".repeat(32);
    neuroshard(&["verify", &data, "--trust", &other]).refused(1);
    neuroshard(&["verify", &data, "--trust", "xyz"]).refused(2);
    let args = ["prove", &data, "3", &proof, "--seq-len", "256"];
    neuroshard(&args).ok();
    neuroshard(&args).refused(1);
    fs::rename(&data, path("elsewhere")).unwrap();
    neuroshard(&["verify", &proof, "--trust", root]).shown();
    neuroshard(&["verify", &proof]).refused(2);
    let ran = neuroshard(&["status", &proof]).ok();
    assert_eq!(ran.stdout.lines().last().unwrap().split(' ').count(), 257);
    let ran = neuroshard(&["verify", &proof, "--trust", &other]).refused(1);
    assert!(ran.stdout.contains(root), "{}", ran.stdout);
    let mut bytes = fs::read(&proof).unwrap();
    bytes.truncate(100);
    fs::write(&proof, &bytes).unwrap();
    neuroshard(&["verify", &proof, "--trust", root]).refused(1);
    neuroshard(&["status", &data]).refused(1);
}

/// Kills a preparation as soon as it has finished some shards.
fn kill_midway(mut child: Child, file: &Path) {
    let begun = std::time::Instant::now();
    while !fs::metadata(file).is_ok_and(|found| found.len() > 0) {
        assert!(begun.elapsed().as_secs() < 120, "no such file in two minutes");
        assert!(child.try_wait().unwrap().is_none(), "it ended before it could be killed");
        std::thread::sleep(std::time::Duration::from_millis(2));
    }
    child.kill().unwrap();
    child.wait().unwrap();
}

/// Prepares `a.jsonl` in `dir` into many shards. Returns the root, and the bytes that were kept.
fn prepare_in_small_shards(dir: &Path, out: &str) -> (String, u64) {
    let options = PrepareOptions { vocab_size: 300, shard_tokens: 2000, ..Default::default() };
    let kept = AtomicU64::new(0);
    let observer = |progress: PrepareProgress| {
        if progress.stage == PrepareStage::Resumed {
            kept.store(progress.done_bytes, Ordering::Relaxed);
        }
    };
    let manifest = prepare(&[dir.join("a.jsonl")], &dir.join(out), &options, observer).unwrap();
    (manifest.root.to_string(), kept.into_inner())
}

#[test]
fn a_killed_preparation_resumes_to_the_same_root() {
    // The process to kill is this test, started again.
    if let Some(dir) = std::env::var_os("PREPARE_IN") {
        prepare_in_small_shards(dir.as_ref(), "data");
        return;
    }
    let temp = tempfile::tempdir().unwrap();
    let path = |name: &str| temp.path().join(name).to_str().unwrap().to_owned();
    let text: String = (0..12_000u64)
        .map(|i| {
            let word = |k: u64| (i * i * 31 + k * 7919) % 5003;
            format!(
                "{{\"text\": \"{:x} is {:x} or {:x} but {:x} of {i}\"}}\n",
                word(1),
                word(2),
                word(3),
                word(4)
            )
        })
        .collect();
    fs::write(path("a.jsonl"), text).unwrap();
    let args = |out: &str, rest: &[&str]| {
        let input = path("a.jsonl");
        let all = ["prepare", &input, "--out", out, "--vocab-size", "300"];
        all.iter().chain(rest).map(|&a| a.to_owned()).collect::<Vec<String>>()
    };
    let run = |args: &[String]| neuroshard(&args.iter().map(String::as_str).collect::<Vec<_>>());
    let (want, _) = prepare_in_small_shards(temp.path(), "whole");
    let partial = temp.path().join(".data.partial");
    let out = path("data");
    let mut this_test = Command::new(std::env::current_exe().unwrap());
    this_test.args(["--exact", "dataset::a_killed_preparation_resumes_to_the_same_root"]);
    let child = this_test.env("PREPARE_IN", temp.path()).stdout(Stdio::null()).spawn().unwrap();
    kill_midway(child, &partial.join("shard-000002.tokens"));
    assert!(!temp.path().join("data").exists());
    // A finished shard that was damaged later is written again.
    let shard = partial.join("shard-000001.tokens");
    let mut bytes = fs::read(&shard).unwrap();
    bytes[500] ^= 1;
    fs::write(&shard, bytes).unwrap();
    assert_eq!(prepare_in_small_shards(temp.path(), "data"), (want, 2 * 2000));
    neuroshard(&["verify", &out]).ok();
    let mut names: Vec<_> = fs::read_dir(&out).unwrap().map(|e| e.unwrap().file_name()).collect();
    names.retain(|name| !name.to_str().unwrap().starts_with("shard-"));
    names.sort();
    assert_eq!(names, ["inputs.jsonl", "manifest.json", "report.json", "tokenizer.json"]);
    // If the command line differs, the old work is not used.
    let other = path("other");
    for (rest, said) in [(&[][..], "resuming"), (&["--seed", "5"], "restarting")] {
        _ = fs::remove_dir_all(&other);
        // The only shard appears just before the end, but the journal precedes all encoding.
        let journal = temp.path().join(".other.partial/journal");
        kill_midway(crate::process::start(&args(&other, &[])), &journal);
        let ran = run(&args(&other, rest)).ok();
        assert!(ran.stderr.contains(said), "{}", ran.stderr);
    }
    neuroshard(&["verify", &other]).ok();
    assert!(!temp.path().join(".other.partial").exists());
}

#[test]
fn keys_are_generated_once_and_sign_datasets() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let path = |name: &str| temp.path().join(name).to_str().unwrap().to_owned();
    fs::write(path("a.txt"), text()).unwrap();
    let ran = neuroshard(&["key", &path("key")]).ok();
    let public = ran.stdout.split_whitespace().find(|word| word.len() == 64).unwrap().to_owned();
    for existing in ["key", "key/key"] {
        assert_eq!(neuroshard(&["key", &path(existing)]).ok().stdout.trim(), public);
    }
    assert!(neuroshard(&["key", &path("a.txt")]).exited(1).stderr.contains("a.txt"));
    assert_eq!(fs::read_to_string(path("a.txt")).unwrap(), text());
    let input = path("a.txt");
    let data = path("data");
    let all = ["prepare", &input, "--out", &data, "--vocab-size", "300", "--sign", &path("key")];
    neuroshard(&all).ok();
    let ran = neuroshard(&["verify", &data, "--trust", &public]).shown();
    assert!(ran.stdout.contains(&public), "{}", ran.stdout);
    neuroshard(&["verify", &data, "--trust", &"11".repeat(32)]).refused(1);
}
