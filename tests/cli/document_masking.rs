//! Packed documents are independent of each other: in the loss, in proofs, and for privacy.

use std::collections::HashSet;
use std::fs;
use std::path::Path;

use neuroshard_data::{
    Corpus, DOCUMENT_START, Dataset, MASKED, Manifest, PrivacyUnit, PrivacyUnits, Subset,
    check_proof, token_id,
};
use serde_json::Value;

use crate::chat_data::{messages, prepare_chats};
use crate::process::metrics;
use crate::starts::{run_in, train_args};
use crate::transcript::Transcript;

fn ok(dir: &Path, line: &str) -> String {
    run_in(dir, &Vec::from_iter(line.split(' '))).ok().stdout
}

/// Prepares `sorted/` from `raw/`: 40 training and 12 validation chats, sorted by their answers. As
/// in SmolLM2, the end-of-text token ends every turn, so it cannot separate the chats.
fn sorted_chats() -> (tempfile::TempDir, Dataset) {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_chats(dir);
    fs::create_dir(dir.join("raw")).unwrap();
    for (name, count) in [("train", 40), ("val", 12)] {
        let chat = |i: usize| messages(&format!("{name} {i}"), ["A", "B"][2 * i / count]);
        let lines = Vec::from_iter((0..count).map(|i| chat(i).to_string()));
        fs::write(dir.join(format!("raw/{name}.jsonl")), lines.join("\n")).unwrap();
    }
    let tokenizer = "--tokenizer=model/tokenizer.json --end-token=<|im_end|>";
    ok(dir, &format!("prepare raw --out=sorted --seq-len=128 {tokenizer}"));
    let dataset = Corpus::open(&dir.join("sorted")).unwrap().into();
    (temp, dataset)
}

#[test]
fn sorted_chats_are_shuffled_and_score_as_they_do_alone() {
    let (temp, dataset) = sorted_chats();
    let dir = temp.path();
    let chats = PrivacyUnits::new(&dataset, PrivacyUnit::Document, 128).unwrap();
    let answer =
        |i| chats.sequence(&dataset, i, 0.0).unwrap().into_iter().find(|it| it & MASKED == 0);
    let changes = (1..40).filter(|&i| answer(i) != answer(i - 1)).count();
    assert!(changes > 10, "{changes}");

    let sets = ["data.dir=sorted", "train.seq_len=128", "train.steps=2", "train.eval_sequences=9"];
    run_in(dir, &train_args(&["run"], &sets)).ok();
    let eval = |line| serde_json::from_str::<Value>(&ok(dir, line)).unwrap();
    let alone = eval("eval run raw/val.jsonl --json");
    let packed = eval("eval run --json");
    assert!(packed["sequences"].as_u64().unwrap() < 6 && alone["sequences"] == 12, "{packed}");
    let logged = metrics(&dir.join("run")).into_iter().rfind(|it| it["kind"] == "eval").unwrap();
    for found in [packed, logged] {
        let error = found["loss"].as_f64().unwrap() - alone["loss"].as_f64().unwrap();
        assert!(error.abs() < 1e-12, "{found} {alone}");
    }
}

#[test]
fn the_unit_of_privacy_is_one_chat() {
    let _transcript = Transcript::start();
    let (temp, dataset) = sorted_chats();
    let dir = temp.path();
    let chats = PrivacyUnits::new(&dataset, PrivacyUnit::Document, 128).unwrap();
    let units: HashSet<_> = (0..40).map(|i| chats.sequence(&dataset, i, 0.0).unwrap()).collect();
    assert!(units.len() == 40 && chats.sequence(&dataset, 40, 0.0).is_err());
    // One answer, and the end of its turn.
    assert!(units.iter().all(|unit| unit.iter().filter(|&it| it & MASKED == 0).count() == 2));
    let train = |run, seq_len| {
        // The sample is secret and random. With a small batch it is sometimes empty.
        let batch = "train.batch_sequences=16";
        let sets = ["data.dir=sorted", "train.steps=1", "privacy.noise=1", batch, seq_len];
        run_in(dir, &train_args(&[run], &sets))
    };
    // The default delta is 1 / (10 * units).
    let said = train("run", "train.seq_len=128").shown().stdout;
    assert!(said.contains("delta 2.5e-3"), "{said}");
    train("cut", "train.seq_len=64").refused(1);

    // Without a separator, the chats of a sequence could not be told apart.
    let mut manifest = Manifest { separator: None, ..Manifest::load(&dir.join("sorted")).unwrap() };
    manifest.seal();
    fs::write(dir.join("sorted/manifest.json"), serde_json::to_vec(&manifest).unwrap()).unwrap();
    train("joined", "train.seq_len=128").refused(1);
}

#[test]
fn text_is_masked_on_request_and_the_root_covers_its_boundaries() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let lines = Vec::from_iter((0..40).map(|i| format!(r#"{{"text": "number {i}"}}"#)));
    fs::write(dir.join("text.jsonl"), lines.join("\n")).unwrap();
    let prepare = "prepare text.jsonl --vocab-size=257 --seq-len=32";
    ok(dir, &format!("{prepare} --out=joined"));
    ok(dir, &format!("{prepare} --out=masked --mask-documents"));
    let [joined, masked] =
        ["joined", "masked"].map(|name| Dataset::from(Corpus::open(&dir.join(name)).unwrap()));
    assert_ne!(joined.hash(), masked.hash());
    assert_eq!(joined.heldout_bytes(1, 32).unwrap(), masked.heldout_bytes(1, 32).unwrap());
    let tokens = masked.train_sequence(0, 32).unwrap();
    assert!(tokens.iter().copied().map(token_id).eq(joined.train_sequence(0, 32).unwrap()));
    let starts = Vec::from_iter(tokens.iter().copied().filter(|it| it & DOCUMENT_START != 0));
    assert_eq!(starts, [masked.tokenizer().end_of_text() | DOCUMENT_START; 3]);

    let corpus = masked.corpus();
    let mut proof = corpus.prove(Subset::Training, 0, 32).unwrap();
    assert_eq!(check_proof(&proof).unwrap().tokens, tokens);
    // The first byte of the separator.
    proof[149] ^= 1;
    assert_ne!(check_proof(&proof).unwrap().root, corpus.manifest().root);
    run_in(dir, &train_args(&["run"], &["data.dir=masked", "train.steps=1"])).ok();
    ok(dir, "eval run");
}
