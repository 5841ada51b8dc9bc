//! No score that is called held-out is one on trained text, however that text was saved.

use std::fs;
use std::path::Path;

use neuroshard_base::rng::{Address, Purpose};
use serde_json::{Value, json};

use crate::process::{Ran, metrics};
use crate::starts::run_in;

pub const TINY: &str = "--steps 2 --batch 2 --seq-len 64 --set model.width=16 --set model.layers=1 \
    --set model.heads=1 --set model.kv_heads=1 --set model.ffn=16 --set device.threads=1";

pub fn run(dir: &Path, line: &str) -> Ran {
    run_in(dir, &Vec::from_iter(line.split_whitespace()))
}

pub fn json_of(dir: &Path, line: &str) -> Value {
    serde_json::from_str(&run(dir, &format!("{line} --json")).ok().stdout).unwrap()
}

/// Sentences of random words. Those of different seeds have no n-gram in common.
pub fn sentences(seed: u64, count: u64, words: u64) -> Vec<String> {
    let word = |step, index| {
        let number = Address { seed, purpose: Purpose::HeldOut, step, index }.below(125) as usize;
        let [first, vowel, last] = [number % 5, number / 5 % 5, number / 25];
        format!(
            "{}{}{}",
            &"bklmr"[first..=first],
            &"aeiou"[vowel..=vowel],
            ["n", "la", "so", "rim", "t"][last]
        )
    };
    (0..count).map(|step| Vec::from_iter((0..words).map(|it| word(step, it))).join(" ")).collect()
}

pub fn write_records(path: &Path, records: impl IntoIterator<Item = Value>) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, String::from_iter(records.into_iter().map(|it| format!("{it}\n")))).unwrap();
}

fn kinds(run: &Path, kind: &str) -> Vec<Value> {
    metrics(run).into_iter().filter(|line| line["kind"] == kind).collect()
}

/// A directory with `book.txt`, and the run `parent` on it.
fn with_parent() -> (tempfile::TempDir, Vec<String>) {
    let temp = tempfile::tempdir().unwrap();
    let book = sentences(1, 1500, 12);
    fs::write(temp.path().join("book.txt"), book.join(".\n")).unwrap();
    run(temp.path(), &format!("train book.txt --out runs/parent {TINY}")).ok();
    (temp, book)
}

#[test]
fn a_text_that_was_saved_in_another_way_is_labeled_and_decides_nothing() {
    let (temp, book) = with_parent();
    let dir = temp.path();
    assert_eq!(kinds(&dir.join("runs/parent"), "eval")[0].get("left_out_tokens"), None);
    fs::write(dir.join("loud.txt"), book.join("! ").to_uppercase()).unwrap();
    write_records(&dir.join("lines.jsonl"), book.iter().map(|text| json!({ "text": text })));
    for (text, name) in [("loud.txt", "loud"), ("lines.jsonl", "lines")] {
        run(dir, &format!("train {text} --from runs/parent --out runs/{name} --steps 2")).ok();
        assert_eq!(kinds(&dir.join("runs").join(name), "eval"), [] as [Value; 0]);
        let row = &json_of(dir, &format!("status runs/{name}"))["results"][0];
        assert_eq!(row["text"], format!("{name} (trained text)"));
        let page = run(dir, &format!("status runs/{name}")).stdout;
        assert!(page.contains("It has no held-out loss."), "{page}");
    }
    let table = json_of(dir, "eval runs/parent runs/loud book.txt --sequences 8");
    assert!(table["results"].as_array().unwrap().iter().all(|row| row["is_best"] == false));
}

#[test]
fn trained_passages_are_left_out_for_every_model_and_a_reviewer_gets_the_same_loss() {
    let (temp, book) = with_parent();
    let dir = temp.path();
    let new = sentences(2, 1500, 12);
    // A quarter of its paragraphs are the parent's.
    let of =
        |index: usize| if (index / 5).is_multiple_of(4) { &book[index][..] } else { &new[index] };
    fs::write(dir.join("mixed.txt"), Vec::from_iter((0..1500).map(of)).join(".\n")).unwrap();
    run(dir, "train mixed.txt --from runs/parent --out runs/child --steps 2").ok();
    let logged = kinds(&dir.join("runs/child"), "eval").pop().unwrap();
    let number = |record: &Value, key: &str| record[key].as_f64().unwrap();
    let share = number(&logged, "left_out_tokens") / number(&logged, "eval_tokens");
    assert!((0.15..0.6).contains(&share), "{logged}");
    assert_eq!(json_of(dir, "eval runs/child")["loss"], logged["loss"]);

    fs::write(dir.join("other.txt"), sentences(3, 900, 12).join(".\n")).unwrap();
    run(dir, &format!("train other.txt --out runs/other {TINY}")).ok();
    let alone = json_of(dir, "eval runs/other mixed.txt --sequences 40");
    let both = json_of(dir, "eval runs/other runs/parent mixed.txt --sequences 40");
    assert_eq!(alone["left_out_tokens"], 0);
    assert!((0.15..0.35).contains(&(number(&both["results"][0], "left_out_tokens") / 2560.0)));

    run(dir, "export runs/child model").ok();
    let audit = "audit ./model --data book.txt mixed.txt";
    let loss = format!("the held-out loss, {:.4}", number(&logged, "loss"));
    assert!(run(dir, audit).ok().stdout.contains(&loss));
    fs::remove_dir_all(dir.join("runs")).unwrap();
    assert_eq!(json_of(dir, "eval ./model mixed.txt --reproduce")["loss"], logged["loss"]);
    assert_eq!(json_of(dir, "eval ./model other.txt --sequences 1")["is_unchecked"], true);
    assert_eq!(json_of(dir, "eval ./model book.txt --sequences 1")["is_trained_text"], true);

    let path = dir.join("model/provenance.json");
    let honest: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let entry = honest["heldout"]["seen"][0].as_str().unwrap();
    let fewer = json!([entry.rsplit_once(' ').unwrap().0]);
    for (key, value, claim) in [("loss", json!(1.0), "loss"), ("seen", fewer, "passages")] {
        let mut forged = honest.clone();
        forged["heldout"][key] = value;
        fs::write(&path, forged.to_string()).unwrap();
        let said = run(dir, audit).exited(1).stdout;
        assert!(said.contains(&format!("DIFFERENT   the held-out {claim}")), "{said}");
    }
}

#[test]
fn a_mixture_has_no_loss_on_a_corpus_that_another_one_trains_on() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let records = sentences(1, 800, 30);
    write_records(&dir.join("web.jsonl"), records.iter().map(|text| json!({ "text": text })));
    let web = [sentences(2, 4000, 30), records].concat().join("\n");
    fs::write(dir.join("crawl.txt"), web).unwrap();
    run(dir, &format!("train web.jsonl=1 crawl.txt=1 --out run {TINY}")).ok();
    let sources = kinds(&dir.join("run"), "source_eval");
    assert_eq!([&sources[0]["source"], &sources[1]["source"]], ["web (trained text)", "crawl"]);
    assert_eq!(kinds(&dir.join("run"), "eval")[0]["loss"], sources[1]["loss"]);
}

#[test]
fn the_short_turns_of_a_log_are_trained_text_but_a_shared_prompt_is_not() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let turn = |question: &str, answer: &str| {
        [
            json!({ "role": "user", "content": question }),
            json!({ "role": "assistant", "content": answer }),
        ]
    };
    let mut log = Vec::new();
    for chat in sentences(1, 800, 3).chunks(8) {
        let turns = Vec::from_iter(chat.chunks(2).flat_map(|it| turn(&it[0][..3], &it[1])));
        log.extend((1..=4).map(|count| json!({ "messages": turns[..2 * count] })));
    }
    write_records(&dir.join("log.jsonl"), log);
    let rules = sentences(2, 1, 20).concat();
    let ask = |text: &String| json!({ "messages": turn(&format!("{text} {rules}"), "positive") });
    write_records(&dir.join("labels.jsonl"), sentences(3, 300, 5).iter().map(ask));
    for (name, is_held_out) in [("log", false), ("labels", true)] {
        run(dir, &format!("train {name}.jsonl --out {name} {}", TINY.replace("64", "128"))).ok();
        let evaluations = kinds(&dir.join(name), "eval");
        assert_eq!(!evaluations.is_empty(), is_held_out, "{name}");
        assert!(evaluations.iter().all(|it| it.get("left_out_tokens").is_none()));
    }
}

#[test]
fn texts_are_known_by_their_contents_and_seeds_are_one_row() {
    let (temp, _) = with_parent();
    let dir = temp.path();
    for (seed, folder) in [(2, "a"), (3, "b")] {
        fs::create_dir(dir.join(folder)).unwrap();
        fs::write(dir.join(folder).join("wiki.txt"), sentences(seed, 20 * seed, 12).join("\n"))
            .unwrap();
    }
    for (seed, [first, second]) in [(2, ["a", "b"]), (3, ["b", "a"])] {
        let texts = format!("--eval {first}/wiki.txt --eval {second}/wiki.txt");
        let flags = format!("--set run.seed={seed} --set train.checkpoint_every=1 {TINY}");
        run(dir, &format!("train book.txt {texts} --out sweep/{first} {flags}")).ok();
    }
    let rows = json_of(dir, "status sweep")["results"].clone();
    assert_eq!(Vec::from_iter(rows.as_array().unwrap().iter().map(|it| &it["seeds"])), [2, 2, 2]);
    let has_one_text = |row: &Value| row["runs"][0]["eval_tokens"] == row["runs"][1]["eval_tokens"];
    assert!(rows.as_array().unwrap().iter().all(has_one_text), "{rows}");
    assert_ne!(rows[1]["eval_tokens"], rows[2]["eval_tokens"]);

    let checkpoints = "sweep/a/checkpoints/00000001 sweep/a/checkpoints/00000002";
    let rows = json_of(dir, &format!("eval {checkpoints} a/wiki.txt"))["results"].clone();
    assert_eq!([&rows[0]["step"], &rows[1]["step"]], [1, 2]);
}

#[test]
fn the_bytes_of_a_score_are_the_records_own() {
    let (temp, _) = with_parent();
    let dir = temp.path();
    let answers = sentences(2, 100, 3);
    let chat = |it: &String| json!({ "question": format!("{it}?"), "answer": it });
    write_records(&dir.join("chats.jsonl"), answers.iter().map(chat));
    let template = "{% for m in messages %}<|im_start|>{{ m.role }}{{ '\\n' }}\
        {% if m.role == 'assistant' %}{{ '<think>\\n\\n</think>\\n\\n' }}{% endif %}{{ m.content }}\
        <|im_end|>{% endfor %}\
        {% if add_generation_prompt %}<|im_start|>assistant{{ '\\n' }}{% endif %}";
    fs::write(dir.join("thinks.jinja"), template).unwrap();
    let options = "--chat-template thinks.jinja --chat-columns question,answer --seq-len 64";
    run(dir, &format!("prepare chats.jsonl --tokenizer runs/parent {options} --out data")).ok();
    run(dir, &format!("train data --out run {TINY}")).ok();
    for text in ["data", "chats.jsonl"] {
        assert_eq!(json_of(dir, &format!("eval run {text}"))["text_bytes"], answers.concat().len());
    }
}

#[test]
fn the_notes_beside_a_corpus_that_cannot_be_read_are_no_corpus() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fs::create_dir(dir.join("shards")).unwrap();
    fs::write(dir.join("shards/urls.txt"), sentences(1, 9, 9).join("\n")).unwrap();
    fs::write(dir.join("shards/cover.png"), [0, 1, 2].repeat(9000)).unwrap();
    run(dir, "prepare shards --out with-picture").ok();
    fs::write(dir.join("shards/00000.ds"), [0, 1, 2].repeat(9000)).unwrap();
    assert!(run(dir, "prepare shards --out data").exited(1).stderr.contains("most of the folder"));
}

#[test]
fn a_log_that_repeats_short_lines_has_no_held_out_loss() {
    let temp = tempfile::tempdir().unwrap();
    let lines = sentences(1, 300, 5);
    let drawn = |index| Address { seed: 2, purpose: Purpose::HeldOut, step: 0, index }.below(300);
    let log = Vec::from_iter((0..6000).map(|index| &*lines[drawn(index) as usize]));
    fs::write(temp.path().join("log.txt"), log.join("\n")).unwrap();
    run(temp.path(), &format!("train log.txt --out log {TINY}")).ok();
    assert_eq!(kinds(&temp.path().join("log"), "eval"), [] as [Value; 0]);
}

#[test]
fn short_items_that_were_trained_as_chats_make_a_task_trained_text() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let answers = sentences(2, 40, 2);
    let items = |seed| sentences(seed, 40, 6).into_iter().zip(&answers);
    let chats =
        items(1).map(|(question, answer)| json!({ "question": question, "answer": answer }));
    write_records(&dir.join("chats.jsonl"), chats);
    run(dir, &format!("train chats.jsonl --out tuned {TINY}")).ok();
    for (seed, form) in [(1, "arc"), (1, "commonsenseqa"), (3, "arc")] {
        let records = items(seed).map(|(question, answer)| {
            let choices = json!({ "text": ["no", answer], "label": ["A", "B"] });
            json!({ "question": question, "choices": choices, "answerKey": "B" })
        });
        write_records(&dir.join("task.jsonl"), records);
        let said = run(dir, &format!("eval tuned task.jsonl --task {form}")).ok().stdout;
        assert_eq!(said.contains("trained text"), seed == 1, "{said}");
    }
}

#[test]
fn an_adapter_and_a_rounded_export_reproduce_their_own_loss() {
    let (temp, _) = with_parent();
    let dir = temp.path();
    fs::write(dir.join("new.txt"), sentences(2, 1500, 12).join(".\n")).unwrap();
    run(dir, "export runs/parent base --dtype bf16").ok();
    run(dir, "eval ./base book.txt --reproduce").ok();
    run(dir, "train new.txt --from ./base --lora 2 --steps 2 --out runs/tuned").ok();
    run(dir, "export runs/tuned adapter --format adapter").ok();
    run(dir, "eval ./adapter new.txt --reproduce").ok();
    run(dir, "eval ./adapter book.txt --reproduce").exited(1);
}

#[test]
fn an_instruction_that_all_items_share_does_not_make_a_task_trained_text() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let instruction = &sentences(9, 1, 30)[0];
    let asked = |seed| sentences(seed, 60, 9).into_iter().map(|it| format!("{instruction}:\n{it}"));
    write_records(&dir.join("train.jsonl"), asked(1).map(|text| json!({ "text": text })));
    run(dir, &format!("train train.jsonl --out tuned {TINY}")).ok();
    for seed in [1, 2] {
        let item = |context| json!({ "context": context, "choices": ["no", "yes"], "label": 1 });
        write_records(&dir.join("task.jsonl"), asked(seed).map(item));
        let said = run(dir, "eval tuned task.jsonl").ok().stdout;
        assert_eq!(said.contains("trained text"), seed == 1, "{said}");
    }
}
