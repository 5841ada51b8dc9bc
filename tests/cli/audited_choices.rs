//! Whatever an honest author chooses, the audit prints it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use neuroshard::job::{PrepareOptions, prepare};
use rayon::prelude::*;
use serde_json::{Value, json};

use crate::fine_tuning::pretrained;
use crate::lora::run;

/// The lines of the audit of a run that trains with `arguments`, which must pass with `inputs`.
fn audit(dir: &Path, name: &str, arguments: &str, inputs: &str) -> Vec<String> {
    run(dir, &format!("train --out {name} {SHORT} {arguments}")).ok();
    run(dir, &format!("export {name} {name}-hf")).ok();
    let audited = run(dir, &format!("audit {name}-hf {inputs} --set device.threads=1"));
    // transformers gives such a model another tokenizer.
    let audited = audited.exited(if arguments.contains("qkv_bias") { 2 } else { 0 });
    audited.stdout.lines().map(str::to_owned).collect()
}

/// Checks that `lines` have a line with `shown` that `usual` lacks.
#[track_caller]
fn assert_shows(lines: &[String], usual: &[String], shown: &str) {
    let is_new = |line: &&String| !usual.contains(line) && !line.starts_with("manifest");
    assert!(lines.iter().filter(is_new).any(|it| it.contains(shown)), "{shown}: {lines:#?}");
}

fn as_flags(settings: &str) -> String {
    Vec::from_iter(settings.split(' ').map(|it| format!("--set {it}"))).join(" ")
}

#[test]
fn every_changed_setting_is_printed() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    run(dir, "export r parent").ok();
    let new = |name: &str, settings: &str| {
        let arguments = format!("text {}", as_flags(&format!("{SIZES} {settings}")));
        audit(dir, name, &arguments, "--data text.txt --tokenizer model")
    };
    let tuned = |name: &str, settings: &str| {
        let arguments = format!("text.txt --from parent {}", as_flags(settings));
        audit(dir, name, &arguments, "--data text.txt --from parent")
    };
    let usual = [new("new", "run.seed=1"), tuned("tuned", "model.lora_rank=2")];
    for lines in &usual {
        assert!(lines.iter().any(|it| it == "settings    the defaults"), "{lines:#?}");
    }
    let cases = NEW.iter().map(|it| (0, it)).chain(TUNED.iter().map(|it| (1, it)));
    Vec::from_iter(cases).par_iter().enumerate().for_each(|(index, &(kind, (settings, shown)))| {
        let name = format!("r{index}");
        let lines = match kind {
            0 => new(&name, settings),
            _ => tuned(&name, &format!("model.lora_rank=2 {settings}")),
        };
        for shown in if shown.is_empty() { settings.split(' ').collect() } else { vec![*shown] } {
            assert_shows(&lines, &usual[kind], shown);
        }
    });

    let settings = NEW.iter().chain(&TUNED).flat_map(|(settings, _)| settings.split(' '));
    let tried = settings.filter_map(|it| it.split('=').next()).chain(NO_CHOICES);
    assert_eq!(settings_that_affect_results(), tried.map(str::to_owned).collect());
}

/// Those of the reference, which is generated from the code. A private run is never audited.
fn settings_that_affect_results() -> BTreeSet<String> {
    let reference = neuroshard::config::reference();
    let (of_runs, _) = reference.split_once("### `[privacy]`").unwrap();
    let mut all = BTreeSet::new();
    for table in of_runs.split("### `[").skip(1) {
        let (section, rows) = table.split_once(']').unwrap();
        for row in rows.lines().filter(|row| row.contains("| yes |")) {
            all.insert(format!("{section}.{}", row.split('`').nth(1).unwrap()));
        }
    }
    all
}

#[test]
fn every_changed_option_of_a_dataset_is_printed() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    let record =
        |i| json!({ "text": format!("say {} now", i % 2000), "other": format!("it is {i}") });
    let records = String::from_iter((0..2100).map(|i| format!("{}\n", record(i))));
    fs::write(dir.join("a.jsonl"), records).unwrap();
    fs::write(dir.join("test.txt"), "say it now ".repeat(300)).unwrap();
    fs::write(dir.join("info.toml"), "[\"*\"]\nlicence = \"CC0\"\n").unwrap();
    let template = fs::read_to_string(dir.join("model/chat_template.jinja")).unwrap();
    fs::write(dir.join("own.jinja"), format!("Obey. {template}")).unwrap();
    let inputs = "--data a.jsonl test.txt --tokenizer model --chat-template own.jinja";
    let audit_with = |name: &str, options: PrepareOptions| {
        let files = [dir.join("a.jsonl"), dir.join("test.txt")];
        prepare(&files, &dir.join(format!("{name}-data")), &options, |_| {}).unwrap();
        audit(dir, name, &format!("{name}-data {}", as_flags(SIZES)), inputs)
    };
    let tokenizer = Some(dir.join("model/tokenizer.json"));
    let given = PrepareOptions { tokenizer: tokenizer.clone(), ..PrepareOptions::default() };
    let usual = audit_with("usual", given.clone());
    assert!(!usual.iter().any(|line| line.starts_with("options")), "{usual:#?}");

    let cases = [
        ("vocab_size", json!(280), "vocab_size=280"),
        ("end_token", json!("<|im_end|>"), "end_token=\"<|im_end|>\""),
        ("split_special_tokens", json!(true), "split_special_tokens=true"),
        ("text/columns", json!({ "text": "other" }), "a.jsonl (jsonl: the text in \"other\")"),
        ("text/keep_duplicates", json!(true), "keep_duplicates=true"),
        ("rows", json!(1500), "rows=1500"),
        ("max_bad_records", json!({ "count": 3 }), "max_bad_records.count=3"),
        ("shard_tokens", json!(2048), "shard_tokens=2048"),
        ("seq_len", json!(32), "seq_len=32"),
        ("max_seq_len", json!(512), "max_seq_len=512"),
        ("heldout_one_in", json!(2), "heldout_one_in=2"),
        ("seed", json!(7), "seed=7"),
        ("ignore_splits", json!(true), "test.txt"),
        ("mask_documents", json!(true), "mask_documents=true"),
    ];
    cases.par_iter().enumerate().for_each(|(index, (key, value, shown))| {
        let mut options = json!(given);
        *options.pointer_mut(&format!("/{key}")).unwrap() = value.clone();
        let tokenizer = tokenizer.clone().filter(|_| *key != "vocab_size");
        let options = PrepareOptions { tokenizer, ..serde_json::from_value(options).unwrap() };
        assert_shows(&audit_with(&format!("r{index}"), options), &usual, shown);
    });
    // The first is tried with the Hub, and the second shows as the template that it adds.
    let tried = cases.iter().map(|it| it.0.split('/').next().unwrap());
    let tried = BTreeSet::from_iter(tried.chain(["hub", "add_missing_template"]));
    let Value::Object(all) = json!(given) else { panic!() };
    assert_eq!(tried, all.keys().map(String::as_str).collect());

    let stated = PrepareOptions { inputs_info: Some(dir.join("info.toml")), ..given };
    assert_shows(&audit_with("stated", stated), &usual, "licenses");
    for (name, template) in [("built-in", "chatml"), ("own", "own.jinja")] {
        let options = format!("--tokenizer model --chat-template {template}");
        run(dir, &format!("prepare a.jsonl test.txt --out {name}-data {options}")).ok();
        let lines = audit(dir, name, &format!("{name}-data {}", as_flags(SIZES)), inputs);
        assert_shows(&lines, &usual, &format!("chat template {template}"));
    }
}

const SHORT: &str = "--set train.steps=3 --set train.batch_sequences=2 --set train.seq_len=8 \
                     --set train.eval_sequences=1 --set device.threads=1";
const SIZES: &str = "model.width=16 model.layers=1 model.heads=2 model.kv_heads=1 model.ffn=16";

/// Settings of a run from random weights, and how they show if not as they are written.
const NEW: [(&str, &str); 37] = [
    ("run.seed=5", ""),
    ("model.width=24", "width 24"),
    ("model.layers=2", "layers 2"),
    ("model.heads=4", " heads 4"),
    ("model.kv_heads=2", "kv_heads 2"),
    ("model.ffn=24", "ffn 24"),
    ("model.vocab=300", "vocab 300"),
    ("model.head_dim=4", ""),
    ("model.tied=true", ""),
    ("model.norm_eps=0.001", ""),
    ("model.rope_base=500.0", ""),
    (
        "model.rope_type=\"yarn\" model.rope_factor=2.0 model.rope_original_positions=4 \
         model.rope_low_freq_factor=2.0 model.rope_high_freq_factor=8.0 \
         model.rope_attention_factor=1.5 model.rope_truncate=false",
        "",
    ),
    ("model.qkv_bias=true", ""),
    ("model.qk_norm=true", ""),
    ("model.layers=2 model.cut_every=1", "model.cut_every=1"),
    ("numerics.profile=\"f32\"", ""),
    ("parallel.shards=1", ""),
    ("train.steps=4", "4 of 4"),
    ("train.seq_len=4", "of 4 tokens"),
    ("train.batch_sequences=1", "1 sequences"),
    ("train.accumulation_steps=2", ""),
    ("train.guard_deviations=3.0", ""),
    ("train.guard_after=1", ""),
    ("optim.kind=\"muon\" optim.query_key_lr_factor=3.0 optim.muon_momentum=0.5", ""),
    ("optim.newton_schulz_steps=2", ""),
    ("optim.lr=0.0123", ""),
    ("optim.embedding_lr_factor=3.0", ""),
    ("optim.embedding_scale=3.0", ""),
    ("optim.betas=[0.1,0.2]", ""),
    ("optim.eps=0.001", ""),
    ("optim.weight_decay=0.5", ""),
    ("optim.clip=0.5", ""),
    ("optim.schedule=\"wsd\" optim.decay_steps=1", ""),
    ("optim.warmup_steps=2", ""),
    ("optim.min_lr=0.0001", ""),
    ("optim.finetune_from=0", ""),
    ("optim.schedule_from=0", ""),
];

/// The same for an adapter, whose model's defaults are the parent's.
const TUNED: [(&str, &str); 6] = [
    ("model.lora_rank=3", "LoRA of rank 3"),
    ("model.lora_alpha=4.0", ""),
    ("model.lora_tokens=[[290,291]]", ""),
    ("optim.lora_a_lr_factor=0.5", ""),
    ("model.rope_base=500.0", ""),
    ("model.lora_rank=0 model.layers=2 optim.schedule=wsd", "model.layers=2"),
];

/// Other ways to give the sizes, the length and the datasets; the hash of the parent; and what
/// affects results only on GPUs.
const NO_CHOICES: [&str; 7] = [
    "model.size",
    "model.preset",
    "train.tokens",
    "data.dir",
    "data.mixture",
    "model.lora_base",
    "train.micro_batch_sequences",
];
