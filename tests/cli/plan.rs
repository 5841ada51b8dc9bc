//! `neuroshard plan`: responds immediately for any size, and rejects invalid arguments.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::process::{neuroshard, state_hash, train};
use crate::starts::{prepare, run_in};
use crate::transcript::Transcript;

/// What `plan --json` prints in `dir` for this machine, whose speed it need not measure.
pub fn plan_json(dir: &Path, args: &[&str]) -> Value {
    let plan = ["plan", "--json", "--hardware=flops=1,memory-bandwidth=1"];
    serde_json::from_str(&run_in(dir, &[&plan, args].concat()).ok().stdout).unwrap()
}

/// The config file of the run that `args` describe.
pub fn planned_config(dir: &Path, args: &[&str]) -> String {
    plan_json(dir, args)["config"].as_str().unwrap().to_owned()
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[test]
fn a_plan_has_the_settings_of_the_run_and_creates_nothing() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    prepare(dir, "words", &["red", "green", "blue"]);
    let new = "words --out first --steps 4 --batch 2 --seq-len 8 --set model.width=16 \
               --set model.layers=1 --set model.heads=2 --set model.kv_heads=1 --set model.ffn=16 \
               --set train.eval_sequences=1 --set train.stop_after=3";
    for (line, run, steps) in [
        (new, "first", 3),
        ("--resume first --set train.stop_after=0", "first", 1),
        ("words --from first --out longer --steps 2 --ranks 2", "longer", 2),
        ("words --from first --out adapter --lora 2 --tokens 48", "adapter", 3),
    ] {
        let saved = || fs::read_to_string(dir.join(run).join("config.toml")).ok();
        let before = (dir.join(run).exists(), saved());
        let plan = plan_json(dir, &words(line));
        assert_eq!((dir.join(run).exists(), saved()), before, "{line}");
        assert_eq!(plan["steps"], steps, "{line}");
        run_in(dir, &words(&format!("train {line}"))).ok();
        // A run saves absolute paths.
        let root = format!("{}/", dir.display());
        let relative = |text: &str| {
            // Only a run searches its text for the passages that it scores.
            let mut config: toml::Table = text.replace(&root, "").parse().unwrap();
            config["data"].as_table_mut().unwrap().remove("seen");
            config
        };
        assert_eq!(relative(plan["config"].as_str().unwrap()), relative(&saved().unwrap()));
    }
    let plan = plan_json(dir, &words(&new.replace("first", "second")));
    let data = &plan["data"][0];
    assert_eq!(data["epochs"], 3.0 * 2.0 / data["count"].as_f64().unwrap());
    assert_eq!(plan_json(dir, &words("--from first --lora 2"))["model"]["dims"]["width"], 16);
}

#[test]
fn the_privacy_budget_needs_only_the_size_of_the_data() {
    let budget = |set: &str| {
        let run = "--sequences 10000 --batch 100 --steps 200 --set privacy.delta=1e-6 --set";
        plan_json(Path::new("."), &words(&format!("{run} {set}")))["privacy"].clone()
    };
    let training = neuroshard_train::privacy::DpSgd::new(0.01, 0.9, 200).unwrap();
    let epsilon = neuroshard_train::privacy::epsilon(&training, 1e-6).unwrap().epsilon;
    let planned = budget("privacy.noise=0.9")["epsilon"].as_f64().unwrap();
    assert!((planned - epsilon).abs() < 1e-12, "{planned} {epsilon}");
    let noise = budget(&format!("privacy.epsilon={epsilon}"))["noise"].as_f64().unwrap();
    assert!((noise - 0.9).abs() < 0.01, "{noise}");
}

#[test]
fn a_model_is_described_even_if_it_does_not_fit() {
    let model = |size: &str| {
        let ran = neuroshard(&["plan", "--size", size, "--memory=1MB", "--json"]);
        let plan: Value = serde_json::from_str(&ran.exited(1).stdout).unwrap();
        assert_eq!(plan["fits"], false);
        plan["model"].clone()
    };
    // Exact counts from the dimensions: V C (twice if untied) + C + L (2 C + (H + 2 K) D C + C C +
    // 3 C F).
    for (preset, parameters) in [("nano", 3934656u64), ("tiny", 15733632), ("125m", 124668672)] {
        assert_eq!(model(preset)["parameters"], parameters);
    }
    for preset in ["350m", "1b", "3b", "7b", "13b", "70b"] {
        let model = model(preset);
        assert!(model["tensors"][0]["name"].as_str().unwrap().contains("embedding"), "{model}");
        for number in ["/flops_per_token", "/training_bytes/moments", "/inference_bytes/program"] {
            assert!(model.pointer(number).unwrap().as_u64().unwrap() > 0, "{preset}: {number}");
        }
    }
}

#[test]
fn neither_the_gpus_nor_the_data_have_to_be_here() {
    let _transcript = Transcript::start();
    let line = "plan --set device.kind=cuda --set data.dir=/nowhere --set model.vocab=999";
    neuroshard(&words(line)).shown();
    neuroshard(&words("plan --memory 1GB --set data.dir=/nowhere")).shown();
}

#[test]
fn every_preset_is_planned_before_anything_is_allocated() {
    for preset in ["nano", "tiny", "125m", "350m", "1b", "3b", "7b", "13b", "70b"] {
        let ran = neuroshard(&[
            "plan",
            "--size",
            preset,
            "--ranks",
            "1024",
            "--memory",
            "141GB",
            "--set=parallel.stages=auto",
            "--set=parallel.zero=auto",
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
        let plan = &plan["layout"];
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
    let _transcript = Transcript::start();
    let args = [
        "plan",
        "--ranks",
        "4",
        "--set=parallel.stages=2",
        "--set=parallel.zero=1",
        "--memory",
        "3GiB,2GiB",
        "--verbose",
    ];
    let printed = neuroshard(&args).shown().stdout;
    assert!(printed.contains("2048.0 MiB"), "{printed}");
}

#[test]
fn a_job_that_does_not_fit_is_refused_with_the_memory_table() {
    let _transcript = Transcript::start();
    neuroshard(&["plan", "--size", "70b", "--ranks", "8", "--memory", "24GiB"]).refused(1);
    let given = "--set parallel.stages=1 --set parallel.zero=1";
    neuroshard(&words(&format!("plan --size 7b --ranks 8 --memory 40GiB {given}"))).refused(1);
}

#[test]
fn the_checkpoint_copy_counts_against_the_host_of_a_gpu() {
    let plan = |more: &[&str]| {
        let args = ["plan", "--size", "1b", "--memory", "24GB", "--set", "model.recompute=true"];
        neuroshard(&[&args[..], &["--verbose"], more].concat())
    };
    assert!(plan(&[]).ok().stdout.contains("total on the host"));
    assert!(plan(&["--hardware", "host-memory=16GiB"]).ok().stdout.contains("checkpoint copy"));
    for short in [["--hardware", "host-memory=4GiB"], ["--set", "device.kind=cpu"]] {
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
    assert!(ample.contains("writes:") && !short.contains("writes:"), "it copies the weights");
}

#[test]
fn a_plan_for_gpus_shows_the_times_of_grid_and_bf16() {
    let plan = |more: &str| -> Value {
        let line = format!("plan --json --memory 80GB --size 7b --ranks 8 --batch 64 {more}");
        serde_json::from_str(&neuroshard(&words(&line)).ok().stdout).unwrap()
    };
    let [grid, bf16] = ["", "--set numerics.profile=bf16"].map(plan);
    assert_eq!([&grid["profile"], &bf16["profile"]], ["grid", "bf16"]);
    // Each predicts what the other's own plan says.
    for (name, own, other) in [("grid", &grid, &bf16), ("bf16", &bf16, &grid)] {
        assert_eq!(own["seconds_by_profile"][name], own["seconds"]);
        let predicted = other["seconds_by_profile"][name].as_f64().unwrap();
        assert!((predicted / own["seconds"].as_f64().unwrap() - 1.0).abs() < 0.03, "{name}");
    }
    assert!(bf16["seconds"].as_f64() < grid["seconds"].as_f64());
    assert_eq!(plan("--set model.head_dim=96")["seconds_by_profile"], serde_json::json!({}));
}

#[test]
fn nccl_counts_only_where_gpus_use_it() {
    let mib = |more: &str| {
        let line = format!("plan --json --memory 80GB --size 1b {more}");
        let plan: Value = serde_json::from_str(&neuroshard(&words(&line)).ok().stdout).unwrap();
        plan["layout"]["placement"]["memory"][0]["gpu_nccl"].as_u64().unwrap() >> 20
    };
    let cases =
        ["--ranks 1", "--ranks 2", "--ranks 8", "--ranks 8 --set parallel.device_link=host"];
    assert_eq!(cases.map(mib), [0, 512 + 16 * 12, 512 + 7 * 16 * 12, 0]);
}

#[test]
fn a_remedy_that_changes_results_says_so() {
    let _transcript = Transcript::start();
    let plan = "plan --size 125m --ranks 1 --memory 6GiB --set train.micro_batch_sequences=16 \
                --set train.seq_len=1024 --set model.recompute=false \
                --set parallel.zero=1 --set parallel.shards=1 --set numerics.profile=bf16";
    let ran = neuroshard(&plan.split_whitespace().collect::<Vec<_>>());
    ran.refused(1);
}

#[test]
fn impossible_requests_get_precise_errors() {
    let _transcript = Transcript::start();
    for args in [
        &["--ranks", "2", "--memory", "lots"][..],
        &["--ranks", "2", "--memory", "24"],
        &["--ranks", "2", "--memory=-1GiB"],
        &["--ranks", "4", "--memory", "1GiB,2GiB,3GiB"],
        &[
            "--ranks",
            "16",
            "--memory",
            "1GiB",
            "--set=parallel.shards=8",
            "--set=parallel.stages=1",
        ],
        &["--ranks", "7", "--memory", "1GiB", "--set=parallel.stages=7"],
        &["--ranks", "4", "--memory", "1GiB", "--set=parallel.stages=3"],
        &["--ranks", "4", "--memory", "1GiB", "--set=parallel.stages=few"],
        &["--ranks", "4", "--memory", "1GiB", "--set=parallel.zero=4"],
        &["--ranks", "0", "--memory", "1GiB"],
        &["--ranks", "4", "--set", "parallel.memory_gib=[1,2,3]"],
        &["--ranks", "4", "--set", "parallel.memory_gib=[-1.0]"],
        &["--ranks", "4", "--set=model.preset=9b"],
    ] {
        neuroshard(&[&["plan"], args].concat()).refused(1);
    }
    for value in ["bandwidth=0", "flops=inf", "host-ranks=0", "host-memory=1", "flops", "gpus=2"] {
        neuroshard(&["plan", "--hardware", value]).refused(2);
    }
    for flag in ["--ranks=many", "--ranks=-1", "--sequences=0"] {
        neuroshard(&["plan", flag]).refused(2);
    }
}

#[test]
fn three_or_six_hosts_are_nearly_as_efficient_as_two() {
    let speed_per_gpu = |gpus: u32| {
        let job = "--size 7b --memory 80GB --batch 384 --seq-len 4096";
        let args = format!("plan --json {job} --ranks {gpus} --set train.micro_batch_sequences=1");
        let plan: Value = serde_json::from_str(&neuroshard(&words(&args)).ok().stdout).unwrap();
        plan["layout"]["forecast"]["tokens_per_s"].as_f64().unwrap() / f64::from(gpus)
    };
    let [two, three, six] = [16, 24, 48].map(speed_per_gpu);
    assert!(three >= 0.87 * two && six >= 0.85 * two, "{two}, {three}, {six}");
}

#[test]
fn without_arguments_it_plans_for_this_machine() {
    let _transcript = Transcript::start();
    neuroshard(&["plan"]).shown();
    let ran = neuroshard(&["plan", "--json", "--ranks", "2"]).ok();
    let plan: serde_json::Value = serde_json::from_str(&ran.stdout).unwrap();
    let speed = plan["machine"]["flops_per_s"].as_f64().unwrap();
    assert!((1e7..1e16).contains(&speed), "{speed}");
    // If the model does not fit, the error suggests planning for another machine.
    // The remedies depend on this machine's memory.
    let error = neuroshard(&["plan", "--size", "70b"]).exited(1).stderr;
    assert!(error.contains("use --memory"), "{error}");
}

#[test]
fn raw_text_is_planned_for_a_run_and_for_a_federation() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let text = Vec::from_iter((0..4000).map(|i| format!("line {i} has {} words", i % 7)));
    fs::write(dir.join("book.txt"), text.join("\n")).unwrap();
    let args = ["book.txt", "--set=train.stop_after=1", "--set=train.eval_sequences=1"];
    let alone = plan_json(dir, &args);
    assert!(!dir.join("runs/book").exists());
    run_in(dir, &[&["train"], &args[..]].concat());
    let saved = fs::read_to_string(dir.join("runs/book/config.toml")).unwrap();
    let [planned, saved] =
        [alone["config"].as_str().unwrap(), &saved].map(str::parse::<toml::Table>);
    let [planned, saved] = [planned.unwrap(), saved.unwrap()];
    for table in ["model", "train", "optim"] {
        assert_eq!(planned[table], saved[table]);
    }
    let together = plan_json(dir, &words("book.txt --members 4 --steps 500 --set codec.kind=sign"));
    assert_eq!(together["model"]["parameters"], alone["model"]["parameters"]);
    assert_eq!(together["steps"], 500);
    assert_eq!(together["federation"]["sizes"][0]["members"], 4);
}
