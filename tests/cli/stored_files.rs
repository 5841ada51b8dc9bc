//! What a run keeps, and what becomes of a damaged file.

use std::fs;
use std::path::Path;
use std::process::Command;

use neuroshard_formats::checkpoint::list_steps;
use serde_json::Value;

use crate::damage::{Damage, Damaged, each_damage};
use crate::process::{PROGRAM, Ran, metrics};

/// Runs the program in `dir`, with the words of `line`.
pub fn run(dir: &Path, line: &str) -> Ran {
    Ran::run(Command::new(PROGRAM).current_dir(dir).args(line.split_whitespace()))
}

/// A directory with `book.txt`, whose words no model can predict.
pub fn with_book(words: u32) -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    let word = |index: u32| format!("{:.4} ", blake3::hash(&index.to_le_bytes()).to_hex().as_str());
    fs::write(temp.path().join("book.txt"), String::from_iter((0..words).map(word))).unwrap();
    temp
}

pub const TINY: &str = "--seq-len 8 --batch 2 --set model.layers=1 --set model.width=16 \
    --set model.heads=1 --set model.kv_heads=1 --set model.ffn=16 --set train.eval_sequences=2 \
    --set device.threads=1";

type Outcome = fn(&Path, &Ran) -> String;

/// What each command gives for the files in a directory, in the order in which they run.
const READERS: [(&str, Outcome); 6] = [
    ("verify data --json", |_, ran| field(ran, "root")),
    ("verify ./model --json", |_, ran| field(ran, "manifest")),
    ("status run --json", |_, ran| field(ran, "model") + &field(ran, "step")),
    ("verify run --json", |_, ran| field(ran, "state_hash") + &field(ran, "chain")),
    ("export run again --json", |dir, _| {
        blake3::hash(&fs::read(dir.join("again/model.safetensors")).unwrap()).to_string()
    }),
    ("train --resume run --set train.stop_after=0", |dir, _| {
        let state = field(&run(dir, "verify run/checkpoints/00000008 --json").ok(), "state_hash");
        state + &fs::read_to_string(dir.join("run/receipts.jsonl")).unwrap()
    }),
];

fn field(ran: &Ran, key: &str) -> String {
    serde_json::from_str::<Value>(&ran.stdout).unwrap()[key].to_string()
}

#[test]
fn a_damaged_file_is_kept_and_named_or_has_no_effect() {
    let temp = with_book(2000);
    let dir = temp.path();
    run(dir, "prepare book.txt --out data --vocab-size 264").ok();
    let stops = "--set train.checkpoint_every=3 --set train.stop_after=6";
    run(dir, &format!("train data --out run --steps 8 {TINY} {stops}")).ok();
    run(dir, "export run model").ok();
    let intact = with_copy(dir, || READERS.map(|(line, read)| read(dir, &run(dir, line).ok())));
    assert!(!intact.iter().any(|outcome| outcome.starts_with("null")), "{intact:?}");
    // No command reads the text, a page or a card.
    let is_read = |path: &Path| path.extension().is_none_or(|it| it != "txt" && it != "html");
    each_damage(
        dir,
        |path| is_read(path) && !path.ends_with("README.md"),
        |damaged| {
            for ((line, read), intact) in READERS.iter().zip(&intact) {
                if reads(line, damaged.path) {
                    let ran = run(dir, line);
                    let is_right = ran.code == Some(0) && read(dir, &ran) == *intact;
                    check_outcome(line, &ran, is_right, damaged);
                    if line.starts_with("train") && ran.code == Some(0) {
                        assert_eq!(read(dir, &ran)[..64], intact[..64], "another state");
                    }
                }
            }
            // A run writes these anew, so it cannot tell a flipped bit from a change.
            let is_rewritten =
                ["device.json", "recipe.json", "samples.json"].contains(&damaged.name());
            if !(is_rewritten && damaged.damage == Damage::Flipped) {
                damaged.assert_kept();
            }
        },
    );
}

/// Whether the command `line` has any use for the file `path`.
fn reads(line: &str, path: &Path) -> bool {
    match path.iter().next().unwrap().to_str().unwrap() {
        "model" => line.contains("./model"),
        "data" => !line.contains("./model"),
        _ => line.contains(" run"),
    }
}

fn check_outcome(line: &str, ran: &Ran, is_right: bool, damaged: &Damaged<'_>) {
    let output = format!("{line}: {:?}\n{}{}", ran.code, ran.stdout, ran.stderr);
    assert!(matches!(ran.code, Some(0..=2)), "{output}");
    // Many models have no manifest or no receipts, and `verify` says that it cannot check those.
    let is_uncovered = damaged.damage == Damage::Missing
        && match damaged.name() {
            "provenance.json" => output.contains("it has no manifest"),
            "receipts.jsonl" => output.contains("the run has no receipts"),
            _ => false,
        };
    if !is_right && !is_uncovered {
        damaged.assert_named(&output);
    }
    // A flipped bit can land in white space, and a run may have no receipts.
    let is_hashed = ["safetensors", "tokens"].iter().any(|end| damaged.name().ends_with(end))
        || damaged.name() == "receipts.jsonl" && damaged.damage != Damage::Missing;
    let owner = damaged.path.iter().next().unwrap().to_str().unwrap();
    if is_hashed && line.starts_with("verify") && line.contains(owner) {
        let is_whole = damaged.name() == "receipts.jsonl" && output.contains("receipts are intact");
        assert!(ran.code != Some(0) && !is_whole, "{output}");
    }
}

/// Calls `change`, and then puts the run back as it was.
fn with_copy<T>(dir: &Path, change: impl FnOnce() -> T) -> T {
    Ran::run(Command::new("cp").current_dir(dir).args(["-a", "run", "copy"])).ok();
    let result = change();
    for changed in ["run", "again"] {
        fs::remove_dir_all(dir.join(changed)).unwrap();
    }
    fs::rename(dir.join("copy"), dir.join("run")).unwrap();
    result
}

#[test]
fn the_best_checkpoint_outlasts_resumes_and_is_named() {
    let temp = with_book(120);
    let dir = temp.path();
    let often = "--set train.checkpoint_every=20 --set train.eval_every=10";
    let model = "--set model.width=32 --set model.ffn=64 --lr 0.01";
    // So short a text has no piece to hold out.
    fs::write(dir.join("valid.txt"), "0f3a 91c7 5be2 d684 27ad c05e 7b19 e4f8 ").unwrap();
    let first =
        format!("train book.txt valid.txt --out runs/book --steps 400 {TINY} {often} {model}");
    run(dir, &format!("{} --set train.stop_after=300", first.replace("--batch 2", "--batch 8")))
        .ok();
    let ran = run(dir, "train --resume runs/book --set train.stop_after=0").ok();
    let lines = metrics(&dir.join("runs/book"));
    let evaluations = lines.iter().filter(|line| line["kind"] == "eval");
    let losses = evaluations.map(|it| (it["step"].as_u64().unwrap(), it["loss"].as_f64().unwrap()));
    let saved = losses.filter(|(step, _)| step % 20 == 0);
    let (best, _) = saved.min_by(|a, b| a.1.total_cmp(&b.1)).unwrap();
    assert!(best < 240, "it has not overfitted");
    assert_eq!(list_steps(&dir.join("runs/book/checkpoints")).unwrap(), [best, 360, 380, 400]);
    let path = format!("runs/book/checkpoints/{best:08}");
    for Ran { stdout, stderr, .. } in [ran, run(dir, "status runs/book").ok()] {
        assert!(stdout.contains(&path) || stderr.contains(&path), "{stdout}{stderr}");
    }
}

#[test]
fn the_state_that_a_run_began_with_outlasts_its_parent() {
    let temp = with_book(2000);
    let dir = temp.path();
    let steps = |run: &str| list_steps(&dir.join(run).join("checkpoints")).unwrap();
    let keeps = "--set train.checkpoint_every=2 --set train.keep_checkpoints=1";
    run(
        dir,
        &format!("train book.txt --out old --steps 8 {TINY} {keeps} --set train.stop_after=2"),
    )
    .ok();
    // A run that is refused needs nothing.
    run(dir, "train book.txt --from old --out new --set model.layers=0").exited(1);
    run(dir, "train --resume old --set train.stop_after=4").ok();
    assert!(!steps("old").contains(&2));
    run(dir, "train book.txt --from old --out new --steps 4 --set train.stop_after=6").ok();
    run(dir, "train --resume old --set train.stop_after=0").ok();
    assert_eq!(steps("old")[0], 4);
    run(dir, "train --resume new --set train.stop_after=0").ok();
    run(dir, "export new model").ok();
    run(dir, "audit ./model --data book.txt --from ./old").ok();
    fs::remove_dir_all(dir.join("old")).unwrap();
    run(dir, "audit ./model --data book.txt --from ./new/parent-state").ok();
}

#[test]
fn a_run_copies_a_parent_that_it_can_neither_pin_nor_link() {
    let temp = with_book(2000);
    let dir = temp.path();
    let unshare = |script: &str| {
        let mut command = Command::new("unshare");
        command.current_dir(dir).args(["-rm", "sh", "-ec", script, PROGRAM]).output()
    };
    let mount = "mount --bind old old; mount -o remount,bind,ro old";
    let keeps = "--set train.checkpoint_every=2 --set train.keep_checkpoints=1";
    run(
        dir,
        &format!("train book.txt --out old --steps 8 {TINY} {keeps} --set train.stop_after=2"),
    )
    .ok();
    if !unshare(mount).is_ok_and(|output| output.status.success()) {
        return eprintln!("SKIPPED no-namespaces: cannot mount a read-only directory");
    }
    let started =
        unshare(&format!("{mount}; \"$0\" train book.txt --from old --out new --steps 2"));
    assert!(started.as_ref().unwrap().status.success(), "{started:?}");
    fs::remove_dir_all(dir.join("old")).unwrap();
    run(dir, "export new model").ok();
    run(dir, "audit ./model --data book.txt --from ./new/parent-state").ok();
}
