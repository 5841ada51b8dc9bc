//! How a run is judged, alone and against its parent, and which run `--resume` means.

use std::fs;
use std::path::Path;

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
    assert_setback(temp.path(), "run", run(temp.path(), &line), "overfitting. Add more text");
}

#[test]
fn a_short_run_that_diverges_advises_no_more_training() {
    let temp = with_text();
    let line = format!("train text.txt --out run --steps 30 --lr 3 {TINY}");
    assert_setback(temp.path(), "run", run(temp.path(), &line), "with a lower --lr");
}

#[test]
fn a_continued_run_is_judged_against_its_parent() {
    let temp = with_text();
    let dir = temp.path();
    let parent =
        run(dir, &format!("train text.txt --out parent --steps 100 --lr 0.01 {TINY}")).ok();
    assert!(parent.stdout.contains("keep training"), "{}", parent.stdout);
    let child =
        run(dir, "train --from parent --out child --steps 500 --lr 0.01 --set train.eval_every=0");
    let inherited = *heldout_losses(&dir.join("parent")).last().unwrap();
    assert_eq!(heldout_losses(&dir.join("child"))[0], inherited);

    let (_, data) = child.stdout.split_once("\ndata ").unwrap();
    let sequences: u64 = data.split_whitespace().next().unwrap().parse().unwrap();
    let passes = format!("reads the training data {} times", (100 + 500) * 8 / sequences);
    assert!(child.stdout.contains(&passes), "{}", child.stdout);
    assert_setback(dir, "child", child, "for the model that this run started from");
}

#[test]
fn a_continued_run_is_not_credited_with_the_tokens_of_its_parent() {
    let temp = tempfile::tempdir().unwrap();
    let step = |step: u64| {
        let numbers = format!("\"step\":{step},\"tokens\":{}", 777 * step);
        format!("{{\"kind\":\"step\",{numbers},\"step_ms\":1000,\"tokens_per_s\":777}}\n")
    };
    fs::write(temp.path().join("metrics.jsonl"), String::from_iter((101..=110).map(step))).unwrap();
    let page = neuroshard::report::read_page(&[temp.path().to_owned()], "title").unwrap().render();
    assert!(page.contains(">777</td>"), "{page}");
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
