//! `neuroshard verify`, and what it and `audit` say about paths and flags that do not apply.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::golden_runs::copy_golden;
use crate::process::{Ran, neuroshard, train};
use crate::starts::run_in;
use crate::transcript::Transcript;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden");

fn in_golden(command: &str) -> Ran {
    run_in(Path::new(GOLDEN), &Vec::from_iter(command.split(' ')))
}

#[test]
fn a_checkpoint_after_the_last_receipt_is_not_covered_by_a_trusted_chain() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    train(temp.path(), &["train.steps=9", "train.checkpoint_every=4", "train.stop_after=6"]).ok();
    // A run that is killed, and not stopped, has no receipt for its unfinished segment.
    let log = temp.path().join("receipts.jsonl");
    let receipts = fs::read_to_string(&log).unwrap();
    fs::write(&log, String::from_iter(receipts.split_inclusive('\n').take(2))).unwrap();
    let run = temp.path().to_str().unwrap();
    let found = neuroshard(&["verify", run, "--json"]).ok().stdout;
    assert!(found.contains("later than the last receipt"), "{found}");
    let found: Value = serde_json::from_str(&found).unwrap();
    let trusting = |hash: &str| neuroshard(&["verify", run, "--trust", hash]);
    trusting(found["chain"].as_str().unwrap()).refused(2);
    trusting(found["state_hash"].as_str().unwrap()).ok();
    trusting(&"0".repeat(64)).refused(1);
}

#[test]
fn it_says_what_it_has_not_checked() {
    let _transcript = Transcript::start();
    for name in
        ["private-run", "hf-folder", "text-run/checkpoints/00000004", "archive", "fraud.proof"]
    {
        in_golden(&format!("verify {name}")).shown();
    }
}

#[test]
fn changed_weights_of_a_hugging_face_model_are_found() {
    let _transcript = Transcript::start();
    let temp = copy_golden("hf-folder");
    let model = temp.path().to_str().unwrap();
    let found = neuroshard(&["verify", model, "--json"]).ok().stdout;
    let found: Value = serde_json::from_str(&found).unwrap();
    let trusting = ["verify", model, "--trust", found["weights"].as_str().unwrap()];
    neuroshard(&trusting).ok();
    let shard = temp.path().join("model-00001-of-00003.safetensors");
    let mut bytes = fs::read(&shard).unwrap();
    *bytes.last_mut().unwrap() ^= 0x80;
    fs::write(&shard, &bytes).unwrap();
    neuroshard(&["verify", model]).ok();
    neuroshard(&trusting).refused(1);

    // In the Hub's cache, a file is a link to a blob that is named after its SHA-256.
    let blob = temp.path().join("blobs").join("0".repeat(64));
    fs::create_dir(temp.path().join("blobs")).unwrap();
    fs::rename(&shard, &blob).unwrap();
    std::os::unix::fs::symlink(&blob, &shard).unwrap();
    neuroshard(&["verify", model]).refused(1);
}

#[test]
fn an_archive_is_checked_against_its_chain() {
    let _transcript = Transcript::start();
    let temp = copy_golden("archive");
    let archive = temp.path().to_str().unwrap();
    neuroshard(&["verify", archive, "--trust", &"0".repeat(64)]).refused(1);
    neuroshard(&["audit", archive, "--trust", &"0".repeat(64)]).refused(2);

    let updates = fs::read_dir(temp.path().join("updates")).unwrap();
    let update = updates.map(|entry| entry.unwrap().path()).min().unwrap();
    let whole = fs::read(&update).unwrap();
    fs::write(&update, &whole[1..]).unwrap();
    neuroshard(&["verify", archive]).refused(1);
    fs::remove_file(&update).unwrap();
    neuroshard(&["verify", archive]).refused(2);
    fs::write(&update, whole).unwrap();
    neuroshard(&["verify", archive]).ok();
    fs::remove_file(temp.path().join("chain")).unwrap();
    neuroshard(&["verify", archive]).refused(2);
}

#[test]
fn the_dataset_of_a_federation_is_hashed() {
    let _transcript = Transcript::start();
    let temp = copy_golden("archive");
    let verify = ["verify", temp.path().to_str().unwrap()];
    let bundle = fs::read_dir(temp.path().join("bundles")).unwrap().next().unwrap().unwrap().path();
    let hash = &bundle.file_name().unwrap().to_str().unwrap()[..8];
    assert!(neuroshard(&verify).shown().stdout.contains(hash));
    let shard = bundle.join("shard-000000.tokens");
    let mut bytes = fs::read(&shard).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&shard, bytes).unwrap();
    neuroshard(&verify).refused(1);
    fs::remove_dir_all(bundle).unwrap();
    neuroshard(&verify).shown();
}

#[test]
fn a_sample_of_an_archive_says_how_much_it_leaves_out() {
    let text = in_golden("audit archive --sample 2 --json --set device.threads=1").stdout;
    let report: serde_json::Value = serde_json::from_str(&text).unwrap();
    let limits = report["limits"].to_string();
    assert!(limits.contains("a spot check of 2 of the archive's 48 spans"), "{text}");
    assert_eq!(report["unsampled_spans"], 46, "{text}");
}

#[test]
fn a_verb_or_a_flag_that_does_not_apply_is_an_error() {
    let _transcript = Transcript::start();
    for command in [
        "verify chats.parquet",
        "verify formats/serve/chat.sse",
        "verify dataset --trust archive/genesis.toml",
        "audit fraud.proof",
        "audit muon-run/checkpoints/00000004",
        "audit muon-run --member anna",
        "audit archive --model muon-run",
        "audit archive --set run.seed=1",
        "audit formats/serve/chat.sse --at 1",
        "audit formats/serve/chat.sse",
    ] {
        in_golden(command).refused(2);
    }
}
