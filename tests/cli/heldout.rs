//! What a run calls held out after its parent has read the same files, and how it counts chats.

use std::fs;
use std::path::Path;

use neuroshard_data::Manifest;
use serde_json::{Value, json};

use crate::process::{Ran, metrics};
use crate::starts::run_in;

const TINY: &str = "--batch 2 --set model.width=16 --set model.layers=1 --set model.heads=1 \
                    --set model.kv_heads=1 --set model.ffn=16 --set device.threads=1";

fn run(dir: &Path, line: &str) -> Ran {
    run_in(dir, &Vec::from_iter(line.split_whitespace())).ok()
}

fn records(run: &Path, kind: &str) -> Vec<Value> {
    metrics(run).into_iter().filter(|line| line["kind"] == kind).collect()
}

#[test]
fn a_child_measures_no_loss_on_text_that_an_ancestor_has_trained_on() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let text = |first: u64| String::from_iter((first..first + 900).map(|i| format!("{}\n", i * i)));
    fs::create_dir(dir.join("text")).unwrap();
    fs::write(dir.join("text/a.txt"), text(1000)).unwrap();
    run(dir, &format!("train text --out first --steps 1 --seq-len 16 {TINY}"));
    let is_measured = |data: &str, parent: &str, name: &str| {
        let ran = run(dir, &format!("train {data} --from {parent} --out {name} --steps 1"));
        let is_measured = !records(&dir.join(name), "eval").is_empty();
        let reasons = ["the parent has already read", "is trained on too much"];
        assert_eq!(reasons.iter().any(|it| ran.stderr.contains(it)), !is_measured, "{name}");
        is_measured
    };
    fs::write(dir.join("text/b.txt"), text(2000)).unwrap();
    assert!(is_measured("text", "first", "more-files"));
    run(dir, "prepare text --out higher --tokenizer first --heldout-one-in 2");
    // Its held-out part has text of both files, of which the parent has read one.
    assert!(is_measured("higher", "first", "higher-threshold"));
    let score = &records(&dir.join("higher-threshold"), "eval")[0];
    assert!(score["left_out_tokens"].as_u64().unwrap() > 0, "{score}");

    // The parent's parent counts too, also through an export.
    fs::write(dir.join("new.txt"), text(3000)).unwrap();
    assert!(is_measured("new.txt", "first", "other-text"));
    run(dir, "export other-text exported");
    fs::copy(dir.join("text/a.txt"), dir.join("valid.txt")).unwrap();
    assert!(!is_measured("new.txt valid.txt", "exported", "renamed"));

    // Without its text and the list of its inputs, a model may have read anything, and so may its
    // descendants.
    run(dir, "export first lost");
    fs::remove_dir_all(dir.join(".datasets")).unwrap();
    fs::write(dir.join("lost/inputs.jsonl"), "damaged\n").unwrap();
    assert!(!is_measured("text", "lost", "orphan"));
    assert!(!is_measured("new.txt", "orphan", "grandchild"));
    assert!(is_measured("text/a.txt", "lost", "same-files"));
}

#[test]
fn budgets_and_speeds_leave_out_the_padding_of_chats() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    // No two of them fit one sequence.
    let chat = |i| format!("{}\n", json!({ "question": format!("why {i}?"), "answer": "because" }));
    fs::write(dir.join("chats.jsonl"), String::from_iter((10..30).map(chat))).unwrap();
    run(dir, "prepare chats.jsonl --out data --vocab-size 259 --seq-len 64");
    let share = Manifest::load(&dir.join("data")).unwrap().real_share();
    assert!((0.5..0.7).contains(&share), "{share}");
    for _ in 0..2 {
        run(dir, &format!("train data --out r --resume-or-start --set train.tokens=500 {TINY}"));
    }
    let steps = records(&dir.join("r"), "step");
    assert_eq!(steps.len() as f64, (500.0 / (128.0 * share)).ceil());
    let [speed, step_ms] = ["tokens_per_s", "step_ms"].map(|key| steps[0][key].as_f64().unwrap());
    assert!((speed * step_ms / 1e3 / (128.0 * share) - 1.0).abs() < 0.01, "{}", steps[0]);
}
