//! Chats and instructions as training data: `prepare`, and the loss mask from there on.

use std::fs;
use std::path::Path;

use neuroshard_data::{Corpus, Dataset, MASKED, Manifest};
use serde_json::{Value, json};

use crate::chat_data::{messages, prepare_chats, turns, write_records};
use crate::process::{Ran, losses, metrics, state_hash};
use crate::starts::{run_in, train_args};
use crate::transcript::Transcript;

/// Prepares `input` with the template, in place of an earlier `out`.
fn prepare(dir: &Path, input: &str, args: &[&str]) -> Ran {
    _ = fs::remove_dir_all(dir.join("out"));
    let fixed = ["prepare", input, "--out=out", "--tokenizer=model/tokenizer.json"];
    run_in(dir, &[&fixed, args].concat())
}

/// The text of each block of a dataset, with the unmasked parts in brackets.
fn blocks(dir: &Path) -> Vec<String> {
    let corpus = Corpus::open(dir).unwrap();
    let mut all = Vec::new();
    for shard in corpus.shards() {
        let mut tokens = vec![0; shard.tokens() as usize];
        shard.read(0, &mut tokens, 292).unwrap();
        all.extend(tokens);
    }
    let part = |tokens: &[u32]| {
        let text = tokens.iter().map(|token| match token & !MASKED {
            290 => "<".to_owned(),
            291 => ">".to_owned(),
            end if end == corpus.tokenizer().end_of_text() => "_".to_owned(),
            token => corpus.tokenizer().decode(&[token]).unwrap(),
        });
        let text: String = text.collect();
        if tokens[0] & MASKED == 0 { format!("[{text}]") } else { text }
    };
    let block = |it: &[u32]| it.chunk_by(|a, b| a & MASKED == b & MASKED).map(part).collect();
    let size = corpus.manifest().split.block_tokens as usize;
    assert_eq!(all.len() % size, 0);
    all.chunks(size).map(block).collect()
}

/// The chats of [`blocks`], sorted.
fn chats_in(blocks: &[String]) -> Vec<&str> {
    let parts = blocks.iter().flat_map(|block| block.split('_'));
    let mut chats = Vec::from_iter(parts.filter(|chat| !chat.is_empty()));
    chats.sort_unstable();
    chats
}

fn rendered(i: usize) -> String {
    let [question, answer] = turns(i);
    format!("<user\n{question}>\n<assistant\n[{answer}>]\n")
}

#[test]
fn every_layout_yields_whole_chats_with_loss_only_on_replies() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_chats(dir);
    let want = blocks(&dir.join("chats"));
    assert!(
        want.iter().all(|it| it.starts_with("<user") && it.trim_end_matches('_').ends_with("]\n"))
    );
    assert_eq!(chats_in(&want), chats_in(&Vec::from_iter((0..60).map(rendered))));

    let layouts: [fn(&str, &str) -> Value; 6] = [
        |q, a| {
            let turn = |from, value| json!({"from": from, "value": value});
            json!({"conversations": [turn("human", q), turn("gpt", a)]})
        },
        |q, a| json!({"instruction": q, "input": "", "output": a}),
        |q, a| json!({"prompt": q, "completion": a}),
        |q, a| json!({"prompt": q, "response": a, "system": null}),
        |q, a| json!({"prompt": [{"role": "user", "content": q}], "completion": a}),
        |q, a| {
            let parts = json!([{"type": "text", "text": q}]);
            json!({"messages": [{"role": "user", "content": parts}, messages(q, a)["messages"][1]]})
        },
    ];
    let mixed: Vec<_> = (0..60).map(|i| layouts[i % 6](&turns(i)[0], &turns(i)[1])).collect();
    fs::write(dir.join("array.json"), format!("{:#}", Value::from(mixed))).unwrap();
    let parquet = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/chats.parquet");
    for input in ["array.json", parquet] {
        prepare(dir, input, &["--seq-len=64"]).ok();
        assert_eq!(blocks(&dir.join("out")), want, "{input}");
    }

    // A text field is read only if it is asked for.
    let alpaca: fn(&str, &str) -> Value = |q, a| {
        json!({
            "system_prompt": "s", "instruction": q, "input": "", "context": "x", "output": a,
            "text": q,
        })
    };
    write_records(&dir.join("alpaca.jsonl"), 60, alpaca);
    prepare(dir, "alpaca.jsonl", &["--field=text", "--seq-len=8"]).ok();
    assert!(!Manifest::load(&dir.join("out")).unwrap().is_masked());
    prepare(dir, "alpaca.jsonl", &[]).shown();
    let first = "<system\ns>\n<user\nsay 0\n\nx>\n<assistant\n[it is 0>]\n";
    assert!(chats_in(&blocks(&dir.join("out"))).contains(&first));
}

#[test]
fn malformed_and_overlong_chats_are_reported() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_chats(dir);
    let after_answer = |message: Value| {
        let mut record = messages("a", "b");
        record["messages"].as_array_mut().unwrap().push(message);
        record
    };
    let bad = [
        after_answer(json!({"role": "robot", "content": "a"})),
        after_answer(json!({"role": "user"})),
        after_answer(json!({"role": "user", "content": [{"image": 1}]})),
        after_answer(json!({"role": "assistant", "tool_calls": [1]})),
        after_answer(json!({"role": "system", "content": "a"})),
        json!({"messages": "hello"}),
        json!({"messages": []}),
        json!({"instruction": "a"}),
        json!({"prompt": "a", "completion": "b", "label": false}),
        messages(&"x".repeat(70), "a"),
    ];
    let mut text: String = bad.iter().map(|record| format!("{record}\n")).collect();
    text += &format!("{}\n", messages("long", &"x".repeat(70)));
    text += &fs::read_to_string(dir.join("chats.jsonl")).unwrap();
    fs::write(dir.join("bad.jsonl"), text).unwrap();
    prepare(dir, "bad.jsonl", &["--seq-len=64", "--max-bad-records=9"]).refused(1);
    prepare(dir, "bad.jsonl", &["--seq-len=64", "--max-bad-records=10"]).shown();
    let found = blocks(&dir.join("out"));
    let found = chats_in(&found);
    assert!(found[0].ends_with("xxx]"), "{found:?}");
    assert_eq!(found[1..], chats_in(&blocks(&dir.join("chats"))));

    prepare(dir, "chats.jsonl", &["text.txt"]).refused(1);
    let bare = ["prepare", "chats.jsonl", "--out=bare", "--tokenizer=plain/tokenizer.json"];
    run_in(dir, &bare).refused(1);
    // Without a tokenizer, the chats get a new one with a template.
    run_in(dir, &bare[..3]).shown();
}

#[test]
fn the_mask_is_proven_trained_evaluated_and_audited() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_chats(dir);
    let ok = |args: &[&str]| run_in(dir, args).ok().stdout;
    let corpus = Corpus::open(&dir.join("chats")).unwrap();
    let answer = |i| corpus.tokenizer().encode(&turns(i)[1]).unwrap().len() + 1;
    let counted = format!("loss mask    {} tokens", (0..60).map(answer).sum::<usize>());
    assert!(ok(&["status", "chats"]).contains(&counted), "{counted}");
    let root = format!("--trust={}", corpus.manifest().root);
    ok(&["prove", "chats", "0", "proof", "--seq-len=64"]);
    ok(&["verify", "proof", &root]);
    assert!(ok(&["status", "proof"]).contains("\n(290) ("));

    let sets = ["data.dir=chats", "train.seq_len=64", "train.steps=2"];
    ok(&train_args(&["one"], &sets));
    ok(&train_args(&["two", "--ranks=2"], &[&sets[..], &["parallel.oversubscribe=true"]].concat()));
    assert_eq!(state_hash(&dir.join("one")), state_hash(&dir.join("two")));
    // A random model has about ln 292 = 5.68 on each target that counts.
    assert!((losses(&dir.join("one"))[0].1 - 5.68).abs() < 0.3);
    ok(&["audit", "one"]);
    let found: Value = serde_json::from_str(&ok(&["eval", "one", "--json"])).unwrap();
    let dataset = Dataset::from(corpus);
    // As many as the run has scored.
    let indices = 0..2;
    let heldout = indices.flat_map(|index| dataset.heldout_sequence(index, 64).unwrap());
    assert_eq!(found["tokens"], heldout.filter(|token| token & MASKED == 0).count());
    crate::privacy::prepare_private_chats(dir);
    let private = ["data.dir=secret", "train.seq_len=64", "train.steps=1", "privacy.noise=1"];
    ok(&train_args(&["private"], &private));
    run_in(dir, &train_args(&["cut"], &["data.dir=chats", "train.steps=1"])).warned();

    // Clearing the flag of the first token is a change like any other.
    let shard = dir.join("chats/shard-000000.tokens");
    let mut bytes = fs::read(&shard).unwrap();
    bytes[64 + 3] ^= 0x80;
    fs::write(&shard, bytes).unwrap();
    run_in(dir, &["verify", "chats"]).refused(1);
}

#[test]
fn splits_validation_sets_and_eval_keep_whole_chats_and_their_masks() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_chats(dir);
    let text = fs::read_to_string(dir.join("chats.jsonl")).unwrap();
    let lines: Vec<_> = text.lines().collect();
    // Each of the splits ends within a block.
    let splits = [("train", 0..51), ("validation", 51..52), ("test", 52..60)];
    fs::create_dir(dir.join("raw")).unwrap();
    for (name, range) in splits.clone() {
        fs::write(dir.join(format!("raw/{name}.jsonl")), lines[range].join("\n")).unwrap();
    }
    prepare(dir, "raw", &["--seq-len=64"]).ok();
    assert!(blocks(&dir.join("out")).iter().any(|it| it.trim_end_matches('_') == rendered(51)));
    let sets = ["data.dir=chats", "data.validation=['out']", "train.seq_len=64", "train.steps=1"];
    run_in(dir, &train_args(&["run"], &sets)).ok();
    let eval = |args: &[&str]| -> Value {
        let said = run_in(dir, &[&["eval", "run", "--json"], args].concat()).ok().stdout;
        serde_json::from_str(&said).unwrap()
    };
    let tokenizer = Corpus::open(&dir.join("out")).unwrap().tokenizer().clone();
    for (name, range) in splits.into_iter().skip(1) {
        let answers: Vec<_> = range.map(|i| turns(i)[1].clone()).collect();
        let tokens: usize = answers.iter().map(|it| tokenizer.encode(it).unwrap().len() + 1).sum();
        for found in ["out", "raw"].map(|data| eval(&[data, "--split", name])) {
            assert_eq!(found["tokens"], tokens, "{found}");
            assert_eq!(found["text_bytes"], answers.concat().len(), "{found}");
        }
    }
    // A chat that is longer than the run's sequences stays whole.
    write_records(&dir.join("long.jsonl"), 3, |_, answer| messages(&"x".repeat(70), answer));
    assert_eq!(eval(&["long.jsonl"])["sequences"], 3);
    assert!(eval(&["long.jsonl", "--seq-len=64"])["left_out"].to_string().contains("are cut"));
    // One chat has the same context in a block and on its own.
    let record = metrics(&dir.join("run")).into_iter().rfind(|it| it["source"].is_string());
    let record = record.unwrap();
    for found in ["out", "raw"].map(|data| eval(&[data, "--split=validation"])) {
        for key in ["loss", "bits_per_byte"] {
            let got = found[key].as_f64().unwrap();
            let want = record[key].as_f64().unwrap();
            assert!((got - want).abs() < 1e-6, "{found} {record}");
        }
    }
}

#[test]
fn chats_of_another_length_or_template_do_not_mix_silently() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_chats(dir);
    let mixture = "data.mixture=[{dir='chats',weight=1},{dir='out',weight=1}]";
    let train = |run, sets: &[&str]| {
        run_in(dir, &train_args(&[run], &[sets, &["train.seq_len=64", "train.steps=1"]].concat()))
    };
    write_records(&dir.join("more.jsonl"), 61, messages);
    prepare(dir, "more.jsonl", &["--seq-len=128"]).ok();
    train("a", &[mixture]).warned();
    train("b", &["data.dir=chats", "data.validation=['out']"]).refused(1);
    prepare(dir, "more.jsonl", &["--seq-len=64", "--chat-template=chatml"]).ok();
    train("c", &[mixture]).refused(1);
    train("d", &["data.dir=chats", "data.validation=['out']"]).refused(1);
    // As in a federation whose first dataset is plain text.
    let [plain, chats, out] =
        ["plain", "chats", "out"].map(|it| Corpus::open(&dir.join(it)).unwrap());
    assert!(Corpus::expect_one_template([&plain, &chats, &chats]).is_ok());
    assert!(Corpus::expect_one_template([&plain, &chats, &out]).is_err());
}

#[test]
fn a_model_pretrained_here_learns_to_answer_and_to_stop() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_chats(dir);
    let ok = |line: &str| run_in(dir, &line.split(' ').collect::<Vec<_>>()).ok().stdout;
    run_in(dir, &train_args(&["base"], &["data.dir=plain", "train.steps=2"])).ok();
    write_records(&dir.join("yes.jsonl"), 60, |question, _| messages(question, "it is"));
    ok("prepare yes.jsonl --out=yes --tokenizer=plain/tokenizer.json --chat-template=chatml \
        --seq-len=32");
    let said = ok("train --out chat --from=base --set=data.dir=yes --set=train.batch_sequences=1 \
        --set=train.steps=40 --set=optim.lr=0.02");
    let sample = said.split_once("writes:\n  │ > Hello!\n").expect(&said).1;
    assert!(sample.starts_with("  │ it is\n") && !sample.contains("<|"), "{said}");
    assert_eq!(ok("chat chat say --temperature=0"), "it is\n");
}

#[test]
fn a_special_token_without_an_embedding_is_explained() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_chats(dir);
    let ok = |line: &str| run_in(dir, &line.split(' ').collect::<Vec<_>>()).ok();
    prepare(dir, "text.txt", &[]).ok();
    run_in(dir, &train_args(&["run"], &["data.dir=out", "model.vocab=290", "train.steps=1"])).ok();
    fs::write(dir.join("odd.txt"), "say <|im_end|> now ".repeat(5)).unwrap();
    let prepare = "prepare odd.txt --tokenizer=model/tokenizer.json --seq-len=4 --field=text";
    ok(&format!("{prepare} --out=parsed"));
    for data in ["odd.txt", "parsed"] {
        run_in(dir, &["eval", "run", data]).refused(1);
    }
    ok(&format!("{prepare} --out=spelled --split-special-tokens"));
    ok("eval run spelled");
}

/// The worker dies in a probe, whose failures are otherwise ignored, or in one file's record.
#[test]
fn death_of_a_template_worker_cannot_be_skipped() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_chats(dir);
    fs::write(dir.join("other.jsonl"), r#"{"prompt": "crash", "completion": "a"}"#).unwrap();
    let path = dir.join("model/chat_template.jinja");
    let template = fs::read_to_string(&path).unwrap();
    let crash = "{% set n = namespace(v=1) %}\
                 {% for i in range(90000) %}{% set n.v = [n.v] %}{% endfor %}{{ n.v }}";
    for condition in ["enable_thinking", "messages[0].content == 'crash'"] {
        fs::write(&path, format!("{{% if {condition} %}}{crash}{{% endif %}}{template}")).unwrap();
        prepare(dir, "chats.jsonl", &["other.jsonl", "--max-bad-records=5"]).refused(1);
    }
}

#[test]
fn text_that_the_tokenizer_or_the_template_would_lose_is_refused() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_chats(dir);
    let path = dir.join("model/tokenizer.json");
    // The second is how the file spells the control character U+0004.
    let json = fs::read_to_string(&path).unwrap().replace(r#""~":"#, r#""~~":"#);
    fs::write(&path, json.replace("\"\u{104}\":", "\"\u{104}\u{104}\":")).unwrap();
    let prepare_with = |word: &str| {
        let text = String::from_iter((0..2000).map(|i| format!("say {i} now\n")));
        fs::write(dir.join("words.txt"), text + word).unwrap();
        prepare(dir, "words.txt", &["--seq-len=64"])
    };
    prepare_with("a\x04b").warned();
    prepare_with("a\x04~b").refused(1);

    let call = json!({"role": "assistant", "tool_calls": [{"name": "f", "arguments": {"x": 7}}]});
    let record = |q: &str, _: &str| json!({"messages": [{"role": "user", "content": q}, call]});
    write_records(&dir.join("calls.jsonl"), 60, record);
    for (input, end) in [("chats.jsonl", "."), ("calls.jsonl", "<|im_end|>")] {
        let calls = "{% for c in m.tool_calls %}{{ c.function.name }}{% endfor %}";
        let source =
            format!("{{% for m in messages %}}{{{{ m.content }}}}{calls}{end}{{% endfor %}}");
        fs::write(dir.join("model/chat_template.jinja"), source).unwrap();
        prepare(dir, input, &["--seq-len=64"]).refused(1);
    }
}

#[test]
fn side_files_cannot_link_to_secrets() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare_chats(dir);
    fs::write(dir.join("secret"), r#"{"access_token": "password"}"#).unwrap();
    let link = |name: &str| {
        _ = fs::remove_file(dir.join(name));
        std::os::unix::fs::symlink("../secret", dir.join(name)).unwrap();
    };
    for name in ["special_tokens_map.json", "added_tokens.json", "chat_template.jinja"] {
        link(&format!("model/{name}"));
        prepare(dir, "chats.jsonl", &[]).refused(1);
        fs::remove_file(dir.join("model").join(name)).unwrap();
    }
    // A federation would publish this file of a dataset.
    link("plain/tokenizer_config.json");
    run_in(dir, &["federation", "create", "--out", "g.toml", "--dir=node", "plain"]).refused(1);
}
