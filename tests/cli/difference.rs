//! `neuroshard checkpoint diff`: exit code 0 if equal, 1 if different, 2 on error.

use std::fs;
use std::path::Path;

use crate::process::{Ran, neuroshard, train};

fn diff(a: &Path, b: &Path, flags: &[&str]) -> Ran {
    let paths = [a.to_str().unwrap(), b.to_str().unwrap()];
    neuroshard(&[&["checkpoint", "diff"], &paths[..], flags].concat())
}

#[test]
fn equal_runs_are_equal_and_others_differ_where_they_do() {
    let temp = tempfile::tempdir().unwrap();
    let run = |name: &str, sets: &[&str]| {
        let dir = temp.path().join(name);
        train(&dir, &[&["train.steps=4"], sets].concat()).ok();
        dir
    };
    let (a, same) = (run("a", &[]), run("same", &["device.threads=2"]));
    let other = run("other", &["optim.lr=0.01"]);
    let ran = diff(&a, &same, &[]).ok();
    assert!(ran.stdout.contains("equal     bitwise identical"), "{}", ran.stdout);
    let ran = diff(&a, &other, &[]);
    assert_eq!(ran.code, Some(1), "{}", ran.stderr);
    for word in ["optim.lr was", "is 0.01", "first_moment.", "elements, by at most", "different"] {
        assert!(ran.stdout.contains(word), "no {word} in:\n{}", ran.stdout);
    }
    let ran = diff(&a, &other, &["--json"]);
    let found: serde_json::Value = serde_json::from_str(&ran.stdout).unwrap();
    assert!(ran.code == Some(1) && found["equal"] == false, "{found}");
    assert!(found["tensors"][0]["elements"]["largest"].as_f64().unwrap() > 0.0);
}

#[test]
fn what_cannot_be_compared_has_a_code_of_its_own() {
    let temp = tempfile::tempdir().unwrap();
    let (a, b) = (temp.path().join("a"), temp.path().join("b"));
    train(&a, &["train.steps=2"]).ok();
    diff(&a, &temp.path().join("missing"), &[]).refused(2, &["missing"]);
    train(&b, &["train.steps=2", "run.seed=2"]).ok();
    let weights = b.join("checkpoints/00000002/weights.safetensors");
    let mut bytes = fs::read(&weights).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&weights, bytes).unwrap();
    diff(&a, &b, &[]).refused(2, &["weights.safetensors", "damaged"]);
}
