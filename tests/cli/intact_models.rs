//! A model that is intact loads whole, however it was saved.

use std::fs;

use serde_json::{Map, Value};

use crate::trained_text::{TINY, json_of, run, sentences};

#[test]
fn tensors_may_lack_the_usual_prefix_or_have_that_of_a_wrapper() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fs::write(dir.join("book.txt"), sentences(1, 300, 12).join(".\n")).unwrap();
    run(dir, &format!("train book.txt --out run --set model.tied=true {TINY}")).ok();
    run(dir, "export run model").ok();
    let path = dir.join("model/model.safetensors");
    let file = fs::read(&path).unwrap();
    let (size, rest) = file.split_first_chunk().unwrap();
    let (header, data) = rest.split_at(u64::from_le_bytes(*size) as usize);
    let header: Map<String, Value> = serde_json::from_slice(header).unwrap();
    let rename = |prefix: &str| {
        let renamed = header.iter().map(|(name, it)| (name.replace("model.", prefix), it.clone()));
        let header = Value::from_iter(renamed).to_string();
        fs::write(&path, [&header.len().to_le_bytes(), header.as_bytes(), data].concat()).unwrap();
    };
    let line = "eval ./model --logits 1,2,3";
    let logits = run(dir, line).ok().stdout;
    for prefix in ["", "_orig_mod.model.", "module.model."] {
        rename(prefix);
        assert_eq!(run(dir, line).ok().stdout, logits, "{prefix}");
    }
    rename("language_model.");
    assert!(run(dir, line).exited(1).stderr.contains("is called language_model.embed_tokens"));
}

#[test]
fn the_default_export_of_a_gentle_adapter_computes_as_its_run_does() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    for (seed, name) in [(1, "book.txt"), (2, "notes.txt")] {
        fs::write(dir.join(name), sentences(seed, 300, 12).join(".\n")).unwrap();
    }
    run(dir, &format!("train book.txt --out base {TINY}")).ok();
    run(dir, "export base hf").ok();
    run(dir, "train notes.txt --from ./hf --lora 4 --lr 0.00001 --steps 8 --out tuned").ok();
    run(dir, "export tuned merged").ok();
    run(dir, "audit ./merged --data notes.txt --from ./hf").ok();
    let loss =
        |model| json_of(dir, &format!("eval {model} notes.txt --split train"))["loss"].clone();
    let whole = loss("tuned");
    assert_eq!(loss("./merged"), whole);
    fs::remove_file(dir.join("merged/merged_adapter.neuroshard")).unwrap();
    assert_ne!(loss("./merged"), whole);
}
