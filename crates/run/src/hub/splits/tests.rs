//! Where `datasets` 5.2 and this program can both read a layout, the expected files are its own.

use serde_json::json;

use super::*;

/// The chosen subset, split and files, or the error with its remedy.
fn found(paths: &str, configs: &Value, subset: Option<&str>, split: Option<&str>) -> String {
    let paths = paths.split(' ').chain([".gitattributes", "README.md"]);
    let sizes = paths.map(|path| (path.to_owned(), 1)).collect();
    match find_split("a/b", &Listing { sizes, configs: configs.clone() }, subset, split) {
        Ok(DatasetSplit { subset, name, files, .. }) => {
            let paths = Vec::from_iter(files.into_iter().map(|file| file.path));
            format!("{subset} {name}: {}", paths.join(" "))
        }
        Err(error) => error.remedy().unwrap().to_owned(),
    }
}

#[test]
fn without_a_card_the_names_of_files_tell_their_splits() {
    let alpaca = "data/train-00000-of-00001-a09b74b3ef9c3b56.parquet";
    let shards = "data/train_sft-00000-of-00001.parquet data/test_sft-00000-of-00001.parquet";
    for (paths, expected) in [
        (alpaca, &*format!("default train: {alpaca}")),
        ("alpaca_cleaned.json dataset_infos.json", "default train: alpaca_cleaned.json"),
        ("b.jsonl.zst a.json notes.txt __old/c.json", "default train: a.json b.jsonl.zst"),
        ("train.csv test.csv extra.csv", "default train: train.csv"),
        ("train/test_cases.json test/a.json", "default train: train/test_cases.json"),
        ("train/a.json test/a.json train_sample.json", "default train: train/a.json"),
        (
            "traindata.json web/a.json Test.json",
            "default train: Test.json traindata.json web/a.json",
        ),
        (
            "a-train.csv train1.csv training.csv",
            "default train: train1.csv a-train.csv training.csv",
        ),
        ("train_test.json dev.json", "default train: train_test.json"),
        (
            "a.jsonl.zstd b.json.gzip c.jsonl.00",
            "default train: a.jsonl.zstd b.json.gzip c.jsonl.00",
        ),
        ("a.json b.jsonl c.txt d.txt", "default train: c.txt d.txt"),
        ("a.txt metadata.csv __b.txt", "default train: __b.txt a.txt"),
        ("a.json LICENSE.txt requirements.txt eval.py", "default train: a.json"),
        ("a.json b.json c.json.xz", CONVERT),
        ("all.csv all.parquet", "default train: all.parquet"),
        (shards, "choose with `split`: test_sft, train_sft"),
        ("test.json", "to train on it all the same, add `split=test`"),
        ("b.py train.json", CONVERT),
        ("0.arrow 1.arrow state.json", CONVERT),
        ("cat.png", CONVERT),
    ] {
        assert_eq!(found(paths, &Value::Null, None, None), expected, "{paths}");
    }
}

#[test]
fn a_card_declares_subsets_and_their_splits() {
    let config = |name: &str| {
        let files = |split| json!({ "split": split, "path": format!("{name}/{split}-*") });
        json!({ "config_name": name, "data_files": [files("train"), files("test")] })
    };
    let gsm8k = json!([config("main"), config("socratic")]);
    let paths = "main/train-0.parquet main/test-0.parquet socratic/train-0.parquet";
    for (subset, split, expected) in [
        (None, None, "choose with `subset`: main, socratic"),
        (Some("mian"), None, "choose with `subset`: main, socratic"),
        (Some("main"), None, "main train: main/train-0.parquet"),
        (Some("main"), Some("test"), "main test: main/test-0.parquet"),
        (Some("main"), Some("dev"), "choose with `split`: test, train"),
    ] {
        assert_eq!(found(paths, &gsm8k, subset, split), expected);
    }
}

#[test]
fn every_form_of_a_subset_is_understood() {
    let configs = json!([
        { "config_name": "all", "default": true, "data_files": "data/*/*" },
        { "config_name": "list", "data_files": ["./top.json", "data/b/*", "top.*"] },
        { "config_name": 2024, "data_dir": "data/a" },
        { "config_name": "deep", "data_files": [{ "split": "x", "path": ["data/a/**"] }] },
    ]);
    let paths = "top.json data/b/0.json data/a/0.json data/a/old/1.json";
    for (subset, expected) in [
        (None, "all train: data/a/0.json data/b/0.json"),
        (Some("list"), "list train: top.json data/b/0.json"),
        (Some("2024"), "2024 train: data/a/0.json data/a/old/1.json"),
        (Some("deep"), "deep x: data/a/0.json data/a/old/1.json"),
    ] {
        assert_eq!(found(paths, &configs, subset, None), expected);
    }
}

#[test]
fn a_card_gets_hidden_files_that_it_asks_for_and_no_split_without_a_named_file() {
    let card = |files: &[&str]| json!([{ "config_name": "default", "data_files": files }]);
    let paths = "a.json .b/c.json __d/e.json config.json";
    for (patterns, expected) in [
        (&["**"][..], "default train: a.json"),
        (&[".b/*", "__d/*", "config.json"], "default train: .b/c.json __d/e.json config.json"),
        (&["a.json", "x*"], "default train: a.json"),
        (&["a.json", "x.json"], "download the files that it has with `hf download`, and name them"),
    ] {
        assert_eq!(found(paths, &card(patterns), None, None), expected);
    }
}
