//! A stranger's directory must not make a command read or destroy the user's other files.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use neuroshard_formats::checkpoint::{UNSEALED, hash_bytes, list_steps, path_for_step, seal};
use serde_json::{Value, json};
use walkdir::WalkDir;

use crate::fine_tuning::pretrained;
use crate::lora::{TUNE, run};
use crate::process::train;
use crate::transcript::Transcript;

/// Valid TOML, so that no parser stops before it can leak.
const SECRET: &str = "# hunter2\n";

/// Makes `name` a symlink to `home/secret` while `attack` runs. The secret must survive that, and
/// must not be copied anywhere in `dir`.
fn with_link<T>(dir: &Path, name: impl AsRef<Path>, attack: impl FnOnce() -> T) {
    let secret = dir.join("home/secret");
    let link = dir.join(name);
    for path in [&secret, &link] {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
    }
    fs::write(&secret, SECRET).unwrap();
    _ = fs::remove_file(&link);
    symlink(&secret, &link).unwrap();
    attack();
    assert_eq!(files_containing(dir, SECRET.trim()), [secret]);
    _ = fs::remove_file(link);
}

fn files_containing(dir: &Path, text: &str) -> Vec<PathBuf> {
    let entries = WalkDir::new(dir).into_iter().map(Result::unwrap);
    let files = entries.filter(|it| it.file_type().is_file()).map(|it| it.into_path());
    files.filter(|path| String::from_utf8_lossy(&fs::read(path).unwrap()).contains(text)).collect()
}

/// The last checkpoint of the run `r`.
pub fn checkpoint(dir: &Path) -> PathBuf {
    let checkpoints = dir.join("r/checkpoints");
    path_for_step(&checkpoints, list_steps(&checkpoints).unwrap().into_iter().max().unwrap())
}

/// Edits the manifest of that checkpoint, and seals it again.
pub fn forge(dir: &Path, edit: impl FnOnce(&mut Value)) {
    let path = checkpoint(dir).join("manifest.json");
    let mut manifest: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    edit(&mut manifest);
    manifest["seal"] = UNSEALED.into();
    fs::write(path, seal(&manifest.to_string())).unwrap();
}

#[test]
fn resume_and_report_do_not_follow_symlinks() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    train(&dir.join("r"), &["train.steps=6", "train.stop_after=1"]).ok();
    let resume = || run(dir, "train --resume r --set train.stop_after=0");
    with_link(dir, "r/config.toml", || {
        run(dir, "status r --out report.html").ok();
        resume().refused(1)
    });
    with_link(dir, "r/metrics.jsonl", || {
        run(dir, "status r --out report.html").refused(1);
        resume().refused(1)
    });
    for name in ["r/receipts.jsonl", "r/exports"] {
        with_link(dir, name, || resume().refused(1));
    }
    let in_checkpoint = checkpoint(dir).join("link");
    for name in [Path::new("r/privacy-secret"), Path::new("r/.converted-1/a"), &in_checkpoint] {
        with_link(dir, name, || assert!(resume().exited(1).stderr.contains("a symlink to")));
    }
    // These lead nowhere else.
    symlink("checkpoints", dir.join("r/saved")).unwrap();
    symlink("r", dir.join("alias")).unwrap();
    run(dir, "train --resume alias --set train.stop_after=0").ok();
}

/// Retention would take directories that are named by date for old checkpoints.
#[test]
fn linked_checkpoint_directory_is_rejected() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fs::create_dir(dir.join("new")).unwrap();
    train(&dir.join("r"), &["train.steps=2", "train.stop_after=1"]).ok();
    fs::rename(dir.join("r/checkpoints"), dir.join("home")).unwrap();
    symlink("../home", dir.join("r/checkpoints")).unwrap();
    run(dir, "train --resume r").refused(1);
    // This link dangles until the run has started.
    symlink("lora-base/../../home", dir.join("new/checkpoints")).unwrap();
    train(&dir.join("new"), &[]).refused(1);
}

#[cfg(target_os = "linux")]
#[test]
fn empty_attachment_cannot_link_to_the_environment() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    symlink("/proc/self/environ", checkpoint(dir).join("notes")).unwrap();
    let entry =
        json!({"name": "notes", "size_bytes": 0, "head_bytes": 0, "head_hash": hash_bytes(&[])});
    forge(dir, |manifest| manifest["files"].as_array_mut().unwrap().push(entry));
    let ran = run(dir, &format!("train --out tuned {TUNE}"));
    assert!(!dir.join("tuned/lora-base/notes").exists());
    ran.refused(1);
}

/// A relative symlink would have another target in `lora-base`.
#[cfg(target_os = "linux")]
#[test]
fn lora_base_links_the_verified_file_instead_of_its_symlink() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    fs::write(dir.join("secret"), SECRET).unwrap();
    // Together the two halves exceed PATH_MAX, so the file opens but has no canonical path.
    let half = vec!["d".repeat(200); 12].join("/");
    fs::create_dir_all(dir.join(&half)).unwrap();
    symlink(&half, dir.join("short")).unwrap();
    let decoy = dir.join("short").join(&half).join("decoy");
    fs::create_dir_all(decoy.parent().unwrap()).unwrap();
    fs::write(&decoy, "x").unwrap();
    symlink(&decoy, dir.join("r/secret")).unwrap();
    symlink("../../secret", checkpoint(dir).join("notes")).unwrap();
    let entry =
        json!({"name": "notes", "size_bytes": 1, "head_bytes": 1, "head_hash": hash_bytes(b"x")});
    forge(dir, |manifest| manifest["files"].as_array_mut().unwrap().push(entry));
    let ran = run(dir, &format!("train --out tuned {TUNE}"));
    assert_eq!(fs::read_to_string(dir.join("tuned/lora-base/notes")).unwrap(), "x");
    ran.ok();
}

#[test]
fn unhashed_header_is_rejected() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    forge(temp.path(), |manifest| {
        manifest["files"][0]["head_bytes"] = 0.into();
        manifest["files"][0]["head_hash"] = json!(hash_bytes(&[]));
    });
    run(temp.path(), "verify r").refused(1);
}

#[test]
fn tensors_must_be_in_the_file_of_their_group() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    let names = ["weights.safetensors", "optimizer.safetensors"];
    let [weights, optimizer] = names.map(|name| checkpoint(dir).join(name));
    let moments = fs::read(&optimizer).unwrap();
    fs::rename(&weights, &optimizer).unwrap();
    fs::write(&weights, moments).unwrap();
    forge(dir, |manifest| {
        for file in manifest["files"].as_array_mut().unwrap() {
            if let Some(index) = names.iter().position(|name| file["name"] == *name) {
                file["name"] = names[1 - index].into();
            }
        }
    });
    run(dir, "verify r").refused(1);
}

#[test]
fn linked_private_weights_are_neither_adopted_nor_served() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    let weights = checkpoint(dir).join("weights.safetensors");
    let private = dir.join("private");
    fs::rename(&weights, &private).unwrap();
    symlink(&private, &weights).unwrap();
    let original = fs::read(&private).unwrap();
    let mut other = original.clone();
    *other.last_mut().unwrap() ^= 1;
    fs::write(&private, other).unwrap();
    let ran = run(dir, &format!("train --out tuned {TUNE}"));
    assert!(!dir.join("tuned/lora-base").exists());
    ran.failed(1);
    fs::write(&private, original).unwrap();
    run(dir, "pool start --dir pool --listen 127.0.0.1:0 serve r --address 127.0.0.1:0").failed(1);
}

#[test]
fn pool_rejects_linked_files_before_it_starts() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    let moved = dir.join("moved");
    for link in [dir.join("text/shard-000000.tokens"), checkpoint(dir).join("manifest.json")] {
        fs::rename(&link, &moved).unwrap();
        symlink(&moved, &link).unwrap();
        let train = "train --out new --from r --set data.dir=text --set train.steps=3";

        let ran = run(dir, &format!("pool start --listen 127.0.0.1:0 {train}"));
        ran.failed(1);
        fs::rename(&moved, &link).unwrap();
    }
}

#[test]
fn no_command_continues_a_member_or_a_pool_with_a_link_out() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let refused = |command: &str| {
        let stderr = run(dir, command).exited(1).stderr;
        assert!(stderr.contains("a symlink to"), "{command}: {stderr}");
    };
    fs::create_dir(dir.join("elsewhere")).unwrap();
    run(dir, "federation create --out g.toml --dir m --set model.layers=1").ok();
    symlink("../../../elsewhere", dir.join("m/spool/history/link")).unwrap();
    for command in [
        "federation start m --listen 127.0.0.1:0 --dashboard off",
        "join g.toml --dir m --no-start",
        "key m",
    ] {
        refused(command);
    }

    train(&dir.join("r"), &["train.steps=2", "train.stop_after=1"]).ok();
    fs::create_dir(dir.join("pool")).unwrap();
    for (link, flags) in [("r.pool", ""), ("pool/a", "--dir pool "), ("r/checkpoints.larger", "")] {
        symlink(dir.join("elsewhere"), dir.join(link)).unwrap();
        refused(&format!("pool start --listen 127.0.0.1:0 {flags}train --resume r"));
        assert!(dir.join(link).is_symlink());
        fs::remove_file(dir.join(link)).unwrap();
    }
    assert_eq!(fs::read_dir(dir.join("elsewhere")).unwrap().count(), 0);
}

#[test]
fn a_lost_dataset_is_not_restored_through_a_link() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    train(&dir.join("r"), &["train.steps=2", "train.stop_after=1"]).ok();
    fs::create_dir(dir.join("elsewhere")).unwrap();
    for link in [".datasets", ".datasets/.work"].map(|name| dir.join(name)) {
        fs::remove_dir_all(dir.join(".datasets")).unwrap();
        fs::create_dir_all(link.parent().unwrap()).unwrap();
        symlink(dir.join("elsewhere"), link).unwrap();
        assert!(run(dir, "train --resume r").exited(1).stderr.contains("a symlink to"));
    }
    assert_eq!(fs::read_dir(dir.join("elsewhere")).unwrap().count(), 0);
}

#[test]
fn planted_staging_directory_is_rejected() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fs::write(dir.join("text.txt"), "some words ".repeat(1000)).unwrap();
    symlink("home", dir.join(".b.partial")).unwrap();
    with_link(dir, ".a.partial/journal", || {
        for out in ["a", "b"] {
            run(dir, &format!("prepare text.txt --out {out}")).refused(1);
        }
    });
}

#[test]
fn unlisted_files_and_adapters_do_not_leak_secrets() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    with_link(dir, checkpoint(dir).join("generation_config.json"), || {
        run(dir, &format!("train --out tuned {TUNE}")).ok();
        run(dir, "export r base").ok();
        run(dir, "export tuned peft --format adapter").ok()
    });
    let export = |out| run(dir, &format!("export base+peft {out}"));
    with_link(dir, "peft/LICENSE", || export("a").ok());
    with_link(dir, "peft/base_model_hash.txt", || export("b").refused(1));
}

#[test]
fn bundle_contains_neither_code_nor_the_founders_key() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    let code = "import os";
    fs::write(checkpoint(dir).join("model.py"), code).unwrap();
    let entry = json!({
        "name": "model.py",
        "size_bytes": code.len(),
        "head_bytes": code.len(),
        "head_hash": hash_bytes(code.as_bytes()),
    });
    forge(dir, |manifest| manifest["files"].as_array_mut().unwrap().push(entry));
    run(dir, "federation create --out a.toml --dir a --from r text").warned();
    assert!(files_containing(&dir.join("a"), code).is_empty());

    run(dir, "export r hf").ok();
    symlink("founder/key", dir.join("hf/NOTICE")).unwrap();
    run(dir, "federation create --out b.toml --dir hf/founder --from hf text").ok();
    let key = dir.join("hf/founder/key");
    assert_eq!(files_containing(dir, &String::from_utf8_lossy(&fs::read(&key).unwrap())), [key]);
}

#[test]
fn forged_token_counts_saturate_and_huge_configs_are_rejected() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    train(&dir.join("r"), &["train.steps=2"]).ok();
    forge(dir, |manifest| manifest["plan"]["train.batch_sequences"] = u64::MAX.to_string().into());
    run(dir, "train --out child --from r --set train.steps=3").ok();
    forge(dir, |manifest| manifest["config"] = "#".repeat(2 << 20).into());
    run(dir, "chat r He").refused(1);
}
