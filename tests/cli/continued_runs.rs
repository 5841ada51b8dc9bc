//! How a run is judged, alone and against its parent, and which run `--resume` means.

use std::fs;
use std::path::Path;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::metrics::RunDir;
use neuroshard_formats::checkpoint::list_steps;
use neuroshard_view::report::{Verdict, read_page, read_runs};
use serde_json::{Value, json};

use crate::chat_data::in_letters;
use crate::process::{Ran, metrics};
use crate::starts::run_in;
use crate::transcript::Transcript;

const TINY: &str = "--seq-len 16 --batch 8 --set model.width=48 --set model.layers=1 \
                    --set train.eval_every=50 --set device.threads=1";

/// A directory with `text.txt`, whose words are in an order that can only be learned by heart.
fn with_text() -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    let word = |index: u32| format!("w{} ", blake3::hash(&index.to_le_bytes()).as_bytes()[0] % 50);
    let text = in_letters(&String::from_iter((0..2000).map(word)));
    fs::write(temp.path().join("text.txt"), text).unwrap();
    temp
}

fn run(dir: &Path, line: &str) -> Ran {
    run_in(dir, &Vec::from_iter(line.split_whitespace()))
}

fn heldout_losses(run: &Path) -> Vec<f64> {
    let evals = metrics(run).into_iter().filter(|line| line["kind"] == "eval");
    evals.map(|line| line["loss"].as_f64().unwrap()).collect()
}

fn status_json(dir: &Path, name: &str) -> Value {
    serde_json::from_str(&run(dir, &format!("status {name} --json")).ok().stdout).unwrap()
}

/// Runs the command that `status` advises.
fn follow(dir: &Path, status: &Value) {
    run(dir, status["command"].as_str().unwrap().split_once(' ').unwrap().1).ok();
}

/// Checks that the ending of `train`, `status` and the page of `name` all have the `warning`.
#[track_caller]
fn assert_setback(dir: &Path, name: &str, trained: Ran, warning: &str) {
    let status = run(dir, &format!("status {name}")).ok().stdout;
    let page = fs::read_to_string(dir.join(name).join("index.html")).unwrap();
    for text in [trained.ok().stdout, status, page] {
        assert!(text.contains(warning), "{text}");
        assert!(!text.contains("keep training") && !text.contains("--resume"), "{text}");
    }
}

#[test]
fn a_run_that_overfits_says_so_and_advises_no_more_training() {
    let temp = with_text();
    let line = format!("train text.txt --out run --steps 800 --set train.stop_after=600 {TINY}");
    assert_setback(temp.path(), "run", run(temp.path(), &line), "by heart");
}

#[test]
fn a_run_that_beats_its_parent_is_learning_although_it_knows_its_text_better() {
    let verdict = |held_out: [f64; 4]| {
        let temp = tempfile::tempdir().unwrap();
        let mut lines = Vec::new();
        for step in 0..=150 {
            if step > 0 {
                lines.push(json!({"kind": "step", "step": step, "loss": 1.9, "lr": 0.0}));
            }
            if step % 50 == 0 {
                lines.push(json!({"kind": "eval", "step": step, "loss": held_out[step / 50]}));
            }
        }
        let lines = String::from_iter(lines.iter().map(|line| format!("{line}\n")));
        fs::write(temp.path().join("metrics.jsonl"), lines).unwrap();
        fs::write(temp.path().join("config.toml"), "train.steps = 150").unwrap();
        read_runs(&[temp.path().to_owned()]).unwrap()[0].judgment().verdict
    };
    assert_eq!(verdict([2.775, 2.717, 2.677, 2.657]), Verdict::Learning);
    assert_eq!(verdict([2.775, 2.776, 2.775, 2.775]), Verdict::Overfitting);
    assert!(verdict([2.775, 2.617, 2.677, 2.727]).is_bad());
}

#[test]
fn a_short_run_that_diverges_advises_no_more_training() {
    let temp = with_text();
    let line = format!("train text.txt --out run --steps 30 --lr 3 {TINY}");
    assert_setback(temp.path(), "run", run(temp.path(), &line), "with a lower --lr");

    // The advice helps.
    let status = status_json(temp.path(), "run");
    assert_eq!(status["verdict"], "diverged");
    follow(temp.path(), &status);
    assert_eq!(status_json(temp.path(), "run-2")["verdict"], "learning");
}

#[test]
fn a_failure_and_its_remedy_outlast_the_process() {
    let temp = with_text();
    let dir = temp.path();
    run(dir, &format!("train text.txt --out run --steps 30 --lr 1e30 {TINY}")).exited(1);
    let status = status_json(dir, "run");
    assert_eq!([&status["state"], &status["verdict"]], ["failed", "failed"]);
    run(dir, "status run --out page.html").ok();
    let pages = ["page.html", "run/index.html"].map(|it| fs::read_to_string(dir.join(it)).unwrap());
    for text in pages.into_iter().chain([run(dir, "status run").ok().stdout]) {
        assert!(text.contains("not finite") && text.contains("with a lower --lr"), "{text}");
        assert!(!text.contains(" s left") && !text.contains("--resume"), "{text}");
    }
    follow(dir, &status);
    assert_eq!(status_json(dir, "run-2")["verdict"], "learning");
}

#[test]
fn a_run_without_a_checkpoint_is_started_again_and_forgets_its_failure() {
    let temp = with_text();
    let dir = temp.path();
    run(dir, &format!("train text.txt --out run --steps 4 {TINY}")).ok();
    // As if it had lost its disk before the last step.
    fs::remove_dir_all(dir.join("run/checkpoints")).unwrap();
    let failure = Diagnostic::new("the disk is gone").with_remedy("mount it");
    RunDir::new(&dir.join("run")).write_failure(failure).unwrap();
    let status = status_json(dir, "run");
    assert!(status["advice"].as_str().unwrap().contains("mount it"), "{status}");
    follow(dir, &status);
    assert_eq!(status_json(dir, "run")["state"], "finished");
    assert!(!dir.join("run/failure.json").exists());
}

#[test]
fn a_continued_run_is_judged_against_its_parent() {
    let temp = with_text();
    let dir = temp.path();
    run(dir, &format!("train text.txt --out parent --steps 100 --lr 0.01 {TINY}")).ok();
    assert_eq!(status_json(dir, "parent")["verdict"], "learning");
    let child =
        run(dir, "train --from parent --out child --steps 500 --lr 0.01 --set train.eval_every=0");
    let inherited = *heldout_losses(&dir.join("parent")).last().unwrap();
    assert_eq!(heldout_losses(&dir.join("child"))[0], inherited);

    let (_, data) = child.stdout.split_once("\ndata ").unwrap();
    let sequences: u64 = data.split_whitespace().next().unwrap().parse().unwrap();
    let passes = format!("reads the training data {} times", (100 + 500) * 8 / sequences);
    assert!(child.stdout.contains(&passes), "{}", child.stdout);
    assert_setback(dir, "child", child, "for the model that this run started from");
    let status = status_json(dir, "child");
    let command = status["command"].as_str().unwrap();
    assert!(command.ends_with(" chat parent/checkpoints/00000100"), "{command}");
    assert!(status["results"][0]["parent_difference"].as_f64().unwrap() > 0.0, "{status}");
    run(dir, "status child --out page.html").ok();
    let page = fs::read_to_string(dir.join("page.html")).unwrap();
    assert!(!page.contains(dir.to_str().unwrap()), "{page}");
}

#[test]
fn a_continued_run_keeps_what_the_audit_of_all_its_steps_needs() {
    let temp = with_text();
    let dir = temp.path();
    run(dir, &format!("train text.txt --out parent --steps 2 {TINY}")).ok();
    run(dir, "export parent hf").ok();
    let more = "--steps 12 --set train.checkpoint_every=2 --set device.threads=1";
    for (name, parent) in [("stage", "parent"), ("tuned", "./hf")] {
        run(dir, &format!("train text.txt --from {parent} --out {name} {more}")).ok();
        assert!(list_steps(&dir.join(name).join("checkpoints")).unwrap().len() <= 5);
        run(dir, &format!("audit {name}")).ok();
    }
}

#[test]
fn a_continued_run_is_not_credited_with_the_tokens_of_its_parent() {
    let temp = tempfile::tempdir().unwrap();
    let step = |step: u64| {
        let numbers = format!("\"step\":{step},\"tokens\":{}", 777 * step);
        format!("{{\"kind\":\"step\",{numbers},\"step_ms\":1000,\"tokens_per_s\":777}}\n")
    };
    fs::write(temp.path().join("metrics.jsonl"), String::from_iter((101..=110).map(step))).unwrap();
    let page = read_page(&[temp.path().to_owned()], "title").unwrap().render();
    assert!(page.contains(">777</td>"), "{page}");
    assert!(page.contains("after the 77.7 k that were inherited"), "{page}");
}

#[test]
fn resume_finds_the_only_run_or_names_the_candidates() {
    let _transcript = Transcript::start();
    let temp = with_text();
    let dir = temp.path();
    let start = format!("train text.txt --steps 4 --set train.stop_after=2 {TINY}");
    run(dir, &start).ok();
    run(dir, "train --resume --set train.stop_after=0").ok();
    assert!(dir.join("runs/text/checkpoints/00000004").exists());
    run(dir, &format!("{start} --out other")).ok();
    run(dir, "train --resume").refused(2);
}
