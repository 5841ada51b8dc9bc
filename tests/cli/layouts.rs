//! The layouts that `plan` chooses and recommends for GPUs.

use std::fs;

use serde_json::Value;

use crate::process::neuroshard;
use crate::transcript::Transcript;

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// The plan for `ranks` GPUs, whether or not it fits.
fn plan(ranks: u64, arguments: &str) -> Value {
    let ran = neuroshard(&words(&format!("plan --json --ranks {ranks} {arguments}")));
    serde_json::from_str(&ran.stdout).unwrap_or_else(|_| panic!("{arguments}: {}", ran.stderr))
}

fn tokens_per_s(ranks: u64, more: &str) -> f64 {
    let plan = plan(ranks, &format!("--size 7b --memory 80GB --batch 384 --seq-len 4096 {more}"));
    plan["layout"]["forecast"]["tokens_per_s"].as_f64().unwrap()
}

#[test]
fn a_default_run_fits_and_scales_to_any_number_of_hosts() {
    let per_gpu = |ranks| tokens_per_s(ranks, "") / ranks as f64;
    for ranks in [24, 48] {
        assert!(per_gpu(ranks) >= 0.85 * per_gpu(16), "{ranks}");
    }
}

#[test]
fn a_batch_that_grows_with_the_gpus_does_not_limit_them() {
    let planned = neuroshard(&words("plan --size 7b --ranks 24 --memory 80GB")).ok();
    assert!(!planned.stdout.contains("scaling"), "{}", planned.stdout);
}

#[test]
fn no_given_number_of_stages_is_faster_than_auto() {
    // Slow links make a pipeline the best layout, and it needs other batch shards.
    for hardware in ["", "--hardware bandwidth=1"] {
        let speed = |stages: &str| {
            let sets = "--set train.micro_batch_sequences=1 --set parallel.zero=auto";
            tokens_per_s(24, &format!("{hardware} {sets} --set parallel.stages={stages}"))
        };
        let auto = speed("auto");
        for stages in ["1", "3", "6"] {
            assert!(1.03 * auto >= speed(stages), "{hardware}: {stages} stages");
        }
    }
}

/// Checks that a plan fits, and that its settings pass the checks of `train` unchanged.
fn assert_trainable(ranks: u64, memory: &str, planned: &Value) {
    assert_eq!(planned["fits"], true, "{planned}");
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("run.toml");
    fs::write(&file, planned["config"].as_str().unwrap()).unwrap();
    let config = format!("--config {}", file.display());
    assert_eq!(plan(ranks, &format!("{config} --memory {memory}"))["layout"], planned["layout"]);
    let launch = format!("launch --nodes {ranks} --gpus-per-node 1 --dry-run train {config}");
    neuroshard(&words(&launch)).ok();
}

#[test]
fn every_choice_and_every_remedy_fits_and_is_accepted() {
    let mut remedies = 0;
    for (ranks, memory, run) in [
        (1, "24GB", "--size 1b --batch 64"),
        (3, "24GB", "--size 3b"),
        (6, "40GB", "--size 7b --batch 64 --set numerics.profile=bf16"),
        (2, "24GB", "--size 7b --batch 48"),
        (8, "40GB", "--size 7b --seq-len 16384 --set model.tied=true"),
        (4, "24GB", "--size 3b --sequences 100000 --batch 64 --set privacy.noise=1"),
        (64, "80GB", "--size 70b --batch 512 --seq-len 8192 --set numerics.profile=bf16"),
        (
            16,
            "80GB",
            "--size 13b --batch 256 --set parallel.zero=3 --set train.accumulation_steps=1",
        ),
        (12, "40GB", "--size 7b --batch 96 --set parallel.zero=0 --set parallel.stages=1"),
        (256, "80GB", "--size 70b --batch 256 --seq-len 32768 --set parallel.stages=1"),
    ] {
        let run = format!("{run} --memory {memory}");
        let planned = plan(ranks, &run);
        let Some(all) = planned["shortage"]["remedies"].as_array() else {
            assert_trainable(ranks, memory, &planned);
            continue;
        };
        for changes in all {
            let mut ranks = ranks;
            let mut run = run.clone();
            for change in changes.as_array().unwrap().iter().filter_map(Value::as_str) {
                match change.strip_suffix(" ranks") {
                    Some(count) => ranks = count.parse().unwrap(),
                    None => run += &format!(" --set {}", change.replace(' ', "")),
                }
            }
            assert_trainable(ranks, memory, &plan(ranks, &run));
            remedies += 1;
        }
    }
    assert!(remedies >= 4, "{remedies}");
}

#[test]
fn the_reference_describes_zero_3_with_stages() {
    let run = "--size 70b --memory 80GB --batch 256 --seq-len 32768 --set parallel.zero=3 \
               --set numerics.profile=bf16";
    assert_trainable(512, "80GB", &plan(512, &format!("{run} --set parallel.stages=2")));
    let reference = neuroshard(&["settings"]).ok().stdout;
    assert!(reference.contains("combine them only if nothing else fits"));
}

#[test]
fn a_plan_says_why_more_gpus_would_not_help() {
    let _transcript = Transcript::start();
    for more in [
        "--batch 1024",
        "--batch 8",
        "--batch 64 --hardware bandwidth=0.1",
        "--batch 32 --set parallel.device_link=host",
    ] {
        neuroshard(&words(&format!("plan --size 1b --ranks 8 --memory 80GB {more}"))).shown();
    }
}

#[test]
fn accumulation_must_suit_the_run() {
    let _transcript = Transcript::start();
    for more in [
        "0",
        "3 --batch 8",
        "2 --batch 8 --set parallel.shards=8",
        "2 --set privacy.noise=1",
        "2 --members 4",
    ] {
        neuroshard(&words(&format!("plan --set train.accumulation_steps={more}"))).refused(1);
    }
}
