//! `neuroshard plan`: responds immediately for any size, and rejects invalid arguments.

use crate::process::{neuroshard, state_hash, train};

#[test]
fn every_preset_is_planned_before_anything_is_allocated() {
    for preset in ["nano", "tiny", "125m", "350m", "1b", "3b", "7b", "13b", "70b"] {
        let ran = neuroshard(&[
            "plan",
            "--preset",
            preset,
            "--ranks",
            "1024",
            "--memory",
            "141GB",
            "--stages",
            "auto",
            "--zero",
            "auto",
            "--set",
            "train.micro_batch_sequences=1",
            "--json",
            "--set",
            "parallel.shards=1024",
            "--set",
            "train.batch_sequences=1024",
            "--set",
            "train.seq_len=4096",
            "--set",
            "model.recompute=true",
        ])
        .ok();
        let plan: serde_json::Value = serde_json::from_str(&ran.stdout).unwrap();
        let number = |key: &str| plan[key].as_u64().unwrap();
        assert_eq!(number("stages") * number("data_ranks"), 1024);
        let totals = plan["total_bytes"].as_array().unwrap();
        assert_eq!(totals.len() as u64, number("stages"));
        assert!(totals.iter().all(|total| total.as_u64().unwrap() <= 141_000_000_000));
        assert!(plan["forecast"]["step_s"].as_f64().unwrap() > 0.0);
    }
}

#[test]
fn a_plan_lists_every_memory_class_and_cost() {
    let args = ["plan", "--ranks", "4", "--stages", "2", "--zero", "1", "--memory", "1GiB,512MiB"];
    let ran = neuroshard(&args).ok();
    for word in [
        "stage",
        "ranks",
        "layers",
        "weights (f32)",
        "gradients (f32)",
        "partial gradients",
        "moments",
        "activations",
        "communication",
        "evaluation",
        "program",
        "total",
        "available",
        "512.0 MiB",
        "reduce-scatter",
        "all-gather",
        "bubble",
        "step",
        "tokens/s",
    ] {
        assert!(ran.stdout.contains(word), "no {word} in:\n{}", ran.stdout);
    }
}

#[test]
fn a_job_that_does_not_fit_is_refused_with_the_memory_table() {
    let ran = neuroshard(&["plan", "--preset", "70b", "--ranks", "8", "--memory", "24GiB"]);
    let words = ["does not fit", "short by", "moments (f32)", "every rank needs"];
    ran.refused(1, &words);
    let ran = neuroshard(&["plan", "--preset", "7b", "--ranks", "8", "--memory", "40GiB"]);
    ran.refused(1, &["it would fit with", "parallel."]);
}

#[test]
fn the_checkpoint_copy_counts_against_the_host_of_a_gpu() {
    let plan = |more: &[&str]| {
        let args = ["plan", "--preset", "1b", "--memory", "24GB", "--set", "model.recompute=true"];
        neuroshard(&[&args[..], more].concat())
    };
    assert!(plan(&[]).ok().stdout.contains("total on the host"));
    assert!(plan(&["--host-memory", "16GiB"]).ok().stdout.contains("checkpoint copy"));
    for short in [["--host-memory", "4GiB"], ["--set", "device.kind=cpu"]] {
        let shown = plan(&short).ok().stdout;
        assert!(shown.contains("synchronous") && !shown.contains("checkpoint copy"), "{shown}");
    }
}

#[test]
fn a_run_without_memory_for_the_copy_saves_the_same_state_synchronously() {
    let temp = tempfile::tempdir().unwrap();
    let run = |name: &str, mib: f64| {
        let dir = temp.path().join(name);
        let memory = format!("parallel.memory_gib=[{}]", mib / 1024.0);
        let sets = ["model.vocab=16000", "train.steps=3", "train.checkpoint_every=1", &memory];
        (train(&dir, &sets).ok().stdout, state_hash(&dir))
    };
    let (ample, expected) = run("ample", 1000.0);
    let line = ample.lines().find_map(|line| line.strip_prefix("memory")).unwrap();
    let needed_mib: f64 = line.split_whitespace().next().unwrap().parse().unwrap();
    let (short, hash) = run("short", needed_mib - 2.0);
    assert!(short.contains("synchronous") && !ample.contains("synchronous"), "{short}");
    assert_eq!(hash, expected);
    assert!(ample.contains("\nsample") && !short.contains("\nsample"), "it copies the weights");
}

#[test]
fn a_remedy_that_changes_results_says_so() {
    let plan = "plan --preset 125m --ranks 1 --memory 6GiB --set train.micro_batch_sequences=16 \
                --set train.seq_len=1024 \
                --set parallel.shards=1 --set numerics.profile=bf16";
    let ran = neuroshard(&plan.split_whitespace().collect::<Vec<_>>());
    ran.refused(1, &["train.micro_batch_sequences = 8 (not for a run that has begun)"]);
}

#[test]
fn impossible_requests_get_precise_errors() {
    for (args, words) in [
        (&["--ranks", "2", "--memory", "lots"][..], &["--memory lots", "24GiB"][..]),
        (&["--ranks", "2", "--memory", "24"], &["--memory 24", "24GiB"]),
        (&["--ranks", "2", "--memory=-1GiB"], &["--memory", "24GiB"]),
        (&["--ranks", "4", "--memory", "1GiB,2GiB,3GiB"], &["3 sizes", "each of the 4 ranks"]),
        (
            &["--ranks", "16", "--memory", "1GiB", "--set", "parallel.shards=8"],
            &["16 ranks do not divide the 8 shards", "parallel.shards"],
        ),
        (&["--ranks", "7", "--memory", "1GiB", "--stages", "7"], &["7 stages", "1..=6"]),
        (&["--ranks", "4", "--memory", "1GiB", "--stages", "3"], &["4 ranks", "3 stages"]),
        (&["--ranks", "4", "--memory", "1GiB", "--stages", "few"], &["--stages few", "auto"]),
        (&["--ranks", "4", "--memory", "1GiB", "--zero", "4"], &["--zero 4", "0, 1, 2, 3"]),
        (&["--ranks", "0", "--memory", "1GiB"], &["--ranks 0"]),
        (&["--ranks", "4", "--set", "parallel.memory_gib=[1,2,3]"], &["parallel.memory_gib"]),
        (&["--ranks", "4", "--set", "parallel.memory_gib=[-1.0]"], &["parallel.memory_gib", "-1"]),
        (&["--ranks", "4", "--preset", "9b"], &["model.preset", "7b"]),
    ] {
        neuroshard(&[&["plan"], args].concat()).refused(1, words);
    }
    for flag in ["--ranks=many", "--ranks=-1", "--bandwidth=0", "--flops=inf", "--host-ranks=0"] {
        assert_eq!(neuroshard(&["plan", flag]).code, Some(2), "{flag}");
    }
}

#[test]
fn without_arguments_it_plans_for_this_machine() {
    let ran = neuroshard(&["plan"]).ok();
    for word in ["machine     this one: ", "FLOP/s in training", "run         300 steps", "next:"] {
        assert!(ran.stdout.contains(word), "no {word} in:\n{}", ran.stdout);
    }
    let ran = neuroshard(&["plan", "--json", "--ranks", "2"]).ok();
    let plan: serde_json::Value = serde_json::from_str(&ran.stdout).unwrap();
    let speed = plan["machine"]["flops_per_s"].as_f64().unwrap();
    assert!((1e7..1e16).contains(&speed), "{speed}");
    // If the model does not fit, the error suggests planning for another machine.
    neuroshard(&["plan", "--preset", "70b"]).refused(1, &["does not fit", "use --memory"]);
}
