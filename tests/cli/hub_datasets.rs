//! Datasets that are named as on the Hugging Face Hub, against a local server that answers like it.

use std::fs::{self, File};
use std::path::PathBuf;

use neuroshard::job::DatasetManifest;
use serde_json::json;

use crate::hub::FakeHub;
use crate::process::state_hash;
use crate::stand_in_hub::COMMIT;
use crate::transcript::Transcript;

const JOB: &str = "--from lab/tiny --lora 2 --batch 2 --seq-len 32 --set train.eval_sequences=2";

/// Writes a file of the dataset `lab/web`, and returns its path.
fn upload(hub: &FakeHub, file: &str, contents: impl AsRef<[u8]>) -> PathBuf {
    let path = hub.temp.path().join("hub/datasets/lab/web").join(file);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, contents).unwrap();
    path
}

/// A Hub whose `lab/web` is laid out like FineWeb. Each file of its sample has 1,000 texts of 100
/// bytes, and its default subset has a terabyte.
fn hub_with_web_text() -> FakeHub {
    let hub = FakeHub::start();
    let subset = |name, path| {
        let train = json!({ "split": "train", "path": path });
        json!({ "config_name": name, "data_files": [train] })
    };
    let subsets = [subset("default", "data/*/*"), subset("sample", "sample/*")];
    upload(&hub, ".card.json", json!({ "configs": subsets }).to_string());
    for file in 0..4 {
        let row =
            |row| format!("{}\n", json!({ "text": format!("{file} {row:03} {:.<94}", "A page") }));
        upload(&hub, &format!("sample/{file}.jsonl"), String::from_iter((0..1000).map(row)));
    }
    for file in 0..10 {
        let sparse = File::create(upload(&hub, &format!("data/2024/{file}.parquet"), ""));
        sparse.unwrap().set_len(100_000_000_000).unwrap();
    }
    hub
}

#[test]
fn a_budget_takes_the_first_rows_of_the_first_files() {
    let hub = hub_with_web_text();
    let dir = hub.temp.path();
    hub.run("prepare lab/web --subset sample --tokens 25k --tokenizer lab/tiny --out sample").ok();
    assert_eq!(hub.count("GET /datasets/"), 2);
    let manifest = DatasetManifest::load(&dir.join("sample")).unwrap();
    assert_eq!((manifest.documents, manifest.recipe.inputs.files), (1500, 2));
    let options = &manifest.recipe.options;
    let source = options.hub.as_ref().unwrap();
    assert_eq!((&*source.commit, options.rows), (COMMIT, Some(1500)));
    assert_eq!(
        source.files,
        neuroshard_data::HubFiles::new(&["sample/0.jsonl", "sample/1.jsonl"].map(String::from))
    );

    hub.run(&format!("plan lab/web --subset sample --tokens 25k {JOB}")).ok();
    hub.run("federation create lab/web --subset sample --tokens 25k --size nano --no-start").ok();
    assert_eq!(hub.count("GET /datasets/"), 2);
}

#[test]
fn resuming_never_chooses_again() {
    let hub = hub_with_web_text();
    let dir = hub.temp.path();
    let train = format!("train lab/web --subset sample --tokens 320 {JOB}");
    hub.run(&format!("{train} --out runs/whole")).ok();
    hub.run(&format!("{train} --set train.stop_after=1")).ok();

    // The branch moves on, to a commit with another first file.
    upload(&hub, ".commit", "f".repeat(40));
    let added = upload(&hub, "sample/!new.jsonl", r#"{"text": "News"}"#);
    fs::remove_dir_all(dir.join("cache")).unwrap();
    let before = hub.count("");
    hub.run(&format!("{train} --resume-or-start --set train.stop_after=2")).ok();
    assert_eq!(hub.count(""), before);
    for other in [format!("lab/web@{}", "f".repeat(40)), "lab/web --subset default".into()] {
        hub.run(&format!("train {other} --resume")).exited(1);
    }

    // A run that continues this one inherits its sample.
    let refusal = hub.run(&format!("{train} --resume-or-start --lr 0.1")).exited(1).stderr;
    assert!(refusal.contains("neuroshard train --out runs/web-2 --from runs/web "), "{refusal}");

    fs::remove_dir_all(dir.join("runs/.datasets")).unwrap();
    // The stand-in lists one folder for all commits, and the first commit never had that file.
    fs::remove_file(added).unwrap();
    let of_branch = || hub.count("/main") + hub.count(&"f".repeat(40));
    let before = of_branch();
    hub.run("train --resume runs/web --set train.stop_after=0").ok();
    assert_eq!(of_branch(), before);
    assert_eq!(state_hash(&dir.join("runs/web")), state_hash(&dir.join("runs/whole")));
}

#[test]
fn chats_in_a_named_split_are_trained_on_whatever_their_files_are_called() {
    let hub = FakeHub::start();
    let chats = fs::read("tests/golden/chats.parquet").unwrap();
    upload(&hub, "data/train_sft-00000-of-00001.parquet", "not asked for");
    upload(&hub, "data/test_sft-00000-of-00001.parquet", chats);
    hub.run("prepare lab/web --split test_sft --out prepared --seq-len 256").ok();
    let manifest = DatasetManifest::load(&hub.temp.path().join("prepared")).unwrap();
    assert!(manifest.is_masked() && manifest.split.test_tokens == 0);
}

#[test]
fn mistakes_are_refused_before_a_long_download() {
    let _transcript = Transcript::start();
    let hub = hub_with_web_text();
    for arguments in [
        "lab/web",
        "lab/web --subset smaple",
        "lab/web --subset sample --split test",
        "lab/web@v2",
        "lab/wbe",
        "lab/gated",
        "lab/web text.txt",
        "text.txt --split train",
    ] {
        hub.run(&format!("train {arguments}")).refused(1);
        hub.run(&format!("launch --dry-run train {arguments}")).exited(1);
    }
    for mistyped in ["texts/book.txt", "hub/book", "https://huggingface.co/datasets/lab/web"] {
        hub.run(&format!("train {mistyped}")).refused(2);
    }
    hub.run("prepare text.txt --tokens 1M --out never").refused(1);
    assert_eq!(hub.count("/resolve/"), 0);
    hub.run("train lab/web --subset sample --field body").exited(1);
    assert_eq!(hub.count("GET /datasets/"), 1);
}

#[test]
fn identical_files_and_the_records_in_a_cards_field_are_trained_on_and_audited() {
    for field in [None, Some("data")] {
        let hub = FakeHub::start();
        let card = json!({ "configs": [{ "config_name": "default", "field": field }] });
        upload(&hub, ".card.json", card.to_string());
        // The preparation skips the second file, and the audit must still reach the third.
        for (file, topic) in [("a", "cats"), ("b", "cats"), ("c", "dogs")] {
            let row = |row| json!({ "text": format!("Page {row} is about {topic}.") });
            let rows = json!(Vec::from_iter((0..200).map(row)));
            let contents = if field.is_some() { json!({ "v": 1, "data": rows }) } else { rows };
            upload(&hub, &format!("{file}.json"), format!("{contents:#}"));
        }
        hub.run("prepare lab/web --tokenizer lab/tiny --out prepared").ok();
        let manifest = DatasetManifest::load(&hub.temp.path().join("prepared")).unwrap();
        assert_eq!(manifest.documents, 400);
        hub.run(&format!("train lab/web {JOB} --steps 2 --out run")).ok();
        hub.run("export run exported").ok();
        fs::remove_dir_all(hub.temp.path().join("cache")).unwrap();
        hub.run("audit exported --data lab/web --from lab/tiny").ok();
    }
}
