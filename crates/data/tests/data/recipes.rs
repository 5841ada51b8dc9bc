//! A recipe and its inputs give the same root anywhere, and the options that it records work.

use std::fs;
use std::path::{Path, PathBuf};

use neuroshard_data::{
    Columns, DataError, HubFiles, HubSource, InputList, Manifest, MaxBadRecords, Options,
    Preparation, Report, TextOptions, prepare,
};
use serde_json::{Value, json};
use tempfile::TempDir;

fn chat_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/chat").join(name)
}

/// The options for a small tokenizer that has a template.
fn with_model() -> Options {
    Options {
        tokenizer: Some(chat_file("tokenizer.json")),
        end_token: Some("<|eos|>".into()),
        chat_template: Some(chat_file("brackets.jinja")),
        ..Options::default()
    }
}

fn write_records(path: &Path, records: impl IntoIterator<Item = Value>) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, String::from_iter(records.into_iter().map(|it| format!("{it}\n")))).unwrap();
}

fn record(i: u32) -> Value {
    json!({ "text": format!("text {i} <|endoftext|>"), "title": format!("why {i}"), "body": "so" })
}

fn documents_by_input(dataset: &Path) -> Vec<u64> {
    let report = Report::load(dataset, &Manifest::load(dataset).unwrap());
    report.inputs.iter().map(|input| input.documents.unwrap()).collect()
}

fn reading(columns: Columns) -> TextOptions {
    TextOptions { columns: Some(columns), keep_duplicates: false }
}

fn pair() -> TextOptions {
    reading(Columns::QuestionAndAnswer("title".into(), "body".into()))
}

/// The default options, and each option changed.
fn variants(info: PathBuf) -> Vec<Options> {
    let [repository, commit, subset, split] = ["a/b", "c", "en", "train"].map(String::from);
    let hub =
        HubSource { repository, commit, subset, split, files: HubFiles::new(&["a.jsonl".into()]) };
    // Without a rest pattern, a new option does not compile until it has a variant here.
    let Options {
        vocab_size: _,
        tokenizer: _,
        end_token: _,
        chat_template: _,
        add_missing_template: _,
        split_special_tokens: _,
        text: TextOptions { columns: _, keep_duplicates: _ },
        hub: _,
        rows: _,
        max_bad_records: _,
        inputs_info: _,
        // A signature is not part of the root.
        sign: _,
        shard_tokens: _,
        seq_len: _,
        max_seq_len: _,
        heldout_one_in: _,
        seed: _,
        ignore_splits: _,
        mask_documents: _,
        private: _,
        shares_tokenizer: _,
        // Only its effect on the name is.
        hides_file_name: _,
    } = Options::default();
    let base = || Options { vocab_size: 257, ..Options::default() };
    let chats = || Options { text: pair(), ..with_model() };
    vec![
        base(),
        Options { vocab_size: 280, ..base() },
        Options { private: true, ..base() },
        Options { vocab_size: 280, text: pair(), ..base() },
        Options { chat_template: None, ..with_model() },
        with_model(),
        Options { shares_tokenizer: true, ..with_model() },
        chats(),
        Options { add_missing_template: true, ..chats() },
        Options { max_seq_len: Some(40), ..chats() },
        Options { split_special_tokens: true, ..base() },
        Options { text: reading(Columns::from_field("title")), ..base() },
        Options { text: TextOptions { columns: None, keep_duplicates: true }, ..base() },
        Options { hub: Some(hub), ..base() },
        Options { rows: Some(70), ..base() },
        Options { max_bad_records: MaxBadRecords::Count(3), ..base() },
        Options { inputs_info: Some(info), ..base() },
        Options { shard_tokens: 1024, ..base() },
        Options { heldout_one_in: 0, ..base() },
        Options { seq_len: 300, ..base() },
        Options { heldout_one_in: 3, ..base() },
        Options { seed: 2, ..base() },
        Options { ignore_splits: true, ..base() },
        Options { mask_documents: true, ..base() },
    ]
}

#[test]
fn every_option_is_repeated_on_other_paths_and_threads() {
    let temp = TempDir::new().unwrap();
    let path = |name: &str| temp.path().join(name);
    write_records(&path("in/a.jsonl"), (0..60).map(record));
    write_records(&path("in/b.jsonl"), (50..100).map(record).chain([json!({ "other": 1 })]));
    write_records(&path("in/valid.jsonl"), (95..120).map(record));
    fs::write(path("in/picture.pdf"), "%PDF-1.4").unwrap();
    fs::write(path("info.toml"), "['*']\nlicence = 'MIT'").unwrap();
    // The same files with other names, in another order, and without the one that is skipped.
    let copies = [("valid", "1.jsonl"), ("b", "2.jsonl"), ("a", "test.jsonl")].map(|(own, new)| {
        fs::copy(path(&format!("in/{own}.jsonl")), path(new)).unwrap();
        path(new)
    });
    let [one, three] =
        [1, 3].map(|threads| rayon::ThreadPoolBuilder::new().num_threads(threads).build().unwrap());
    let mut hashes = Vec::new();
    for (index, options) in variants(path("info.toml")).iter().enumerate() {
        let first = path(&format!("first-{index}"));
        three.install(|| prepare(&[path("in")], &first, options, &|_| {})).unwrap();
        let text = fs::read_to_string(first.join(Manifest::FILE)).unwrap();
        assert!(
            !text.contains(temp.path().to_str().unwrap()) && !text.contains("golden"),
            "{text}"
        );
        let Manifest { recipe, root, .. } = Manifest::load(&first).unwrap();
        assert!(!hashes.contains(&recipe.hash()), "{options:?}");
        hashes.push(recipe.hash());
        let list = InputList::load(&first, &recipe).unwrap();

        let (tokenizer, template) =
            (options.tokenizer.as_deref(), options.chat_template.as_deref());
        let own = first.join(Manifest::TOKENIZER_FILE);
        let with_own = tokenizer.map(|_| (Some(own.as_path()), None));
        for (tokenizer, template) in [(tokenizer, template)].into_iter().chain(with_own) {
            let out = TempDir::new().unwrap();
            let again = one.install(|| {
                let found =
                    Preparation::from_recipe(&recipe, &list, &copies, tokenizer, template, &|_| {});
                found?.write(&out.path().join("again"), &|_| {})
            });
            assert_eq!(again.unwrap().root, root, "{options:?} with {tokenizer:?}");
        }
    }
}

#[test]
fn a_recipe_refuses_other_files_tokenizers_and_templates() {
    let temp = TempDir::new().unwrap();
    let [a, b, copy, template] =
        ["a.jsonl", "b.jsonl", "copy.jsonl", "t.jinja"].map(|name| temp.path().join(name));
    write_records(&a, (0..60).map(record));
    write_records(&b, (1..60).map(record));
    fs::copy(&a, &copy).unwrap();
    let options = Options { text: pair(), ..with_model() };
    let preparation = Preparation::new(std::slice::from_ref(&a), &options, &|_| {}).unwrap();
    let (tokenizer, own) = (options.tokenizer.as_deref(), options.chat_template.as_deref());
    let first = temp.path().join("first");
    let recipe = prepare(std::slice::from_ref(&a), &first, &options, &|_| {}).unwrap().recipe;
    let list = InputList::load(&first, &recipe).unwrap();
    let again = |paths: &[&PathBuf], tokenizer, template| {
        let paths = Vec::from_iter(paths.iter().copied().cloned());
        Preparation::from_recipe(&recipe, &list, &paths, tokenizer, template, &|_| {})?
            .check_is_complete(&paths)
    };
    again(&[&copy], tokenizer, own).unwrap();
    for paths in [&[&b][..], &[&a, &b], &[&a, &copy]] {
        assert!(matches!(again(paths, tokenizer, own), Err(DataError::OtherInput { .. })));
    }
    fs::write(&template, fs::read_to_string(own.unwrap()).unwrap() + "!").unwrap();
    for (tokenizer, template) in [(None, own), (tokenizer, Some(template.as_path()))] {
        assert!(matches!(again(&[&a], tokenizer, template), Err(DataError::Tokenizer { .. })));
    }
    // The hash in the recipe must be that of the text that is tokenized.
    fs::copy(&b, &a).unwrap();
    let changed = preparation.write(&temp.path().join("out"), &|_| {});
    assert!(matches!(changed, Err(DataError::InputChanged { .. })));
}

#[test]
fn a_row_limit_equals_files_that_end_there() {
    let temp = TempDir::new().unwrap();
    let path = |name: &str| temp.path().join(name);
    for (name, rows) in [("a", 0..60), ("b", 60..200), ("c", 200..210), ("valid", 300..330)] {
        write_records(&path(&format!("all/{name}.jsonl")), rows.map(record));
    }
    for (name, rows) in [("a", 0..75), ("valid", 300..330)] {
        write_records(&path(&format!("start/{name}.jsonl")), rows.map(record));
    }
    // The tokenizer is trained on the same rows, too.
    for text in [TextOptions::default(), pair()] {
        let out = TempDir::new().unwrap();
        let [limited, start] = [("all", Some(75)), ("start", None)].map(|(name, rows)| {
            let options =
                Options { vocab_size: 280, text: text.clone(), rows, ..Options::default() };
            prepare(&[path(name)], &out.path().join(name), &options, &|_| {}).unwrap()
        });
        assert_eq!(limited.dataset_hash(), start.dataset_hash());
        assert_eq!(documents_by_input(&out.path().join("all")), [60, 15, 0, 30]);
    }
}

#[test]
fn kept_duplicates_still_stay_out_of_the_validation_files() {
    let temp = TempDir::new().unwrap();
    let path = |name: &str| temp.path().join(name);
    write_records(&path("in/a.jsonl"), (0..40).chain([1; 9]).chain([100; 3]).map(record));
    write_records(&path("in/valid.jsonl"), [100, 101, 101].map(record));
    let documents = [false, true].map(|keep_duplicates| {
        let text = TextOptions { columns: None, keep_duplicates };
        let options = Options { vocab_size: 257, text, ..Options::default() };
        let out = path(&keep_duplicates.to_string());
        prepare(&[path("in")], &out, &options, &|_| {}).unwrap();
        documents_by_input(&out)
    });
    assert_eq!(documents, [[40, 3], [49, 3]]);
}

#[test]
fn the_length_of_chats_suits_the_model_and_ignores_outliers() {
    let temp = TempDir::new().unwrap();
    let path = |name: &str| temp.path().join(name);
    fs::create_dir(path("model")).unwrap();
    fs::copy(chat_file("tokenizer.json"), path("model/tokenizer.json")).unwrap();
    let seq_len = |name: &str, long_field: &str, long_chats: u32, context: u64| {
        let config = json!({ "max_position_embeddings": context });
        fs::write(path("model/config.json"), config.to_string()).unwrap();
        let long = (0..long_chats).map(|i| {
            let mut record = record(1000 + i);
            record[long_field] = format!("{i}{}", "~".repeat(3000)).into();
            record
        });
        write_records(&path("in.jsonl"), (0..60).map(record).chain(long));
        let options = Options {
            tokenizer: Some(path("model/tokenizer.json")),
            text: pair(),
            max_bad_records: MaxBadRecords::Count(0),
            ..with_model()
        };
        let manifest = prepare(&[path("in.jsonl")], &path(name), &options, &|_| {}).unwrap();
        let remarks = Report::load(&path(name), &manifest).remarks;
        let is_reported = remarks.iter().any(|remark| remark.label == "left out");
        (manifest.split.block_tokens - 1, is_reported)
    };
    assert_eq!(seq_len("long answer", "body", 1, 32768), (256, true));
    assert_eq!(seq_len("long question", "title", 1, 32768), (256, true));
    assert_eq!(seq_len("several", "body", 3, 32768), (4096, false));
    assert_eq!(seq_len("short context", "body", 3, 1000), (1000, true));
}
