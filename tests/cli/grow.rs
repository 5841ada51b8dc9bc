//! A run continues as a larger model.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::lora::run;
use crate::process::{Ran, latest_checkpoint, losses, shell, state_hash};
use crate::provenance::forge;
use crate::starts::{run_in, train_args};
use crate::transcript::Transcript;

/// Runs `command` with `sets`.
fn with_sets(dir: &Path, command: &[&str], sets: &[&str]) -> Ran {
    let sets = sets.iter().flat_map(|&set| ["--set", set]);
    run_in(dir, &command.iter().copied().chain(sets).collect::<Vec<_>>())
}

#[test]
fn a_grown_run_keeps_its_outputs_and_continues_learning() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let constant = ["optim.schedule=constant", "optim.warmup_steps=2"];
    run_in(dir, &train_args(&["r"], &constant)).ok();
    let larger = ["model.layers=3", "model.ffn=48", "model.kv_heads=3", "train.steps=12"];
    with_sets(dir, &["train", "--out", "larger", "--from", "r"], &larger).shown();
    // The first loss is computed before any step of the larger model.
    with_sets(dir, &["train", "--out", "longer", "--from", "r"], &["train.steps=12"]).ok();
    let deeper = ["model.layers=3", "model.kv_heads=3", "train.steps=7"];
    with_sets(dir, &["train", "--out", "deeper", "--from", "r"], &deeper).ok();
    let first_loss = |run: &str| losses(&dir.join(run))[0];
    assert_eq!(first_loss("deeper"), first_loss("longer"));
    // In `grid`, new feed-forward units can change the step to which their group is rounded.
    assert!((first_loss("larger").1 - first_loss("longer").1).abs() < 2e-5);

    with_sets(dir, &["train", "--out", "two-ranks", "--from", "r", "--ranks", "2"], &larger).ok();
    let end = |run: &str| state_hash(&dir.join(run).join("checkpoints/00000012"));
    assert_eq!(end("larger"), end("two-ranks"));
    assert!(losses(&dir.join("larger")).last().unwrap().1 < losses(&dir.join("r"))[0].1);
    let shown = run_in(dir, &["status", "larger"]).ok().stdout;
    let state = state_hash(&dir.join("r/checkpoints/00000006"));
    assert!(shown.contains(&format!("step 6, state {state}")), "{shown}");
}

#[test]
fn growth_with_muon_is_bitwise_deterministic() {
    for profile in ["numerics.profile=f32", "numerics.profile=grid"] {
        assert_deterministic_growth(profile);
    }
}

fn assert_deterministic_growth(profile: &str) {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let small = [profile, "optim.kind=muon", "optim.lr=4e-3", "optim.schedule=constant"];
    run_in(dir, &train_args(&["r"], &[&small[..], &["train.stop_after=3"]].concat())).ok();
    let larger = ["model.layers=2", "model.ffn=64"];
    with_sets(dir, &["train", "--out", "whole", "--from", "r"], &larger).ok();
    // A job script has the same command each time.
    for stop in ["train.stop_after=4", "train.stop_after=0"] {
        let command = ["train", "--out", "cut", "--from", "r", "--resume-or-start", "--ranks", "2"];
        with_sets(dir, &command, &[&larger[..], &[stop]].concat()).ok();
    }
    let end = |run: &str| state_hash(&dir.join(run).join("checkpoints/00000006"));
    assert_eq!(end("cut"), end("whole"));
    let losses = [losses(&dir.join("r")), losses(&dir.join("whole"))].concat();
    assert!(losses.last().unwrap().1 < losses[0].1, "{losses:?}");
}

#[test]
fn a_model_that_grows_leaves_the_linear_schedule() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run_in(dir, &train_args(&["r"], &["optim.kind=muon"])).ok();
    for (run, sets, schedule) in [
        ("longer", &[][..], "linear"),
        ("short-decay", &["optim.decay_steps=2"], "wsd"),
        ("at-once", &["model.layers=2"], "wsd"),
    ] {
        with_sets(
            dir,
            &["train", "--out", run, "--from", "r"],
            &[sets, &["train.steps=12"]].concat(),
        )
        .ok();
        let config = std::fs::read_to_string(dir.join(run).join("config.toml")).unwrap();
        assert!(config.contains(&format!("schedule = \"{schedule}\"")), "{run}: {config}");
        assert!(config.contains("embedding_scale = 2.0"), "{run}: {config}");
    }
}

#[test]
fn invalid_growth_is_refused_before_anything_is_written() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run_in(dir, &train_args(&["r"], &["model.layers=2"])).ok();
    let grow = ["train", "--out", "larger", "--from", "r"];
    let refused = |sets: &[&str]| {
        with_sets(dir, &grow, sets).refused(1);
        assert!(!dir.join("larger").exists());
    };
    let more = "train.steps=12";
    refused(&[more, "model.layers=1"]);
    let cosine = "optim.schedule=cosine";
    refused(&[more, cosine, "model.layers=4"]);
    let constant = "optim.schedule=constant";
    refused(&[more, constant, "model.head_dim=4"]);
    refused(&["train.steps=6", constant, "model.layers=4"]);
}

/// Its tokens pay for two growths: to two layers, and to four.
const GROWING: &str = "
model = { width = 64, layers = 1, heads = 2, kv_heads = 1, ffn = 192, vocab = 300 }
train = { seq_len = 16, batch_sequences = 8, eval_sequences = 2, checkpoint_every = 2 }
optim = { kind = 'muon', lr = 0.01, min_lr = 0.001, warmup_steps = 2 }
device = { kind = 'cpu', threads = 1 }
";
/// The memory that holds each of the three sizes, but not the next.
const MEMORY: [&str; 3] = ["60MiB", "61.5MiB", "1GiB"];

/// Leads a pool without other machines, which has the memory for `size`, up to step `stop`.
fn lead(dir: &Path, name: &str, size: usize, stop: u64) -> Ran {
    fs::write(dir.join("growing.toml"), GROWING).unwrap();
    let pool = format!("pool start --grow --listen 127.0.0.1:0 --memory {}", MEMORY[size]);
    let train = format!("train --out {name} --config growing.toml --steps 10000");
    run(dir, &format!("{pool} {train} --set train.stop_after={stop}")).ok()
}

fn last_state(dir: &Path, name: &str) -> String {
    state_hash(latest_checkpoint(&dir.join(name)).as_ref())
}

#[test]
fn a_pool_starts_with_the_size_that_fits_and_refuses_what_cannot_grow() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    for stop in [1, 2] {
        lead(dir, "r", 2, stop);
    }
    let status = run(dir, "status r").ok().stdout;
    assert!(status.contains("4 layers") && !status.contains("began from"), "{status}");
    for command in ["train --from r --out new", "train --set optim.schedule=cosine"] {
        run(dir, &format!("pool start --grow {command}")).refused(1);
    }
    run(dir, "pool start --grow serve r").refused(2);
}

#[test]
fn only_its_pool_continues_a_run_and_a_finished_one_waits_for_no_machine() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    lead(dir, "paused", 0, 1);
    let status = run(dir, "status paused").ok().stdout;
    assert!(status.contains("see its pool") && !status.contains("--resume"), "{status}");
    let error = run(dir, "pool start train --out paused").exited(1).stderr;
    assert!(error.contains("repeat the `pool start`"), "{error}");
    let lead = |memory: &str, steps: u64| {
        let pool = format!("pool start --grow --listen 127.0.0.1:0 --memory {memory}");
        let limit = "--set train.wall_clock_s=60";
        run(dir, &format!("{pool} train --out r --config growing.toml --steps {steps} {limit}"))
    };
    lead("1GiB", 10).ok();
    assert!(lead("48MiB", 10).ok().stdout.contains("has finished"));
    assert!(lead("1GiB", 20).exited(1).stderr.contains("keeps the budget"));
}

#[test]
fn plan_lists_the_sizes_up_to_70b() {
    let temp = tempfile::tempdir().unwrap();
    let plan = run(temp.path(), "plan --size 125m --memory 80GB --grow").ok().stdout;
    let rows = plan.lines().skip_while(|line| !line.starts_with("parameters  layers")).skip(1);
    let rows = rows.take_while(|line| line.starts_with(' '));
    let rows = Vec::from_iter(rows.map(|row| Vec::from_iter(row.split_whitespace())));
    let [first, .., before_last, last] = &rows[..] else { panic!("{plan}") };
    // The parameters, the layers, the width, and the unit of the memory.
    assert_eq!([&first[..4], &first[8..9]].concat(), ["125", "M", "12", "768", "GB"]);
    assert_eq!(before_last[..2], ["62.5", "B"]);
    assert_eq!([&last[..4], &last[8..9]].concat(), ["82.2", "B", "83", "9600", "TB"]);
}

#[test]
fn a_growth_that_is_interrupted_anywhere_ends_like_one_with_from() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    lead(dir, "before", 0, 3);
    let script = |script: &str| shell(&format!("cd '{}' && {script}", dir.display()), &[]).ok();
    script("cp -r before after");
    lead(dir, "after", 1, 3);
    let larger = "--set model.layers=2 --lr 0.0081 --set train.stop_after=6";
    run(dir, &format!("train --from before --out expected {larger}")).ok();

    // What a growth does to the directory, one step after another.
    let steps = [
        "mkdir -p r/checkpoints.larger/.unfinished",
        "rm -r r/checkpoints.larger && cp -r after/checkpoints r/checkpoints.larger",
        "mv r/checkpoints r/checkpoints.smaller",
        "cp after/config.toml r",
        "rm r/receipts.jsonl",
        "mv r/checkpoints.larger r/checkpoints",
    ];
    let mut manifests = Vec::new();
    for done in 1..=steps.len() {
        script(&format!("rm -rf r hf && cp -r before r && {}", steps[..done].join(" && ")));
        lead(dir, "r", 1, 6);
        assert_eq!(last_state(dir, "r"), last_state(dir, "expected"), "{done}");
        assert_eq!(losses(&dir.join("r")).len(), 6);
        script("test ! -e r/checkpoints.larger && test ! -e r/checkpoints.smaller");
        run(dir, "export r hf").ok();
        manifests.push(fs::read(dir.join("hf/provenance.json")).unwrap());
    }
    assert!(manifests.iter().all(|manifest| *manifest == manifests[0]));

    // A size may have no step of its own.
    lead(dir, "after", 2, 4);
    run(dir, "export after twice").ok();
    run(dir, "audit twice").ok();
}

#[test]
fn every_size_of_a_pools_run_is_audited_from_its_seed() {
    let _transcript = Transcript::start();
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    lead(dir, "r", 0, 3);
    lead(dir, "r", 1, 6);
    let ending = lead(dir, "r", 2, 8).stdout;
    assert!(ending.contains("2: grown to 236 k parameters"), "{ending}");
    // It is an ordinary run.
    run(dir, "train --resume r --set train.stop_after=9").ok();
    run(dir, "export r hf").ok();
    run(dir, "audit hf").shown();
    run(dir, "audit hf --ranks 2 --set parallel.oversubscribe=true").ok();

    let refuse = |edit: &dyn Fn(&mut Value)| {
        forge(dir, |_, manifest| edit(&mut manifest["origin"]["run"]));
        let audit = run(dir, "audit forged");
        assert!(matches!(audit.code, Some(1 | 2)), "{}{}", audit.stdout, audit.stderr);
    };
    // The forger recomputes the hashes, so this passes unless something has changed.
    forge(dir, |_, _| ());
    run(dir, "audit forged").ok();
    for size in 0..2 {
        let edit = |pointer: &str, value: Value| {
            refuse(&|run| {
                *run["earlier_stages"][size].pointer_mut(pointer).unwrap() = value.clone()
            });
        };
        edit("/log/segments/0/loss", json!(1.0));
        edit("/log/head/state/weights", json!("11".repeat(32)));
        edit("/state/first_moments", json!("11".repeat(32)));
        edit("/step", json!(4));
        edit("/settings/optim.lr", json!("0.02"));
        // The last has changed no bit yet, but the next size was not grown from such a plan.
        for (key, value) in [("optim.lr", "0.02"), ("run.seed", "2"), ("optim.min_lr", "0.0001")] {
            refuse(&|run| {
                run["earlier_stages"][size]["settings"][key] = value.into();
                run["earlier_stages"][size]["log"]["head"]["plan"][key] = value.into();
            });
        }
        refuse(&|run| _ = run["earlier_stages"].as_array_mut().unwrap().remove(size));
    }
    // Without its smaller sizes, the run has a parent that nobody has named.
    refuse(&|run| run["earlier_stages"] = json!([]));
    refuse(&|run| run["log"]["head"]["plan"]["parent.tokens"] = "1".into());

    // Another run adds a stage to them.
    run(dir, "train --from r --out child --set train.stop_after=10").ok();
    run(dir, "export child hf-child").ok();
    run(dir, "audit hf-child --from r").ok();
    run(dir, "audit hf-child").ok();
}
