//! Standard errors, comparisons of several models, and multiple-choice tasks.

use std::fs;
use std::path::Path;

use neuroshard::job::Model;
use neuroshard_base::metrics::{RunDir, read_scores};
use serde_json::{Value, json};

use crate::hub::FakeHub;
use crate::process::{Ran, metrics, state_hash};
use crate::starts::{prepare, run_in, train_args};
use crate::transcript::Transcript;

const WORDS: [&str; 5] = ["red", "green", "blue", "apple", "pear"];

/// A directory with the dataset `data` and its `text.txt`, a short `other.txt`, and `piqa.jsonl`.
fn workspace() -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    prepare(temp.path(), "data", &WORDS);
    let other = String::from_iter((0..200).map(|i| format!("{} ", WORDS[i * i / 3 % 5])));
    fs::write(temp.path().join("other.txt"), other).unwrap();
    let lines = items().into_iter().map(|(goal, [sol1, sol2], label)| {
        format!("{}\n", json!({ "goal": goal, "sol1": sol1, "sol2": sol2, "label": label }))
    });
    fs::write(temp.path().join("piqa.jsonl"), String::from_iter(lines)).unwrap();
    temp
}

/// More than one batch, with choices of one token and of several, and contexts that must be cut.
fn items() -> Vec<(String, [String; 2], usize)> {
    let words = |first: usize, count: usize| {
        Vec::from_iter((0..count).map(|i| WORDS[(first + i * i) % 5])).join(" ")
    };
    (0..70).map(|i| (words(i, 1 + i % 4 * 20), [words(i + 1, 1), words(i / 2, 3)], i % 2)).collect()
}

fn train(dir: &Path, args: &[&str], sets: &[&str]) -> Ran {
    let sets = [&["data.dir=data", "train.seq_len=48", "train.eval_sequences=4"], sets].concat();
    run_in(dir, &train_args(args, &sets))
}

fn eval(dir: &Path, line: &str) -> Ran {
    run_in(
        dir,
        &Vec::from_iter(["eval", "--set=device.threads=1"].into_iter().chain(line.split(' '))),
    )
}

fn eval_json(dir: &Path, line: &str) -> Value {
    serde_json::from_str(&eval(dir, &format!("{line} --json")).ok().stdout).unwrap()
}

#[test]
fn models_of_any_format_are_scored_at_one_length_and_compared_in_pairs() {
    let temp = workspace();
    let dir = temp.path();
    train(dir, &["long"], &["train.seq_len=300", "train.steps=1"]).ok();
    train(dir, &["short"], &[]).ok();
    run_in(dir, &["export", "long", "hf"]).ok();
    let alike = eval_json(dir, "long hf other.txt");
    assert_eq!(alike["seq_len"], 300);
    assert_eq!(alike["results"][0]["loss"], alike["results"][1]["loss"]);
    assert_eq!(eval_json(dir, "hf other.txt")["seq_len"], 300);

    let all = eval_json(dir, "hf other.txt short piqa.jsonl");
    assert_eq!(all["seq_len"], 48);
    let rows = all["results"].as_array().unwrap();
    let names = rows.iter().map(|row| format!("{} {}", row["model"], row["text"]).replace('"', ""));
    let expected = ["hf other.txt", "short other.txt", "hf piqa.jsonl", "short piqa.jsonl"];
    assert_eq!(Vec::from_iter(names), expected);
    assert_eq!(rows[0]["loss"], eval_json(dir, "long other.txt --seq-len 48")["loss"]);
    for pair in rows.chunks(2) {
        assert!(pair.iter().any(|row| row["is_paired"] == true), "{pair:?}");
    }
    assert!(rows[0]["loss_se"].as_f64().unwrap() > 0.0 && rows[2]["acc_se"].is_f64());
    assert_eq!(eval(dir, "hf short other.txt --csv").ok().stdout.lines().count(), 3);
    // The text repeats itself, so both models have read what it holds out.
    let table = eval(dir, "hf short").ok().stdout;
    assert!(table.contains("at most 48 tokens") && table.contains("(trained text)"), "{table}");

    // A fine-tuning begins with the score of its model, on the sequences of its later scores.
    train(dir, &["tuned", "--from", "hf"], &["train.steps=2"]).ok();
    let scores = read_scores(&RunDir::new(&dir.join("tuned")));
    assert_eq!(Vec::from_iter(scores.iter().map(|score| score.step)), [0, 2]);
    assert!(scores[1].compare(&scores[0]).unwrap().is_paired);
    assert_eq!(json!(scores[1].loss.unwrap().standard_error), eval_json(dir, "tuned")["loss_se"]);
}

#[test]
fn a_choice_is_scored_as_if_it_were_alone_with_its_context() {
    let temp = workspace();
    let dir = temp.path();
    train(dir, &["r"], &["numerics.profile=f32"]).ok();
    let found = eval_json(dir, "r piqa.jsonl");
    assert!(found["left_out"][0].as_str().unwrap().starts_with("the start of"), "{found}");
    let mut model = Model::open(dir.join("r")).unwrap();
    let mut right = [0.0; 2];
    for (index, (goal, choices, label)) in items().into_iter().enumerate() {
        let context = format!("Question: {goal}\nAnswer:");
        let sums = choices.clone().map(|choice| {
            let whole = model.encode(&format!("{context} {choice}")).unwrap();
            let own = whole.len() - model.encode(&context).unwrap().len();
            let window = &whole[whole.len().saturating_sub(49)..];
            let logits = model.logits(&window[..window.len() - 1]).unwrap();
            let rows = logits.chunks(model.dims().vocab).zip(&window[1..]).rev().take(own);
            let logprob = |(row, &target): (&[f32], &u32)| {
                let sum: f64 = row.iter().map(|&logit| f64::from(logit).exp()).sum();
                f64::from(row[target as usize]) - sum.ln()
            };
            rows.map(logprob).sum::<f64>()
        });
        for (choice, want) in sums.iter().enumerate() {
            let got = found["items"][index]["log_likelihoods"][choice].as_f64().unwrap();
            assert!((got - want).abs() < 1e-9, "item {index}: {got} {want}");
        }
        let normalized = [0, 1].map(|it| sums[it] / choices[it].len() as f64);
        for (right, [first, second]) in right.iter_mut().zip([sums, normalized]) {
            *right += f64::from(u8::from(usize::from(second > first) == label));
        }
    }
    assert_eq!(json!([found["acc"], found["acc_norm"]]), json!(right.map(|it| it / 70.0)));
}

#[test]
fn a_run_scores_a_task_on_any_ranks_without_changing_a_bit() {
    let temp = workspace();
    let dir = temp.path();
    let sets = ["model.layers=2", "train.steps=2", "parallel.oversubscribe=true"];
    train(dir, &["plain"], &sets).ok();
    train(dir, &["one", "--eval", "piqa.jsonl"], &sets).ok();
    let staged = [&sets[..], &["parallel.stages=2"]].concat();
    train(dir, &["four", "--eval", "piqa.jsonl", "--ranks=4"], &staged).ok();
    let read = |run: &str| {
        let samples = fs::read(dir.join(run).join("scores.jsonl")).unwrap();
        let task = metrics(&dir.join(run)).into_iter().find(|it| it["kind"] == "task_eval");
        (state_hash(&dir.join(run)), samples, task)
    };
    let one = read("one");
    assert_eq!(one, read("four"));
    assert_eq!(one.0, read("plain").0);
    let logged = one.2.unwrap();
    let found = eval_json(dir, "one piqa.jsonl");
    assert_eq!((&logged["source"], &logged["items"]), (&json!("piqa"), &json!(70)));
    for key in ["acc", "acc_se", "acc_norm", "acc_norm_se"] {
        assert_eq!(logged[key], found[key], "{key}");
    }
    let refused = train(dir, &["tiny", "--eval", "piqa.jsonl"], &["train.seq_len=2"]);
    assert!(
        refused.stderr.contains("its longest choice") && !dir.join("tiny/checkpoints").exists()
    );
}

#[test]
fn a_task_is_read_as_people_save_it_and_a_bad_item_is_named() {
    let _transcript = Transcript::start();
    let temp = workspace();
    let dir = temp.path();
    train(dir, &["r"], &["train.steps=1"]).ok();
    let write = |name: &str, text: &str| fs::write(dir.join(name), text).unwrap();
    let arc = json!({"question": "red?", "answerKey": "B",
        "choices": {"text": ["blue", "it's, red"], "label": ["A", "B"]}});
    let authors = json!({"answerKey": 2, "question": {"stem": "red?",
        "choices": [{"text": "blue", "label": "1"}, {"text": "it's, red", "label": "2"}]}});
    write("arc.jsonl", &format!("{arc}\n{arc}"));
    write("authors.json", &format!("\u{feff}{:#}", json!([authors, authors])));
    let row = "red?;\"{'text': array(['blue', \"\"it's, red\"\"]), 'label': ['A' 'B']}\";B\r\n";
    write("arc.csv", &format!("My task\r\nQuestion;Choices;AnswerKey\r\n{row};;\r\n{row}"));
    fs::create_dir(dir.join("set")).unwrap();
    write("set/README.md", "About");
    write("set/train.jsonl", &arc.to_string());
    write("set/dev.jsonl", &format!("{arc}\n{arc}"));
    let all = eval_json(dir, "r arc.jsonl authors.json arc.csv set")["evaluations"].take();
    for index in 1..4 {
        assert_eq!(all[index]["items"], all[0]["items"], "{index}");
    }
    eval(dir, "r set").shown();

    let piqa = |rest: &str| format!("{{\"goal\": \"a\", \"sol1\": \"b\"{rest}}}\n");
    let good = piqa(r#", "sol2": "c", "label": 1.0"#);
    for bad in [r#", "sol2": "c", "label": -1"#, r#", "sol2": "c", "label": 2"#, "", ","] {
        write("bad.jsonl", &(good.clone() + &piqa(bad)));
        eval(dir, "r bad.jsonl").refused(1);
    }
    write("bad.csv", "ctx,endings\na,\"['b', 'c']\"\n");
    eval(dir, "r bad.csv").refused(1);
    eval(dir, "r other.txt missing.txt").refused(1);
}

#[test]
fn a_name_on_the_hub_is_a_task_or_else_a_model() {
    let hub = FakeHub::start();
    let dir = hub.temp.path();
    let quiz = dir.join("hub/datasets/lab/quiz");
    fs::create_dir_all(&quiz).unwrap();
    for (split, label, count) in [("validation", 1, 3), ("test", -1, 1), ("train", 0, 5)] {
        let item = json!({ "goal": "a", "sol1": "b", "sol2": "c", "label": label });
        fs::write(quiz.join(format!("{split}.jsonl")), format!("{item}\n").repeat(count)).unwrap();
    }
    let job = "--from lab/tiny --lora 2 --batch 2 --steps 2 --eval lab/quiz --out tuned";
    hub.run(&format!("train chats {job} --set train.stop_after=1")).ok();
    hub.run(&format!("train chats {job} --resume --set train.stop_after=0")).ok();
    let tasks = metrics(&dir.join("tuned")).into_iter().filter(|it| it["kind"] == "task_eval");
    let mut tasks = Vec::from_iter(tasks.map(|it| json!([it["step"], it["source"], it["items"]])));
    // A run without held-out text repeats its last evaluation when it resumes.
    tasks.dedup();
    assert_eq!(tasks, [0, 1, 2].map(|step| json!([step, "quiz", 3])));
    let said = hub.run("eval tuned lab/tiny lab/quiz --json").ok().stdout;
    let rows = serde_json::from_str::<Value>(&said).unwrap()["results"].take();
    assert_eq!(json!([rows[1]["model"], rows[1]["samples"]]), json!(["lab/tiny", 3]));
    assert!(hub.run("eval tuned lab/quiz::test").stderr.contains("no right answer"));
}
