//! A setting that the user gives takes effect or is rejected, whatever defaults a command has.

use std::fs;
use std::path::Path;

use crate::process::Ran;
use crate::starts::run_in;

fn run(dir: &Path, line: &str) -> Ran {
    run_in(dir, &line.split(' ').collect::<Vec<_>>())
}

#[test]
fn a_setting_without_effect_is_rejected() {
    let temp = tempfile::tempdir().unwrap();
    let new = "federation create";
    for (command, set, place) in [
        ("bench kernels", "train.seq_len=8", "in `neuroshard bench kernels`"),
        ("bench kernels", "numerics.profile=f32", "in `neuroshard bench kernels`"),
        ("bench kernels --model nano", "model.width=96", "together with --model"),
        ("bench equal", "model.preset=tiny", "in `neuroshard bench equal`"),
        (new, "train.stop_after=5", "in `neuroshard federation create`"),
        (
            &format!("{new} --mbit 1 --tokens-per-s 1"),
            "outer.inner_steps=7",
            "together with --mbit",
        ),
        ("genesis plan", "aggregate.rule=krum", "in `neuroshard genesis plan`"),
        ("import --hf a --out b", "run.dir=c", "together with --out"),
        ("localnet", "train.eval_every=5", "in `neuroshard localnet`"),
        ("model --preset 1b", "model.preset=3b", "together with --preset"),
        ("plan --preset 1b", "model.preset=3b", "together with --preset"),
        ("plan --memory 1GiB", "parallel.memory_gib=[2]", "together with --memory"),
        ("plan --stages 1", "parallel.stages=2", "together with --stages"),
        ("plan --zero 1", "parallel.zero=2", "together with --zero"),
        ("simulate s.toml", "train.eval_every=5", "in `neuroshard simulate`"),
        ("simulate s.toml --seeds 1,2", "federation.seed=3", "together with --seeds"),
        ("federation start", "train.stop_after=5", "in `neuroshard federation start`"),
        ("federation start --only auditor", "numerics.profile=f32", "together with --only auditor"),
        ("train", "run.parent=a", "in `neuroshard train`"),
        ("join a --threads 1", "device.threads=2", "together with --threads"),
    ] {
        let key = set.split_once('=').unwrap().0;
        let message = format!("--set {key} has no effect {place}");
        run(temp.path(), &format!("{command} --set {set}")).refused(2, &[&message]);
    }
    run(temp.path(), "train --set train.steps=2 optim.lr=0.5").refused(2, &["--set optim.lr=0.5"]);
    run(temp.path(), "train a --receipts --set train.receipt_every=0").refused(1, &["--receipts"]);
    assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
}

#[test]
fn plan_suggests_the_layout_that_it_planned() {
    let temp = tempfile::tempdir().unwrap();
    let plan = "plan --ranks 2 --stages 2 --zero 0 --flops 1 --memory-bandwidth 1";
    let layout = "parallel.stages=2 --set parallel.zero=0";
    let printed = run(temp.path(), plan).ok().stdout;
    assert!(printed.contains(layout), "{printed}");
}

#[test]
fn a_line_of_a_job_array_is_not_overridden() {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("sweep"), "optim.lr=1e-3\n").unwrap();
    let launch = "launch slurm --nodes 1 --array sweep --dry-run --set";
    run(temp.path(), &format!("{launch} optim.lr=1e-2")).refused(1, &["line 1", "optim.lr"]);
    run(temp.path(), &format!("{launch} train.steps=9")).ok();
}

#[test]
fn a_preset_replaces_the_sizes_of_a_config_file() {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join("run.toml"), "[model]\nwidth = 96\nlayers = 1\n").unwrap();
    for choice in ["--preset tiny", "--set model.preset=tiny"] {
        let printed = run(temp.path(), &format!("model --config run.toml {choice}")).ok().stdout;
        assert!(printed.contains(" 15733632\n"), "{printed}");
    }
    // Sizes that are given together with the preset still modify it.
    let show = "config show --config run.toml --set model.layers=2 --set model.preset=tiny";
    let printed = run(temp.path(), show).ok().stdout;
    assert!(printed.contains("\nlayers = 2\n") && printed.contains("\nwidth = 384\n"), "{printed}");
}

#[test]
fn a_resumed_run_rejects_another_preset() {
    let temp = tempfile::tempdir().unwrap();
    let sets = "model.width=16 model.layers=1 model.heads=2 model.kv_heads=1 model.head_dim=8 \
                model.ffn=32 model.vocab=512 train.seq_len=16 train.steps=2 train.eval_sequences=1";
    run(temp.path(), &format!("train a --set {}", sets.replace(' ', " --set "))).ok();
    run(temp.path(), "train a --resume --set model.preset=tiny").refused(1, &["width"]);
}

#[test]
fn plan_and_config_show_refuse_the_profiles_that_train_refuses() {
    let temp = tempfile::tempdir().unwrap();
    for command in ["plan", "config show", "train run"] {
        let run = |sets: &str| run(temp.path(), &format!("{command} --set device.kind=cpu {sets}"));
        run("--set numerics.profile=bf16").refused(1, &["bf16 needs GPUs"]);
        run("--set numerics.profile=f32 --set train.receipt_every=2")
            .refused(1, &["receipts need grid"]);
    }
}

#[test]
fn the_demo_defaults_of_localnet_yield_to_settings() {
    let temp = tempfile::tempdir().unwrap();
    let start = |dir: &str, flags: &str| {
        let small = "--members 1 --liars 0 --minutes 0.001 --set train.eval_sequences=1";
        let ran = run(temp.path(), &format!("localnet --dir {dir} {small} {flags}"));
        let genesis = fs::read_to_string(temp.path().join(dir).join("genesis.toml"));
        (ran.stdout, genesis.expect(&ran.stderr))
    };
    let (printed, genesis) = start("preset", "--set model.preset=nano");
    assert!(printed.contains("3.93M parameters, 6 layers"), "{printed}");
    assert!(!genesis.contains("\nwidth") && genesis.contains("\"constant\""), "{genesis}");
    let (printed, genesis) = start("demo", "--set optim.decay_steps=9");
    assert!(printed.contains("0.35M parameters, 3 layers"), "{printed}");
    assert!(genesis.contains("\"wsd\""), "{genesis}");
    let genesis = start("same", "--set optim.min_lr=0.0").1;
    assert!(genesis.contains("\"constant\""), "{genesis}");
    let genesis = start("rounds", "--set outer.inner_steps=30 --set optim.lr=1e-5").1;
    assert!(genesis.contains("\nsteps = 300000\n"), "{genesis}");
    let genesis = start("tokens", "--set train.tokens=10000").1;
    assert!(genesis.contains("\nsteps = 20\n"), "{genesis}");
    let file = "[federation]\nround_s = 77\n[train]\nsteps = 100\n[optim]\nschedule = 'constant'\n";
    fs::write(temp.path().join("own.toml"), file).unwrap();
    let genesis = start("file", "--grow --config own.toml").1;
    assert!(genesis.contains("round_s = 77") && genesis.contains("max_growths = 1"), "{genesis}");

    run(temp.path(), "localnet --set model.preset=70b").refused(1, &["GiB of memory"]);
    run(temp.path(), "localnet --liars 0 --lie zero").refused(1, &["--lie zero", "--liars 0"]);
    run(temp.path(), "localnet --grow --set federation.max_growths=0").refused(1, &["growth"]);
    assert!(!temp.path().join("runs").exists());
}
