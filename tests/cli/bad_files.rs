//! Damaged or wrong texts, shards and checkpoints.

use std::fs;
use std::path::Path;

use crate::process::{Ran, neuroshard, train};
use crate::transcript::Transcript;

fn prepare(input: &Path, out: &Path) -> Ran {
    let input = input.to_str().unwrap();
    let out = out.to_str().unwrap();
    neuroshard(&["prepare", input, "--out", out, "--vocab-size", "300"])
}

/// A few hundred kilobytes of text for training a tokenizer.
fn text() -> String {
    let words = ["the", "whale", "sails", "round", "cape", "horn", "and", "never", "sleeps"];
    let mut x = 1u64;
    let mut next = || {
        x = x.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        words[(x >> 40) as usize % words.len()]
    };
    (0..40_000).map(|i| format!("{}{}", next(), if i % 12 == 11 { ".\n" } else { " " })).collect()
}

/// What is wrong with a damaged file depends on its bytes, so only its name is checked.
#[track_caller]
fn assert_names(ran: Ran, file: &str) {
    let error = ran.exited(1).stderr;
    assert!(error.contains(file), "no {file} in {error}");
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    let at = at.min(bytes.len() - 1);
    bytes[at] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

#[test]
fn missing_empty_and_binary_inputs_are_rejected() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("a.txt");
    let out = temp.path().join("out");
    prepare(&temp.path().join("none.txt"), &out).refused(1);
    for bytes in [&b""[..], b"ab\xff\xfecd", b"\x7fELF\0\0\0\0\x01\0\0\0"] {
        fs::write(&file, bytes).unwrap();
        prepare(&file, &out).refused(1);
        assert!(!out.join("manifest.json").exists());
    }
    fs::create_dir(temp.path().join("hollow")).unwrap();
    prepare(&temp.path().join("hollow"), &out).refused(1);
}

#[test]
fn corrupt_data_is_detected_before_training() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("a.txt");
    let data = temp.path().join("data");
    fs::write(&file, text()).unwrap();
    prepare(&file, &data).ok();
    prepare(&file, &data).refused(1);
    let set = format!("data.dir={}", data.display());
    let sets = [&set[..], "model.vocab=300", "train.steps=3"];
    train(&temp.path().join("good"), &sets).ok();
    train(&temp.path().join("small"), &[&set]).refused(1);
    let shards: Vec<_> = fs::read_dir(&data).unwrap().map(|e| e.unwrap().path()).collect();
    // The report is only shown, so its damage is a warning.
    for (i, path) in
        shards.iter().filter(|p| p.is_file() && !p.ends_with("report.json")).enumerate()
    {
        let name = path.file_name().unwrap().to_str().unwrap();
        let good = fs::read(path).unwrap();
        let run = |what: &str| temp.path().join(format!("{what}{i}"));
        flip(path, good.len() / 2);
        assert_names(train(&run("flipped"), &sets), name);
        fs::write(path, &good[..good.len() * 2 / 3]).unwrap();
        assert_names(train(&run("short"), &sets), name);
        fs::remove_file(path).unwrap();
        assert_names(train(&run("gone"), &sets), name);
        fs::write(path, good).unwrap();
    }
    train(&temp.path().join("again"), &sets).ok();
}

#[test]
fn corrupt_checkpoints_are_reported_and_never_used() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join("run");
    train(&run, &["train.steps=3"]).ok();
    let checkpoint = run.join("checkpoints/00000003");
    let dir = checkpoint.to_str().unwrap();
    for name in ["weights.safetensors", "optimizer.safetensors", "manifest.json"] {
        let path = checkpoint.join(name);
        let good = fs::read(&path).unwrap();
        for place in [3, good.len() / 2, good.len() - 2] {
            flip(&path, place);
            assert_names(neuroshard(&["verify", dir]), name);
            flip(&path, place);
        }
        fs::write(&path, &good[..good.len() / 2]).unwrap();
        assert_names(neuroshard(&["verify", dir]), name);
        if name != "optimizer.safetensors" {
            assert_names(neuroshard(&["eval", dir]), name);
            assert_names(neuroshard(&["eval", dir, "--logits", "1"]), name);
            assert_names(neuroshard(&["chat", dir, ""]), name);
        }
        fs::remove_file(&path).unwrap();
        assert_names(neuroshard(&["verify", dir]), name);
        fs::write(&path, good).unwrap();
    }
    neuroshard(&["verify", dir]).ok();
    // A length field in the header that asks for more memory than there is.
    let path = checkpoint.join("weights.safetensors");
    let good = fs::read(&path).unwrap();
    fs::write(&path, [&u64::MAX.to_le_bytes()[..], &good[8..]].concat()).unwrap();
    neuroshard(&["eval", dir]).refused(1);
    fs::write(&path, good).unwrap();
    neuroshard(&["eval", dir, "--logits", "1,264"]).refused(1);
    neuroshard(&["eval", dir, "--logits", "one"]).refused(2);
    neuroshard(&["eval", "/nonexistent"]).refused(1);
}
