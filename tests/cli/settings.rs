//! A setting that the user gives takes effect or is rejected, whatever defaults a command has.

use std::fs;
use std::path::Path;

use crate::plan::{plan_json, planned_config};
use crate::process::Ran;
use crate::starts::run_in;
use crate::transcript::Transcript;

fn run(dir: &Path, line: &str) -> Ran {
    run_in(dir, &line.split(' ').collect::<Vec<_>>())
}

#[test]
fn a_setting_without_effect_is_rejected() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let new = "federation create";
    for (command, set) in [
        ("bench", "train.steps=8"),
        ("bench --shape 8", "train.seq_len=8"),
        ("bench --decode", "optim.kind=adamw"),
        ("bench --check", "model.preset=tiny"),
        (new, "train.stop_after=5"),
        ("plan --members 4", "aggregate.rule=krum"),
        ("demo", "train.eval_every=5"),
        ("plan --memory 1GiB", "parallel.memory_gib=[2]"),
        ("simulate s.toml", "device.kind=cuda"),
        ("simulate s.toml", "train.eval_every=5"),
        ("simulate s.toml --seeds 1,2", "federation.seed=3"),
        ("federation start", "train.stop_after=5"),
        ("federation start --only auditor", "numerics.profile=f32"),
        ("train", "run.parent=a"),
        ("join a --threads 1", "device.threads=2"),
    ] {
        run(temp.path(), &format!("{command} --set {set}")).refused(2);
    }
    run(temp.path(), "train --set train.steps=2 optim.lr=0.5").refused(2);
    assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
}

#[test]
fn plan_suggests_the_layout_that_it_planned() {
    let temp = tempfile::tempdir().unwrap();
    let given = "--set parallel.stages=2 --set parallel.shards=8";
    let hardware = "--hardware flops=1,memory-bandwidth=1";
    let plan = format!("plan --ranks 2 {hardware} --set parallel.zero=auto {given}");
    let printed = run(temp.path(), &format!("{plan} --batch 8")).ok().stdout;
    let zero = &printed.split_once("ZeRO-").unwrap().1[..1];
    let train = format!(" train --ranks 2 {given} --batch 8 --set parallel.zero={zero}\n");
    assert!(printed.ends_with(&train), "{printed}");
}

#[test]
fn a_line_of_a_job_array_is_not_overridden() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("sweep"), "optim.lr=1e-3\n").unwrap();
    let launch = "launch --nodes 1 --array sweep --dry-run train --set";
    run(temp.path(), &format!("{launch} optim.lr=1e-2")).refused(1);
    run(temp.path(), &format!("{launch} train.steps=9")).ok();
}

#[test]
fn the_size_is_a_setting_for_files_and_sweeps() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    fs::write(dir.join("run.toml"), "[model]\nsize = '2m'\n").unwrap();
    let of_flag = planned_config(dir, &["--size=2m"]);
    assert_eq!(planned_config(dir, &["--config=run.toml"]), of_flag);
    assert_eq!(planned_config(dir, &["--set=model.size=2m"]), of_flag);
    assert!(!of_flag.contains("\nsize"), "{of_flag}");

    fs::write(dir.join("sweep"), "model.size=1m\nmodel.size=tiny optim.lr=1e-3\n").unwrap();
    let launch = "launch --array sweep --dry-run train --config run.toml";
    run(dir, launch).ok();
    let refused = run(dir, &format!("{launch} --size 4m")).exited(1).stderr;
    assert!(refused.contains("line 1: the command sets model.size too"), "{refused}");
}

#[test]
fn a_preset_replaces_the_sizes_of_a_config_file() {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("run.toml"), "[model]\nwidth = 96\nlayers = 1\n").unwrap();
    for choice in ["--size=tiny", "--set=model.preset=tiny"] {
        let plan = plan_json(temp.path(), &["--config=run.toml", choice]);
        assert_eq!(plan["model"]["parameters"], 15733632);
    }
    // Sizes that are given together with the preset still modify it.
    let args = ["--config=run.toml", "--set=model.layers=2", "--set=model.preset=tiny"];
    let printed = planned_config(temp.path(), &args);
    assert!(printed.contains("\nlayers = 2\n") && printed.contains("\nwidth = 384\n"), "{printed}");
}

#[test]
fn a_resumed_run_rejects_another_preset() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let sets = "model.width=16 model.layers=1 model.heads=2 model.kv_heads=1 model.head_dim=8 \
                model.ffn=32 model.vocab=512 train.seq_len=16 train.steps=2 train.eval_sequences=1";
    run(temp.path(), &format!("train --out a --set {}", sets.replace(' ', " --set "))).ok();
    run(temp.path(), "train --resume a --set model.preset=tiny").refused(1);
}

#[test]
fn plan_refuses_the_profiles_that_train_refuses() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    for command in ["plan", "train --out run"] {
        let run = |sets: &str| run(temp.path(), &format!("{command} --set device.kind=cpu {sets}"));
        run("--set numerics.profile=bf16").refused(1);
    }
}

#[test]
fn the_defaults_of_the_demo_yield_to_settings() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let start = |dir: &str, flags: &str| {
        let small = "--members 1 --cheat none --minutes 0.001 --set train.eval_sequences=1";
        let ran = run(temp.path(), &format!("demo --dir {dir} {small} {flags}"));
        let genesis = fs::read_to_string(temp.path().join(dir).join("genesis.toml"));
        (ran.stdout, genesis.expect(&ran.stderr))
    };
    let (printed, genesis) = start("preset", "--set model.preset=nano");
    assert!(printed.contains("3.93 M parameters"), "{printed}");
    assert!(genesis.contains("\nwidth = 192\n") && genesis.contains("\"constant\""), "{genesis}");
    let (printed, genesis) = start("demo", "--set optim.decay_steps=9");
    assert!(printed.contains("302 k parameters"), "{printed}");
    assert!(genesis.contains("\"wsd\""), "{genesis}");
    let genesis = start("same", "--set optim.min_lr=0.0").1;
    assert!(genesis.contains("\"constant\""), "{genesis}");
    let genesis = start("rounds", "--set outer.inner_steps=30 --set optim.lr=1e-5").1;
    assert!(genesis.contains("\nsteps = 300000\n"), "{genesis}");
    let genesis = start("tokens", "--set train.tokens=5000").1;
    assert!(genesis.contains("\nsteps = 20\n"), "{genesis}");
    let file = "[federation]\nround_s = 77\n[train]\nsteps = 100\n[optim]\nschedule = 'constant'\n";
    fs::write(temp.path().join("own.toml"), file).unwrap();
    let genesis = start("file", "--grow --config own.toml").1;
    assert!(genesis.contains("round_s = 77") && genesis.contains("max_growths = 1"), "{genesis}");

    run(temp.path(), "demo --set model.preset=70b").refused(1);
    run(temp.path(), "demo --cheat none --cheat zero").refused(1);
    run(temp.path(), "demo --grow --set federation.max_growths=0").refused(1);
    assert!(!temp.path().join("runs").exists());
}
