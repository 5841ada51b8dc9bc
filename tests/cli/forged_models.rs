//! The model that `verify` and `audit` accept is the one that the other commands load.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use neuroshard_formats::checkpoint::hash_bytes;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::golden_runs::copy_golden;
use crate::hostile_dirs::{checkpoint, forge};
use crate::lora::run;
use crate::process::train;
use crate::transcript::Transcript;

type ManifestEdit = fn(&mut Value);

/// A directory with the golden run `name` as `r`, and a fact that `verify` reports about it.
fn published(name: &str, fact: &str) -> (TempDir, String) {
    let temp = tempfile::tempdir().unwrap();
    fs::rename(copy_golden(name).path(), temp.path().join("r")).unwrap();
    let hash = fact_of(temp.path(), fact);
    (temp, hash)
}

fn fact_of(dir: &Path, fact: &str) -> String {
    let found: Value = serde_json::from_str(&run(dir, "verify r --json").ok().stdout).unwrap();
    found[fact].as_str().unwrap().to_owned()
}

fn assert_is_ambiguous(dir: &Path) {
    for command in ["verify r", "audit r"] {
        run(dir, command).refused(2);
    }
    for command in ["status r", "export r out", "train --from r --out o"] {
        run(dir, command).refused(1);
    }
}

fn assert_is_forged(dir: &Path, chain: &str) {
    for command in ["verify", "audit"] {
        run(dir, &format!("{command} r --trust {chain}")).refused(1);
    }
}

#[test]
fn a_run_with_a_hugging_face_model_in_it_is_refused() {
    let _transcript = Transcript::start();
    let (temp, _) = published("muon-run", "chain");
    let dir = temp.path();
    fs::write(dir.join("r/config.json"), r#"{"editor": "vi"}"#).unwrap();
    run(dir, "export r hf").ok();
    let config = fs::read_to_string(dir.join("hf/config.json")).unwrap();
    fs::write(dir.join("r/config.json"), config.replace("model_type", r"model\u005ftype")).unwrap();
    assert_is_ambiguous(dir);
    fs::copy(dir.join("hf/model.safetensors"), dir.join("r/model.safetensors")).unwrap();
    assert_is_ambiguous(dir);
}

#[test]
fn checkpoints_are_taken_from_one_place() {
    let _transcript = Transcript::start();
    let (temp, chain) = published("muon-run", "chain");
    let dir = temp.path();
    let other = copy_golden("text-run/checkpoints/00000004");
    fs::rename(other.path(), dir.join("r/00000004")).unwrap();
    assert_is_ambiguous(dir);
    fs::remove_dir_all(dir.join("r/checkpoints")).unwrap();
    assert_is_forged(dir, &chain);
}

#[test]
fn every_copy_of_the_settings_is_compared_with_the_receipts() {
    let _transcript = Transcript::start();
    let in_config = |manifest: &mut Value| {
        let config = manifest["config"].as_str().unwrap().replace(r#""grid""#, r#""f32""#);
        manifest["config"] = config.into();
    };
    let edits: [ManifestEdit; 4] = [
        |manifest| manifest["model"]["rope_base"] = json!(2.0),
        |manifest| manifest["model"]["norm_eps"] = json!(0.5),
        |manifest| manifest["plan"]["train.seq_len"] = json!("3"),
        in_config,
    ];
    for edit in edits {
        let (temp, chain) = published("muon-run", "chain");
        forge(temp.path(), edit);
        assert_is_forged(temp.path(), &chain);
    }
}

#[test]
fn the_tokenizer_is_compared_with_that_of_the_dataset() {
    let _transcript = Transcript::start();
    let (temp, chain) = published("lora-run", "chain");
    let dir = temp.path();
    let config = fs::read_to_string(dir.join("r/config.toml")).unwrap();
    let mut config: toml::Table = config.parse().unwrap();
    config["data"]["dir"] = dir.join("r/data").to_str().unwrap().into();
    fs::write(dir.join("r/config.toml"), config.to_string()).unwrap();
    for command in ["verify r", "audit r"] {
        run(dir, command).shown();
    }
    let path = checkpoint(dir).join("tokenizer.json");
    let json = fs::read_to_string(&path).unwrap();
    let swapped = json.replace(r#""a":"#, "\0").replace(r#""e":"#, r#""a":"#);
    let swapped = swapped.replace('\0', r#""e":"#);
    fs::write(&path, &swapped).unwrap();
    forge(dir, |manifest| {
        let mut files = manifest["files"].as_array_mut().unwrap().iter_mut();
        let entry = files.find(|file| file["name"] == "tokenizer.json").unwrap();
        entry["head_hash"] = json!(hash_bytes(swapped.as_bytes()));
    });
    assert_is_forged(dir, &chain);
    fs::remove_dir_all(dir.join("r/data")).unwrap();
    run(dir, "verify r").shown();
}

#[test]
fn a_state_hash_does_not_vouch_for_the_settings() {
    let _transcript = Transcript::start();
    let (temp, state) = published("muon-run", "state_hash");
    run(temp.path(), &format!("verify r --trust {state}")).shown();
}

#[test]
fn a_checkpoint_without_a_receipt_cannot_hide_behind_a_dangling_link() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    train(&dir.join("r"), &["train.steps=9", "train.checkpoint_every=4", "train.stop_after=6"])
        .ok();
    let log = dir.join("r/receipts.jsonl");
    let receipts = fs::read_to_string(&log).unwrap();
    fs::write(&log, String::from_iter(receipts.split_inclusive('\n').take(2))).unwrap();
    symlink("nowhere", dir.join("r/checkpoints/00000007")).unwrap();
    let chain = fact_of(dir, "chain");
    run(dir, &format!("verify r --trust {chain}")).refused(2);
    run(dir, &format!("audit r --trust {chain}")).refused(2);
    run(dir, "audit r").refused(2);
}
