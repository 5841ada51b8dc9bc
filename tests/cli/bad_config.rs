//! Invalid configurations: the program reports all errors at once, each with its key and its place.

use std::fs;

use crate::process::{neuroshard, small_run, train};

#[test]
fn all_errors_are_reported_at_once() {
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("run.toml");
    let text = "[model]\nheads = 5\nkv_heads = 3\nwdith = 192\n[train]\nsteps = 0\n\
                [optim]\nlr = -1.0\n[device]\nlevel = \"sse\"\n[flavour]\nx = 1\n";
    fs::write(&file, text).unwrap();
    let ran = neuroshard(&["train", "--config", file.to_str().unwrap(), "--set", "train.seqlen=4"]);
    let words = [
        "run.toml",
        "model.wdith",
        "model.width?",
        "train.seqlen",
        "train.seq_len?",
        "model.kv_heads: 3 does not divide the 5 query heads",
        "train.steps",
        "optim.lr",
        "flavour",
    ];
    ran.refused(1, &words);
}

#[test]
fn each_invalid_value_is_reported() {
    let temp = tempfile::tempdir().unwrap();
    for (set, words) in [
        ("model.preset=nan0", &["model.preset", "nano"][..]),
        ("model.head_dim=7", &["model.head_dim", "odd"]),
        ("model.width=0", &["model.width"]),
        ("model.layers=18446744073709551615", &["model.layers"]),
        ("model.vocab=99999999999999", &["model.vocab"]),
        ("train.steps=many", &["train.steps"]),
        ("parallel.shards=3", &["parallel.shards", "do not divide", "take 4"]),
        ("parallel.shards=32", &["parallel.shards", "train.batch_sequences", "take 4"]),
        ("parallel.stages=7", &["parallel.stages", "1..=2"]),
        ("parallel.zero=4", &["parallel.zero", "0, 1, 2, 3"]),
        ("train.seq_len=99999999999999", &["train.seq_len"]),
        ("numerics.profile=f64", &["numerics.profile", "bf16"]),
        ("device.level=sse9", &["device.level", "portable", "auto"]),
        ("device.threads=999999", &["device.threads"]),
        ("optim.betas=[0.9,1.5]", &["optim.betas"]),
        ("optim.muon_momentum=1", &["optim.muon_momentum", "[0, 1)"]),
        ("optim.kind=sgd", &["optim.kind", "adamw", "muon"]),
        ("optim.embedding_scale=-1", &["optim.embedding_scale", "positive"]),
        ("optim.newton_schulz_steps=4", &["optim.newton_schulz_steps", "neither 2 nor 5"]),
        ("optim.query_key_lr_factor=nan", &["optim.query_key_lr_factor", "positive"]),
        ("optim.embedding_lr_factor=0", &["optim.embedding_lr_factor", "positive"]),
        ("optim.schedule=steps", &["optim.schedule", "cosine"]),
        ("data.dir=/nonexistent/books", &["/nonexistent/books", "neuroshard prepare"]),
        ("nonsense", &["nonsense", "section.key=value"]),
        ("a.b.c=1", &["a"]),
    ] {
        let started = std::time::Instant::now();
        let sets = Vec::from_iter(set.split(' '));
        let ran = train(&temp.path().join("run"), &sets).refused(1, words);
        // On a busy machine, a progress notice may come first.
        let first = ran.stderr.lines().find(|line| !line.ends_with(" ..."));
        assert!(first.is_some_and(|line| line.starts_with("error: ")), "{}", ran.stderr);
        assert!(started.elapsed().as_secs() < 20, "{set}");
        assert!(!temp.path().join("run/checkpoints").exists(), "{set}");
    }
}

#[test]
fn toml_syntax_errors_show_their_line() {
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("run.toml");
    for (text, words) in [
        ("[train]\nsteps = = 4\n", &["run.toml", "run.toml:2:"][..]),
        ("[train\n", &["run.toml", "run.toml:1:"]),
        ("\u{1}\u{2}", &["run.toml"]),
    ] {
        fs::write(&file, text).unwrap();
        neuroshard(&["train", "--config", file.to_str().unwrap()]).refused(1, words);
    }
    fs::write(&file, [0xff, 0xfe, 0x00]).unwrap();
    neuroshard(&["train", "--config", file.to_str().unwrap()]).refused(1, &["run.toml", "UTF-8"]);
    let missing = temp.path().join("missing.toml");
    neuroshard(&["train", "--config", missing.to_str().unwrap()]).refused(1, &["missing.toml"]);
}

#[test]
fn usage_errors_exit_with_2() {
    for args in [&["trian"][..], &["train", "--stes", "4"], &["eval", "--logits"], &["eval"], &[]] {
        let ran = neuroshard(args);
        assert_eq!(ran.code, Some(2), "{args:?}: {}", ran.stderr);
    }
}

#[test]
fn a_former_command_names_its_replacement() {
    neuroshard(&["answer", "a", "b"]).refused(2, &["neuroshard audit"]);
    neuroshard(&["receipt", "show", "a"]).refused(2, &["neuroshard verify"]);
    neuroshard(&["answer", "verify", "a"]).refused(2, &["neuroshard audit"]);
    neuroshard(&["logits", "--help"]).refused(2, &["neuroshard eval MODEL --logits"]);
}

#[test]
fn a_non_finite_loss_reports_the_step_and_a_remedy() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("run");
    let sets = ["optim.lr=1e30", "optim.warmup_steps=0", "train.checkpoint_every=1"];
    train(&dir, &sets).refused(1, &["step", "optim.lr"]);
    neuroshard(&["verify", dir.to_str().unwrap()]).ok();
    // The directory is in use. Without --resume, nothing is overwritten.
    let args = small_run(&dir, &[]);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    neuroshard(&args).refused(1, &["--resume"]);
}

/// An untrusted run may ship a library and name it as its device.
#[test]
fn an_untrusted_run_cannot_execute_code() {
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
    neuroshard(&["train", "--resume", run])
        .refused(1, &["config.toml", "device.emulator: unknown key"]);
}
