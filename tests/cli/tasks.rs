//! The forms of multiple-choice tasks. tests/clients/choices_check.py compares their scores with
//! those of lm-evaluation-harness.

use std::fs;

use serde_json::{Value, json};

use crate::process::metrics;
use crate::trained_text::{TINY, json_of, run, sentences, write_records};

fn with_model() -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("book.txt"), sentences(1, 600, 12).join(".\n")).unwrap();
    run(temp.path(), &format!("train book.txt --out model {TINY}")).ok();
    temp
}

fn record(form: &str, text: &str, label: usize) -> Value {
    let choices = ["ban", "kela", "miso"];
    let keyed = json!({ "text": choices, "label": ["A", "B", "C"] });
    let key = ["A", "B", "C"][label];
    match form {
        "MMLU" => json!({ "Question": text, "A": "ban", "B": "kela", "C": "miso", "Answer": key }),
        "WinoGrande" => {
            let sentence = format!("{text} _ lit.");
            let answer = 1 + label % 2;
            json!({ "sentence": sentence, "option1": "ban", "option2": "kela", "answer": answer })
        }
        "OpenBookQA" => json!({ "question_stem": text, "choices": keyed, "answerKey": key }),
        "CommonsenseQA" => {
            json!({ "question": text, "question_concept": "a", "choices": keyed, "answerKey": key })
        }
        "LAMBADA" => json!({ "text": format!("{text} {}", ["ban", "."][label % 2]) }),
        _ => json!({ "query": text, "choices": choices, "gold": label }),
    }
}

fn items(form: &str, seed: u64, words: u64) -> Vec<Value> {
    let texts = sentences(seed, 9, words);
    texts.iter().enumerate().map(|(index, text)| record(form, text, index % 3)).collect()
}

#[test]
fn a_run_scores_each_form_as_eval_does_and_both_name_it() {
    let temp = with_model();
    let dir = temp.path();
    let forms = ["MMLU", "WinoGrande", "OpenBookQA", "CommonsenseQA", "LAMBADA", "choices"];
    for form in forms {
        write_records(&dir.join(form).join("test.jsonl"), items(form, 2, 3));
    }
    let texts = forms.map(|form| format!("--eval {form}")).join(" ");
    let trained =
        run(dir, &format!("train book.txt {texts} --set data.shots=2 --out run {TINY}")).ok();
    let logged = metrics(&dir.join("run")).into_iter().filter(|line| line["kind"] == "task_eval");
    let scored = json_of(dir, &format!("eval run {} --shots 2", forms.join(" ")));
    let logged = Vec::from_iter(logged);
    assert_eq!(logged.len(), forms.len());
    for ((form, logged), scored) in
        forms.iter().zip(logged).zip(scored["evaluations"].as_array().unwrap())
    {
        assert_eq!([&logged["acc"], &logged["acc_norm"]], [&scored["acc"], &scored["acc_norm"]]);
        let words = format!("{form}, with 2 examples from the scored items");
        assert!(scored["scored"][0].as_str().unwrap().ends_with(&words), "{scored}");
        assert!(trained.stdout.contains(&format!("{form}: acc ")), "{}", trained.stdout);
    }
}

#[test]
fn what_would_be_the_score_of_another_task_is_refused() {
    let temp = with_model();
    let dir = temp.path();
    let refusal = |line: &str, words: &str| {
        let said = run(dir, line).exited(1).stderr;
        assert!(said.contains(words), "{said}");
    };
    for (seed, file) in [(2, "two/easy/test.jsonl"), (3, "two/hard/test.jsonl")] {
        write_records(&dir.join(file), items("choices", seed, 3));
    }
    refusal("eval model two", "two/easy/test.jsonl, two/hard/test.jsonl");
    refusal("eval model two/easy --shots 9", "only 8 examples");
    let copa =
        json!({ "premise": "a", "choice1": "b", "choice2": "c", "question": "why", "label": 0 });
    write_records(&dir.join("copa.jsonl"), [copa.clone(), copa]);
    refusal("eval model copa.jsonl", "context, choices and label");
    let lettered = json!({ "question": "why", "option_a": "b", "option_b": "c", "answer": "A" });
    write_records(&dir.join("lettered.jsonl"), [lettered.clone(), lettered]);
    refusal("eval model lettered.jsonl", "context, choices and label");
    let listed = json!({ "text": "why", "choices": ["b", "c"], "label": 0 });
    write_records(&dir.join("listed.jsonl"), [listed.clone(), listed]);
    assert!(run(dir, "eval model listed.jsonl").ok().stdout.contains("as plain choices"));

    write_records(&dir.join("long.jsonl"), items("choices", 2, 40));
    let short = "train book.txt --from model --eval long.jsonl --seq-len 16 --steps 1 --out short";
    refusal(short, "would cut what `eval` scores in full");
}

#[test]
fn a_task_whose_items_the_model_has_read_is_not_ranked() {
    let temp = with_model();
    let dir = temp.path();
    let read = sentences(1, 20, 12);
    write_records(
        &dir.join("read.jsonl"),
        read.chunks(2).map(|it| record("choices", &it.join(" "), 0)),
    );
    write_records(&dir.join("new.jsonl"), items("choices", 2, 24));
    let found = json_of(dir, "eval model read.jsonl new.jsonl")["results"].clone();
    assert_eq!([&found[0]["text"], &found[1]["text"]], ["read.jsonl (trained text)", "new.jsonl"]);
}
