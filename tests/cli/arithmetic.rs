//! The default arithmetic of a run on CPUs, and of a federation.

use std::fs;

use serde_json::json;

use crate::process::{shell, state_hash};
use crate::serve::Server;
use crate::starts::{run_in, train_args};
use crate::transcript::Transcript;

#[test]
fn a_new_model_takes_grid_and_an_existing_one_keeps_its_profile() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let script = "cd \"$1\" && shift && exec \"$PROGRAM\" \"$@\"";
    for (args, sets, profile) in [
        (&["new", "--ranks", "2"][..], &[][..], "grid"),
        (&["asked"], &["numerics.profile=grid"], "grid"),
        (&["old"], &["numerics.profile=f32", "train.stop_after=2"], "f32"),
        (&["old", "--resume"], &["train.stop_after=4"], "f32"),
        (&["child", "--from", "old"], &[], "f32"),
    ] {
        shell(script, &[&[dir.to_str().unwrap()][..], &train_args(args, sets)].concat()).ok();
        let config = fs::read_to_string(dir.join(args[0]).join("config.toml")).unwrap();
        assert!(config.contains(&format!("profile = \"{profile}\"")), "{args:?}: {config}");
    }
    assert_eq!(state_hash(&dir.join("new")), state_hash(&dir.join("asked")));
}

#[test]
fn a_profile_that_cannot_do_the_job_is_refused_before_the_run_is_created() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    run_in(temp.path(), &train_args(&["run"], &["numerics.profile=bf16"])).refused(1);
    assert!(!temp.path().join("run").exists());
}

#[test]
fn a_model_in_f32_is_served_but_not_audited() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run_in(dir, &train_args(&["run"], &["numerics.profile=f32"])).ok();
    let server = Server::start(&dir.join("run"), &[]);
    let answer = server.ask("/v1/completions", &json!({ "prompt": "a", "max_tokens": 2 }));
    fs::write(dir.join("answer.json"), answer.to_string()).unwrap();
    let audit = run_in(dir, &["audit", "answer.json", "--model", "run"]);
    audit.refused(2);
}

#[test]
fn a_new_federation_names_the_devices_that_can_join() {
    let _transcript = Transcript::start();
    let script =
        "cd \"$1\" && exec \"$PROGRAM\" federation create --out g.toml --dir f --set \"$2\"";
    for set in ["model.head_dim=48", "model.head_dim=256"] {
        let temp = tempfile::tempdir().unwrap();
        shell(script, &[temp.path().to_str().unwrap(), set]).shown();
    }
}

/// A change of this hash invalidates every row of the table of hardware.
#[test]
fn the_readme_s_command_gives_its_hash_on_any_cpu() {
    let readme = include_str!("../../README.md");
    let mut lines = readme.lines().skip_while(|line| !line.contains("--out runs/bits"));
    let command = lines.next().unwrap().strip_prefix("$ neuroshard ").unwrap();
    let result = lines.next().unwrap();
    let hash = result.strip_prefix("state hash").unwrap().trim();
    let table = include_str!("../../docs/evidence/what-has-been-tested.md");
    assert!(hash.len() == 64 && table.contains(command) && table.contains(hash));
    for machine in ["", "--set device.level=portable --set device.threads=1", "--ranks 2"] {
        let temp = tempfile::tempdir().unwrap();
        let words = command.split(' ').chain(machine.split_whitespace());
        let printed = run_in(temp.path(), &Vec::from_iter(words)).ok().stdout;
        assert!(printed.contains(result), "{machine}: {printed}");
    }
}
