//! How `train FILE` reads its data, what it says about that, and how long it trains.

use std::fs;
use std::path::Path;

use neuroshard::job::{DatasetManifest, DatasetReport, Job, JobConfig, JobOptions};
use serde_json::{Value, json};

use crate::chat_data::{messages, turns, write_records};
use crate::fine_tuning::pretrained;
use crate::lora::run;
use crate::transcript::{self, Transcript};

/// Makes a run short, and its log the same every time.
const QUICK: &str = "--steps 1 --batch 1 --set train.eval_sequences=1 --set device.threads=1";

/// Prepares `input` into `dir/out` for the tokenizer in `dir/model`.
fn prepare(dir: &Path, input: &str) -> (DatasetManifest, DatasetReport) {
    let out = dir.join("out");
    _ = fs::remove_dir_all(&out);
    run(dir, &format!("prepare {input} --out out --tokenizer model/tokenizer.json")).ok();
    let manifest = DatasetManifest::load(&out).unwrap();
    let report = DatasetReport::load(&out, &manifest);
    (manifest, report)
}

#[test]
fn every_new_run_shows_the_report_but_a_private_one_quotes_nothing() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    let record = |[title, body]: [String; 2]| json!({ "title": title, "body": body, "mood": "x" });
    let lines = (0..100).chain([1, 1]).map(|i| format!("{}\n", record(turns(i))));
    fs::write(dir.join("in.jsonl"), String::from_iter(lines) + "\"a secret\"\n").unwrap();
    let train = |words: &str| run(dir, &format!("train {words} --from r {QUICK} --seq-len 64"));
    fs::write(dir.join("in.csv"), "title,body\na,b\n").unwrap();
    train("in.csv --out unknown").refused(1);
    train("in.jsonl --out typo --chat-columns title,bdy").refused(1);
    let first = train("in.jsonl --out a --chat-columns title,body").warned();
    transcript::record(first.stdout.split("Training").next().unwrap());
    let answer = "[[it is 0<|im_end|>]]";
    let cached = train("in.jsonl --out b --chat-columns title,body").ok();
    assert!(first.stdout.contains(answer) && cached.stdout.contains(answer));
    let warning = first.stderr.lines().find(|line| line.starts_with("warning")).unwrap();
    assert!(cached.stderr.contains(warning));
    let resumed = train("in.jsonl --out b --chat-columns title,body --resume-or-start").ok();
    assert!(!resumed.stdout.contains(answer));
    train("in.jsonl --out b --keep-duplicates --resume-or-start").refused(1);
    train("chats --out c --field text").refused(1);

    let private = "in.jsonl --out p --chat-columns title,body";
    let private = train(&format!("{private} --set privacy.noise=1")).ok();
    transcript::record(private.stdout.split("Training").next().unwrap());
    assert!(!(private.stdout + &private.stderr).contains("say 0"));

    // A stranger's report can neither control the terminal nor stop a run.
    let hostile = "\u{1b}[2J\nroot";
    let report = json!({
        "warnings": [hostile],
        "remarks": [{ "label": hostile, "text": hostile }],
        "unused_fields": [hostile],
        "first_chat": [[hostile, true], [hostile, false]],
    });
    fs::write(dir.join("chats/report.json"), report.to_string()).unwrap();
    let shown = run(dir, "status chats").shown();
    assert!(!(shown.stdout + &shown.stderr).contains('\u{1b}'));
    fs::write(dir.join("chats/report.json"), "{").unwrap();
    train("chats --out d").warned();
}

#[test]
fn questions_and_answers_are_the_same_chats_under_any_names() {
    let temp = pretrained(&[]);
    let dir = temp.path();
    let expected = prepare(dir, "chats.jsonl").0.dataset_hash();
    for (header, flags) in [
        ("question,answer", ""),
        ("input,output", ""),
        ("Instruction,Response", ""),
        ("PROBLEM,Solution", ""),
        ("output,prompt", " --chat-columns output,prompt"),
    ] {
        let rows = (0..60).map(|i| turns(i).join(",") + "\n");
        fs::write(dir.join("in.csv"), format!("{header}\n{}", String::from_iter(rows))).unwrap();
        assert_eq!(prepare(dir, &format!("in.csv{flags}")).0.dataset_hash(), expected, "{header}");
    }
    let hash = |record: &dyn Fn(&str, &str) -> Value, flags: &str| {
        write_records(&dir.join("in.json"), 60, record);
        prepare(dir, &format!("in.json{flags}")).0.dataset_hash()
    };
    let preference = |q: &str, a: &str| json!({ "prompt": q, "chosen": a, "rejected": "no" });
    assert_eq!(hash(&preference, " --chat-columns prompt,chosen"), expected);
    assert_eq!(
        hash(&|q, a| json!({ "Question": q, "Context": a, "Answer": 42 }), ""),
        hash(&|q, a| messages(&format!("{q}\n\n{a}"), "42"), "")
    );
}

#[test]
fn rendered_chats_are_not_read_as_plain_text_unasked() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    let prepare = |record: &dyn Fn(&str, &str) -> Value, flags: &str| {
        write_records(&dir.join("in.jsonl"), 60, record);
        _ = fs::remove_dir_all(dir.join("out"));
        run(dir, &format!("prepare in.jsonl --out out --tokenizer model/tokenizer.json{flags}"))
    };
    let joined = |marker| move |q: &str, a: &str| json!({ "text": format!("{q}{marker}{a}") });
    // Only the model's own template has this marker, and only another model's the next.
    prepare(&joined("<|im_end|>"), "").refused(1);
    prepare(&joined(" [/INST] "), "").exited(1);
    prepare(&joined(" [/INST] "), " --field text").ok();
    prepare(&joined(" "), "").ok();
    let both = |q: &str, a: &str| json!({ "text": q, "question": q, "answer": a });
    prepare(&both, "").refused(1);
    prepare(&both, " --field text").ok();
}

#[test]
fn the_nulls_of_a_table_are_not_taught_as_arguments() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    fs::copy("tests/golden/chat/tools.jinja", dir.join("model/chat_template.jinja")).unwrap();
    fs::copy("tests/golden/chat/tokenizer.json", dir.join("model/tokenizer.json")).unwrap();
    let write = |properties: Value, arguments: Value| {
        let tool = json!({ "name": "f", "parameters": { "properties": properties } });
        let call = json!({ "function": { "name": "f", "arguments": arguments } });
        let answer = json!({ "role": "assistant", "tool_calls": [call] });
        write_records(&dir.join("in.jsonl"), 8, |question, _| {
            let question = json!({ "role": "user", "content": question });
            json!({ "tools": [tool], "messages": [question, answer] })
        });
    };
    let prepare = |properties: Value, arguments: Value| {
        write(properties, arguments);
        let (manifest, report) = prepare(dir, "in.jsonl");
        (manifest.dataset_hash(), report.warnings)
    };
    let clean = prepare(json!({ "a": { "properties": { "x": {} } } }), json!({ "a": { "x": 1 } }));
    let schema = json!({ "a": { "properties": { "x": {}, "y": null }, "enum": null }, "b": null });
    assert_eq!(prepare(schema, json!({ "a": { "x": 1, "y": null }, "b": null })), clean);
    assert!(clean.1.is_empty());
    // A parameter of the tool itself may be meant to be null.
    let null = || json!({ "a": null });
    assert!(prepare(json!({ "a": { "type": ["string", "null"] } }), null()).1.is_empty());
    write(json!({ "a": { "type": "string" } }), null());
    run(dir, "prepare in.jsonl --out refused --tokenizer model/tokenizer.json").refused(1);
}

#[test]
fn epochs_count_the_training_sequences_and_may_be_repeated_on_resume() {
    let _transcript = Transcript::start();
    let temp = pretrained(&[]);
    let dir = temp.path();
    let new = |data: &str| JobConfig::new(dir.join("new")).data(dir.join(data)).batch(2);
    for (config, epochs) in [
        (new("text.txt").seq_len(32), 0.25),
        (new("chats").from(dir.join("r")), 3.0),
        // This one continues its parent's steps.
        (new("text").from(dir.join("r")), 1.5),
    ] {
        let job = Job::open(&config.epochs(epochs), JobOptions::default()).unwrap();
        let manifest = DatasetManifest::load(job.config().data.dir.as_ref().unwrap()).unwrap();
        let sequences = manifest.epoch_sequences(job.config().train.seq_len).unwrap();
        assert_eq!(job.plan().own_steps(), (epochs * sequences as f64 / 2.0).ceil() as u64);
    }
    let train = |words: &str| run(dir, &format!("train {words} --set device.threads=1"));
    let same = "chats.jsonl --keep-duplicates --from r --out e --seq-len 64 --resume-or-start";
    train(&format!("{same} --epochs 0.7 --set train.stop_after=3")).ok();
    fs::remove_dir_all(dir.join(".datasets")).unwrap();
    train(&format!("{same} --epochs 2")).refused(1);
    train(&format!("{same} --epochs 0.7 --set train.stop_after=4")).ok();
    train("--epochs 1").refused(1);
    train("text --epochs 1 --set train.steps=3").refused(1);
    train("--epochs 1 --set data.mixture=[{dir='text',weight=1},{dir='chats',weight=1}]")
        .refused(1);
}

#[test]
fn a_federation_takes_the_same_options_and_keeps_the_report_to_itself() {
    use neuroshard::config::{GenesisFile, load_genesis};

    let temp = pretrained(&[]);
    let dir = temp.path();
    write_records(&dir.join("in.jsonl"), 60, |q, a| json!({ "title": q, "body": a }));
    let text = "in.jsonl --chat-columns title,body --epochs 8 --set train.seq_len=64";
    let small = "--set train.batch_sequences=2 --set outer.inner_steps=1";
    let created = run(dir, &format!("federation create {text} {small} --from r --no-start")).ok();
    assert!(created.stdout.contains("[[it is 0<|im_end|>]]"));
    let file = GenesisFile::read(&dir.join("member/genesis.toml")).unwrap();
    let genesis = load_genesis(&file, &[]).unwrap();
    let bundles = fs::read_dir(dir.join("member/spool/history/bundles")).unwrap();
    let bundles = Vec::from_iter(bundles.map(|entry| entry.unwrap().path()));
    assert!(bundles.iter().all(|bundle| !bundle.join(DatasetReport::FILE).exists()));
    let manifest = bundles.iter().find_map(|bundle| DatasetManifest::load(bundle).ok()).unwrap();
    assert_eq!(genesis.total_batches(), 8 * manifest.epoch_sequences(64).unwrap() / 2);
}
