//! The flags of `neuroshard train`: budgets, sizes, resuming, and the receipts of every run.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use neuroshard::job::RunConfig;

use crate::process::{PROGRAM, Ran, state_hash};
use crate::starts::run_in;
use crate::transcript::Transcript;

/// A tiny model, and 64 tokens in a step.
const TINY: &str = "--seq-len 16 --batch 4 --set=model.width=24 --set=model.layers=1 \
                    --set=model.heads=3 --set=model.kv_heads=1 --set=model.ffn=32 \
                    --set=model.vocab=264 --set=train.eval_sequences=2 --set=device.threads=1";

fn run(dir: &Path, line: &str) -> Ran {
    run_in(dir, &Vec::from_iter(line.split_whitespace()))
}

fn settings(dir: &Path, name: &str) -> RunConfig {
    let text = fs::read_to_string(dir.join(name).join("config.toml")).unwrap();
    RunConfig::from_text(name, &text, &[]).unwrap()
}

#[test]
fn budgets_count_from_the_first_step_of_their_own_run() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run(dir, &format!("train --out base --tokens 0.3k --lr 0.01 {TINY}")).ok();
    let base = settings(dir, "base");
    assert_eq!((base.train.steps, base.optim.lr), (5, 0.01));
    for (name, budget, last) in [("a", "--steps 3", 8), ("b", "--tokens 130", 8), ("c", "", 10)] {
        // As a job script does, the same command starts the run and then resumes it.
        let command = format!("train --from base --out {name} {budget} --resume-or-start");
        run(dir, &format!("{command} --set train.stop_after=6")).ok();
        run(dir, &format!("{command} --set train.stop_after=0")).ok();
        assert_eq!(settings(dir, name).train.steps, last);
        assert!(dir.join(format!("{name}/checkpoints/{last:08}")).exists());
    }
    assert_eq!(state_hash(&dir.join("a")), state_hash(&dir.join("b")));
    run(dir, "train --resume a --steps 7").refused(1);
}

#[test]
fn a_run_is_never_overwritten() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let command = format!("train --out r --steps 4 {TINY}");
    run(dir, &format!("{command} --set train.stop_after=2")).ok();
    run(dir, &command).refused(1);
    run(dir, "train r").refused(2);
    run(dir, "train runs/x").refused(2);
    run(dir, &format!("{command} --set train.stop_after=0 --resume")).ok();
    run(dir, &command).refused(1);
    fs::remove_dir_all(dir.join("r/checkpoints")).unwrap();
    let metrics = fs::read(dir.join("r/metrics.jsonl")).unwrap();
    run(dir, "train --resume r").refused(1);
    assert_eq!(fs::read(dir.join("r/metrics.jsonl")).unwrap(), metrics);
}

#[test]
fn errors_name_the_flag() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    for (flags, code) in [
        ("--lr 0.1 --set optim.lr=0.1", 2),
        ("--steps 1 --set train.tokens=5", 2),
        ("--size 30m --set model.layers=2", 2),
        ("--steps 1 --tokens 5", 2),
        ("--size huge", 2),
        ("--resume a --out b", 2),
        ("--tokens 5000T", 1),
        ("--steps 5T", 1),
        ("--lora 4", 1),
        ("bok.txt", 2),
        ("--from a", 1),
    ] {
        run(temp.path(), &format!("train {flags}")).refused(code);
    }
    assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
}

#[test]
fn runs_can_be_audited_unless_they_cannot_have_receipts() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fs::write(dir.join("run.toml"), "train.checkpoint_every = 2").unwrap();
    let command = format!("train --out r --config run.toml --steps 13 --resume-or-start {TINY}");
    run(dir, &format!("{command} --set train.stop_after=3")).shown();
    // A config file resets other intervals on a resume. Most checkpoints are gone by the end.
    assert!(run(dir, &command).ok().stderr.contains("remaining steps will take"));
    run(dir, "audit r").ok();
    run(dir, "audit r --at 13").ok();
    run(dir, "train --from r --out child --steps 3").ok();
    run(dir, "audit child").ok();
    run(dir, "train --from r --out f32 --steps 1 --set numerics.profile=f32").ok();
    run(dir, "audit f32").ok();
}

#[test]
fn ctrl_c_ends_a_download_at_once() {
    let temp = tempfile::tempdir().unwrap();
    // A hub that never answers.
    let hub = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = Command::new(PROGRAM);
    command.args(["train", "--from", "owner/model", "--out", "r"]).current_dir(temp.path());
    command.env_clear().env("HF_HOME", temp.path().join("hub")).stderr(Stdio::piped());
    command.env("HF_ENDPOINT", format!("http://{}", hub.local_addr().unwrap()));
    let training = command.spawn().unwrap();
    let _request = hub.accept().unwrap();
    Command::new("kill").args(["-INT", &training.id().to_string()]).status().unwrap();
    let output = training.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(85) && said.contains("before training began"), "{said}");
    assert!(!temp.path().join("r").exists());
}
