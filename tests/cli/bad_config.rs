//! Invalid configurations: the program reports all errors at once, each with its key and its place.

use std::fs;

use crate::process::{neuroshard, small_run, train};
use crate::transcript::Transcript;

#[test]
fn all_errors_are_reported_at_once() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("run.toml");
    let text = "[model]\nheads = 5\nkv_heads = 3\nwdith = 192\n[train]\nsteps = 0\n\
                [optim]\nlr = -1.0\n[device]\nlevel = \"sse\"\n[flavour]\nx = 1\n";
    fs::write(&file, text).unwrap();
    neuroshard(&["train", "--config", file.to_str().unwrap(), "--set", "train.seqlen=4"])
        .refused(1);
}

#[test]
fn each_invalid_value_is_reported() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    for set in [
        "model.preset=nan0",
        "model.head_dim=7",
        "model.width=0",
        "model.layers=18446744073709551615",
        "model.vocab=99999999999999",
        "train.steps=many",
        "parallel.shards=3",
        "parallel.shards=32",
        "parallel.stages=7",
        "parallel.zero=4",
        "train.seq_len=99999999999999",
        "numerics.profile=f64",
        "device.level=sse9",
        "device.threads=999999",
        "optim.betas=[0.9,1.5]",
        "optim.muon_momentum=1",
        "optim.kind=sgd",
        "optim.embedding_scale=-1",
        "optim.newton_schulz_steps=4",
        "optim.query_key_lr_factor=nan",
        "optim.embedding_lr_factor=0",
        "optim.schedule=steps",
        "data.dir=/nonexistent/books",
        "nonsense",
        "a.b.c=1",
    ] {
        let started = std::time::Instant::now();
        let sets = Vec::from_iter(set.split(' '));
        train(&temp.path().join("run"), &sets).refused(1);
        assert!(started.elapsed().as_secs() < 20, "{set}");
        assert!(!temp.path().join("run/checkpoints").exists(), "{set}");
    }
}

#[test]
fn toml_syntax_errors_show_their_line() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("run.toml");
    for text in ["[train]\nsteps = = 4\n", "[train\n", "\u{1}\u{2}"] {
        fs::write(&file, text).unwrap();
        neuroshard(&["train", "--config", file.to_str().unwrap()]).refused(1);
    }
    fs::write(&file, [0xff, 0xfe, 0x00]).unwrap();
    neuroshard(&["train", "--config", file.to_str().unwrap()]).refused(1);
    let missing = temp.path().join("missing.toml");
    neuroshard(&["train", "--config", missing.to_str().unwrap()]).refused(1);
}

#[test]
fn usage_errors_exit_with_2() {
    for args in [&["trian"][..], &["train", "--stes", "4"], &["eval", "--logits"], &["eval"], &[]] {
        neuroshard(args).exited(2);
    }
}

#[test]
fn a_guessed_command_names_the_real_one() {
    let _transcript = Transcript::start();
    neuroshard(&["finetune", "a", "b"]).refused(2);
    neuroshard(&["convert", "--help"]).refused(2);
}

#[test]
fn a_non_finite_loss_reports_the_step_and_a_remedy() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    let sets = ["optim.lr=1e30", "optim.warmup_steps=0", "train.checkpoint_every=1"];
    train(&dir, &sets).failed(1);
    neuroshard(&["verify", dir.to_str().unwrap()]).ok();
    // The directory is in use. Without --resume, nothing is overwritten.
    let args = small_run(&dir, &[]);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    neuroshard(&args).refused(1);
}

/// An untrusted run may ship a library and name it as its device.
#[test]
fn an_untrusted_run_cannot_execute_code() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    train(&dir, &["train.steps=1"]).ok();
    let config = dir.join("config.toml");
    let text = fs::read_to_string(&config).unwrap();
    let library = dir.join("a.so");
    let at = text.find("[device]\n").unwrap() + "[device]\n".len();
    fs::write(&library, "no library").unwrap();
    let (before, after) = text.split_at(at);
    let after = after.split_once("kind = \"").unwrap().1.split_once('\n').unwrap().1;
    let device = format!("kind = \"emulator\"\nemulator = {library:?}\n");
    fs::write(&config, [before, &device, after].concat()).unwrap();
    let run = dir.to_str().unwrap();
    neuroshard(&["train", "--resume", run]).refused(1);
}
