//! The units that differential privacy samples.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use neuroshard_data::{Corpus, Dataset, MASKED, Options, PrivacyUnit, PrivacyUnits, prepare};

const SEQ_LEN: usize = 16;

/// Shorter than, as long as and longer than a sequence, and longer than a chunk of the index.
fn letters() -> Vec<String> {
    let letter = |(i, len): (usize, &usize)| {
        String::from_iter((0..*len).map(|at| char::from(b'a' + ((i + at * at) % 26) as u8)))
    };
    let mut letters = Vec::from_iter([1, 14, 15, 16, 20_000, 40].iter().enumerate().map(letter));
    letters.push("before <|endoftext|> after".into());
    letters
}

fn prepared(dir: &Path, name: &str, letters: &[String], options: &Options) -> Dataset {
    let file = dir.join(format!("{name}.jsonl"));
    let record = |text| format!("{}\n", serde_json::json!({ "text": text }));
    fs::write(&file, String::from_iter(letters.iter().map(record))).unwrap();
    prepare(&[file], &dir.join(name), options, &|_| {}).unwrap();
    Corpus::open(&dir.join(name)).unwrap().into()
}

/// What each unit gives at its start, its middle and its end.
fn sequences(dataset: &Dataset, units: &PrivacyUnits) -> BTreeSet<[Vec<u32>; 3]> {
    let of_unit = |i| [0.0, 0.5, 1.0].map(|place| units.sequence(dataset, i, place).unwrap());
    (0..units.count()).map(of_unit).collect()
}

#[test]
fn a_document_gives_one_sequence_that_no_other_document_affects() {
    let temp = tempfile::tempdir().unwrap();
    let options = Options::default().for_private_text();
    let letters = letters();
    let all = prepared(temp.path(), "all", &letters, &options);
    let units = PrivacyUnits::new(&all, PrivacyUnit::Document, SEQ_LEN).unwrap();
    let found = sequences(&all, &units);
    let end = all.tokenizer().end_of_text();
    let expected = letters.iter().map(|letter| {
        let byte = |c: char| all.tokenizer().token_id(&c.to_string().replace(' ', "Ġ")).unwrap();
        let mut whole = Vec::from_iter([end].into_iter().chain(letter.chars().map(byte)));
        whole.push(end);
        whole.resize(whole.len().max(SEQ_LEN + 1), end | MASKED);
        let last = whole.len() - SEQ_LEN - 1;
        [0, last.div_ceil(2), last].map(|start| whole[start..=start + SEQ_LEN].to_vec())
    });
    assert_eq!(found, expected.collect());

    let fewer = prepared(temp.path(), "fewer", &letters[1..], &options);
    let rest = PrivacyUnits::new(&fewer, PrivacyUnit::Document, SEQ_LEN).unwrap();
    assert_eq!(found.symmetric_difference(&sequences(&fewer, &rest)).count(), 1);

    // More ranks than chunks.
    let part = |rank| PrivacyUnits::count_part(&all, PrivacyUnit::Document, SEQ_LEN, rank, 5);
    let counts = Vec::from_iter((0..5).flat_map(|rank| part(rank).unwrap()));
    let shared = PrivacyUnits::from_counts(&all, PrivacyUnit::Document, SEQ_LEN, &counts).unwrap();
    assert_eq!(sequences(&all, &shared), found);

    let parsing = Options { split_special_tokens: false, ..options };
    let divided = prepared(temp.path(), "divided", &letters, &parsing);
    let error = PrivacyUnits::new(&divided, PrivacyUnit::Document, SEQ_LEN).unwrap_err();
    assert!(error.to_string().contains("`private`"), "{error}");
}
