//! A disk that stays full: one clear error, and earlier checkpoints stay complete.

use std::path::Path;

use crate::process::{PROGRAM, neuroshard, shell, small_run, state_hash, train};
use crate::transcript::Transcript;

/// After a failure the run directory must be intact: its checkpoints verify, and a resumed run is
/// bitwise identical to an undisturbed one.
fn whole_again(dir: &Path, sets: &[&str], want: &str) {
    neuroshard(&["verify", dir.to_str().unwrap()]).ok();
    let args = small_run(dir, sets);
    let rest = ["--set", "train.stop_after=0", "--resume"];
    neuroshard(&args.iter().map(String::as_str).chain(rest).collect::<Vec<_>>()).ok();
    assert_eq!(state_hash(&dir.join("checkpoints/00000040")), want);
}

#[test]
fn a_file_size_limit_is_an_ordinary_error() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let whole = temp.path().join("whole");
    let dir = temp.path().join("limited");
    let sets = ["train.checkpoint_every=10"];
    train(&whole, &sets).ok();
    let want = state_hash(&whole.join("checkpoints/00000040"));
    train(&dir, &["train.checkpoint_every=10", "train.stop_after=10"]).ok();
    // The files of a checkpoint have about 100 KiB. `ulimit -f` counts blocks of 512 bytes.
    let args = small_run(&dir, &sets);
    let rest = ["--set", "train.stop_after=0", "--resume"];
    let args: Vec<&str> = args.iter().map(String::as_str).chain(rest).collect();
    let ran = shell("ulimit -f 30 && exec \"$PROGRAM\" \"$@\"", &args);
    ran.failed(1);
    whole_again(&dir, &sets, &want);
}

#[test]
fn a_full_disk_loses_nothing() {
    let temp = tempfile::tempdir().unwrap();
    let sets = ["train.checkpoint_every=10", "train.keep_checkpoints=0"];
    let whole = temp.path().join("whole");
    train(&whole, &sets).ok();
    let want = state_hash(&whole.join("checkpoints/00000040"));
    // In its own mount namespace: a disk with space for two and a half checkpoints.
    let disk = temp.path().join("disk");
    std::fs::create_dir(&disk).unwrap();
    let disk = disk.to_str().unwrap();
    let out = temp.path().join("out");
    let out = out.to_str().unwrap();
    // The dataset is on another disk.
    let stories = neuroshard::job::prepare_stories(&whole, 264, 16).unwrap();
    let data = format!("data.dir={}", stories.display());
    let args = small_run(&Path::new(disk).join("run"), &[sets[0], sets[1], &data]);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let script = format!(
        "unshare --user --map-root-user --mount sh -c '
           mount -t tmpfs -o size=600k none \"{disk}\" 2>/dev/null || exit 77
           NEUROSHARD_TIMEOUT_S=0 \"{PROGRAM}\" \"$@\"; code=$?
           cp -r \"{disk}/run\" \"{out}\"; exit $code' sh \"$@\""
    );
    let ran = shell(&script, &args);
    if ran.code == Some(77) || ran.stderr.contains("unshare") {
        eprintln!("SKIPPED no-tmpfs: no tmpfs can be mounted here, so no disk was filled");
        return;
    }
    // Which file finds the disk full depends on timing, so there is no transcript.
    let error = ran.exited(1).stderr;
    assert!(error.contains("No space left on device") && error.contains(disk), "{error}");
    whole_again(Path::new(out), &sets, &want);
}
