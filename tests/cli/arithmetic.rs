//! The default arithmetic of a run on CPUs, and of a federation.

use std::fs;

use crate::process::{shell, state_hash};
use crate::starts::train_args;

#[test]
fn a_new_model_takes_grid_and_an_existing_one_keeps_its_profile() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let script = "cd \"$1\" && shift && exec \"$PROGRAM\" \"$@\"";
    for (args, sets, profile) in [
        (&["new", "--ranks", "2"][..], &[][..], "grid"),
        (&["asked"], &["numerics.profile=grid"], "grid"),
        (&["old"], &["numerics.profile=bf16", "train.stop_after=2"], "bf16"),
        (&["old", "--resume"], &["train.stop_after=4"], "bf16"),
        (&["child", "--from", "old"], &[], "bf16"),
    ] {
        shell(script, &[&[dir.to_str().unwrap()][..], &train_args(args, sets)].concat()).ok();
        let config = fs::read_to_string(dir.join(args[0]).join("config.toml")).unwrap();
        assert!(config.contains(&format!("profile = \"{profile}\"")), "{args:?}: {config}");
    }
    assert_eq!(state_hash(&dir.join("new")), state_hash(&dir.join("asked")));
}

#[cfg(feature = "federation")]
#[test]
fn a_new_federation_names_the_devices_that_can_join() {
    let script = "cd \"$1\" && exec \"$PROGRAM\" genesis new g.toml --dir f --set \"$2\"";
    for (set, words) in [
        ("model.head_dim=48", "grid: for CPUs and all supported GPUs"),
        ("model.head_dim=256", "grid: for CPUs ONLY (model.head_dim: 256"),
        ("numerics.profile=tc", "(tensor core hopper): for GPUs of that kind ONLY"),
    ] {
        let temp = tempfile::tempdir().unwrap();
        let printed = shell(script, &[temp.path().to_str().unwrap(), set]).ok().stdout;
        assert!(printed.contains(words), "{printed}");
    }
}
