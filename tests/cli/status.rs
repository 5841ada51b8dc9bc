//! `neuroshard status`.

use std::collections::BTreeMap;
use std::fs;

use neuroshard_base::files::DirLock;
use serde_json::{Value, json};

use crate::process::{neuroshard, state_hash};
use crate::starts::{run_in, train_args};
use crate::transcript::Transcript;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden");

#[test]
fn a_run_is_stopped_running_or_finished() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run_in(dir, &["status"]).shown();

    let sets = ["train.steps=6", "train.stop_after=3"];
    run_in(dir, &train_args(&["runs/a"], &sets)).ok();
    let status = || -> Value {
        serde_json::from_str(&run_in(dir, &["status", "runs/a", "--json"]).ok().stdout).unwrap()
    };
    let stopped = status();
    assert_eq!([&stopped["kind"], &stopped["state"]], ["run", "stopped"]);
    assert_eq!([&stopped["step"], &stopped["steps"]], [3, 6]);
    assert_eq!(stopped["state_hash"], state_hash(&dir.join("runs/a")));

    let lock = DirLock::take(&dir.join("runs/a")).unwrap().unwrap();
    assert_eq!(status()["state"], "running");
    drop(lock);

    // The suggested command finishes the run.
    let text = run_in(dir, &["status", "runs/a"]).shown().stdout;
    let resume = text.lines().find(|line| line.contains("keep training")).expect(&text);
    run_in(dir, &Vec::from_iter(resume.split_whitespace().skip(3))).ok();
    assert_eq!(status()["state"], "finished");

    fs::create_dir(dir.join("runs/broken")).unwrap();
    fs::write(dir.join("runs/broken/metrics.jsonl"), "").unwrap();
    run_in(dir, &["status"]).shown();
}

#[test]
fn a_sweep_has_one_table_in_the_terminal_in_json_and_in_csv() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let text = include_str!("../../LICENSE");
    for (file, text) in
        [("book.txt", text), ("copy.txt", text), ("other.txt", &text.to_lowercase())]
    {
        fs::write(dir.join(file), text).unwrap();
    }
    for run in [
        "book.txt --out sweep/a --lr 0.001",
        "copy.txt --out sweep/deep/=b --lr 0.01",
        "book.txt --out sweep/paused --lr 0.02 --set train.stop_after=29",
        "other.txt --out other --lr 0.01",
    ] {
        let tiny = "--steps 30 --seq-len 8 --batch 4 --set model.width=48 --set model.layers=1 \
                    --set device.threads=1";
        run_in(dir, &Vec::from_iter(format!("train {run} {tiny}").split_whitespace())).ok();
    }
    run_in(dir, &["status", "sweep"]).shown();
    let json = |paths: &[&str]| -> Value {
        let words = [&["status", "--json"], paths].concat();
        serde_json::from_str(&run_in(dir, &words).ok().stdout).unwrap()
    };
    let sweep = json(&["sweep"]);
    let rows = sweep["results"].as_array().unwrap();
    let column = |key: &str| Value::from_iter(rows.iter().map(|row| row[key].clone()));
    assert_eq!(column("state"), json!(["finished", "finished", "stopped"]));
    assert_eq!(column("is_best"), json!([false, true, false]));
    assert_eq!(column("is_paired"), json!([true, null, null]));
    assert_eq!(rows[1]["settings"]["optim.lr"], 0.01);
    assert!(rows[1]["settings"].get("data").is_none(), "a copy is the same text");
    assert!(
        rows[0]["difference_se"].as_f64() > Some(0.0) && rows[0]["loss_se"].as_f64() > Some(0.0)
    );
    assert_eq!(sweep["entries"][0]["settings"]["optim.lr"], 0.001);
    let named = json(&["sweep/a", "sweep/deep/=b", "sweep/paused"]);
    assert_eq!(named[1]["results"][0], rows[1]);
    let unlike = json(&["sweep/a", "other"]);
    assert!((0..2).all(|run| unlike[run]["results"][0]["is_best"] == false), "{unlike}");

    for _ in 0..2 {
        run_in(dir, &["status", "sweep", "--out", "table.csv"]).ok();
    }
    let mut table = csv::Reader::from_path(dir.join("table.csv")).unwrap();
    let records: Vec<BTreeMap<String, String>> = table.deserialize().map(Result::unwrap).collect();
    assert_eq!(Vec::from_iter(records.iter().map(|it| &it["model"])), ["a", "'=b", "paused"]);
    for (record, row) in records.iter().zip(rows) {
        assert_eq!(record["loss"].parse().ok(), row["loss"].as_f64());
        assert_eq!(record["optim.lr"].parse().ok(), row["settings"]["optim.lr"].as_f64());
    }
    fs::write(dir.join("table.csv"), "my,own\n").unwrap();
    run_in(dir, &["status", "sweep", "--out", "table.csv"]).exited(1);
}

#[test]
fn the_time_left_ends_where_a_run_will_stop() {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("config.toml"), "[train]\nsteps = 2000\nstop_after = 60\n").unwrap();
    let step = "{\"kind\":\"step\",\"step\":58,\"loss\":5,\"step_ms\":1000}\n";
    fs::write(temp.path().join("metrics.jsonl"), step.replace("58", "57") + step).unwrap();
    let _lock = DirLock::take(temp.path()).unwrap().unwrap();
    let text = run_in(temp.path(), &["status", "."]).ok().stdout;
    run_in(temp.path(), &["status", ".", "--out", "page.html"]).ok();
    for text in [text, fs::read_to_string(temp.path().join("page.html")).unwrap()] {
        assert!(text.contains("about 2 s left"), "{text}");
    }
}

#[test]
fn every_kind_has_a_text_and_json() {
    for (name, kind) in [
        ("lora-run", "run"),
        ("muon-run/checkpoints/00000004", "checkpoint"),
        ("dataset", "dataset"),
        ("hf-folder", "hugging_face_model"),
        ("archive", "archive"),
        ("archive/genesis.toml", "genesis"),
        ("archive/chain", "chain"),
        ("fraud.proof", "fraud_proof"),
        ("formats/node/invitation", "invitation"),
        ("formats/pool/invitation", "invitation"),
        ("formats/volunteer/address", "invitation"),
        ("chats.parquet", "text"),
        (".", "runs"),
    ] {
        let path = format!("{GOLDEN}/{name}");
        assert!(!neuroshard(&["status", &path]).ok().stdout.is_empty(), "{name}");
        let json = neuroshard(&["status", &path, "--json"]).ok().stdout;
        assert_eq!(serde_json::from_str::<Value>(&json).unwrap()["kind"], kind, "{name}");
    }
}

#[test]
fn the_extension_chooses_the_kind_of_plot() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let run = format!("{GOLDEN}/muon-run");
    run_in(temp.path(), &["status", &run, "--out", "loss.svg"]).ok();
    assert!(fs::read_to_string(temp.path().join("loss.svg")).unwrap().starts_with("<svg"));
    run_in(temp.path(), &["status", &run, "--out", "loss.png"]).refused(1);
}
