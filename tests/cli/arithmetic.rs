//! The default arithmetic of a new run. The variable simulates a CPU with AMX, whose accumulation
//! every CPU can emulate.

use std::fs;
use std::path::Path;

use crate::process::{Ran, shell, state_hash};
use crate::starts::train_args;

/// Trains in `dir`, on a machine that prefers `arithmetic`.
fn train_with(arithmetic: &str, dir: &Path, args: &[&str], sets: &[&str]) -> Ran {
    let script =
        "cd \"$1\" && export NEUROSHARD_ARITHMETIC=\"$2\" && shift 2 && exec \"$PROGRAM\" \"$@\"";
    shell(script, &[&[dir.to_str().unwrap(), arithmetic][..], &train_args(args, sets)].concat())
}

#[test]
fn a_new_run_selects_amx_and_keeps_it_on_other_machines() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let first = train_with("amx", dir, &["chosen", "--ranks", "2"], &["train.stop_after=3"]).ok();
    assert!(
        first.stdout.contains("tc (amx)") && first.stdout.contains("chosen for CPUs with AMX"),
        "{}",
        first.stdout
    );
    train_with(
        "bf16",
        dir,
        &["chosen", "--resume"],
        &["train.stop_after=6", "device.level=portable"],
    )
    .ok();
    train_with("bf16", dir, &["asked"], &["numerics.profile=tc", "numerics.tensor_core=amx"]).ok();
    let config = fs::read_to_string(dir.join("chosen/config.toml")).unwrap();
    assert!(config.contains("kind = \"cpu\""), "{config}");
    let shown = shell("NEUROSHARD_ARITHMETIC=amx \"$PROGRAM\" config show", &[]).ok();
    assert!(shown.stderr.contains("numerics.tensor_core=amx"), "{}", shown.stderr);
    assert_eq!(state_hash(&dir.join("chosen")), state_hash(&dir.join("asked")));
}

#[test]
fn an_existing_run_keeps_its_arithmetic() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    train_with("bf16", dir, &["old"], &["train.stop_after=2"]).ok();
    for (args, sets) in [
        (&["old", "--resume"][..], &["train.stop_after=4"][..]),
        (&["child", "--from", "old"], &[]),
        (&["asked"], &["numerics.profile=bf16"]),
        (&["private"], &["privacy.noise=1"]),
    ] {
        train_with("amx", dir, args, sets).ok();
        let config = fs::read_to_string(dir.join(args[0]).join("config.toml")).unwrap();
        assert!(config.contains("profile = \"bf16\""), "{args:?}: {config}");
    }
    train_with("tc", dir, &["new"], &[]).refused(1, &["NEUROSHARD_ARITHMETIC", "`tc`", "`amx`"]);
}
