//! Which device and arithmetic a run selects, and what it reports about them. Most are dry runs,
//! because their results do not matter.

use neuroshard_kernels::backend::cuda::embedded;

use super::{BF16, Host, Output, TRAIN};

const SHORT: &str = "--set train.steps=2 --set train.batch_sequences=1 --set optim.kind=adamw";

fn train_dry(host: &Host, arguments: &str) -> Output {
    host.run(&format!("STANDIN_DRY=1 {TRAIN} --out {arguments}"))
}

#[test]
fn a_new_run_takes_grid_and_says_what_bf16_would_save() {
    let Some(host) = Host::new("a100", 1) else { return };
    let offer = "numerics.profile=bf16 would save about";
    train_dry(&host, "new").expect(0, &["A100, profile grid", offer]).without("warning");
    let old = host.run(&format!("{TRAIN} --out old {BF16} {SHORT} --set train.stop_after=1"));
    old.expect(0, &["A100, profile bf16", "only on this kind of GPU"]).without(offer);
    let child = train_dry(&host, "child --from old");
    child.expect(0, &["A100, profile grid", "bf16 repeats only on one kind of GPU", offer]);
    train_dry(&host, &format!("kept --from old {BF16}")).expect(0, &["A100, profile bf16"]);
    // A dry run has no real state, which the receipts would notice.
    let resumed = host.run(&format!("{TRAIN} --resume old {SHORT}"));
    resumed.expect(0, &["A100, profile bf16"]).without("warning").without(offer);
}

/// The batch shards and the micro-batch that `plan` shows for one GPU.
fn planned_batching(host: &Host, arguments: &str) -> [u64; 2] {
    let plan = format!("neuroshard plan --verbose {BF16} {arguments} | grep '^batch '");
    let plan = host.run(&plan).expect(0, &[]);
    ["tokens in ", "micro-batches of "].map(|before| {
        let (_, rest) = plan.text.split_once(before).expect(&plan.text);
        rest.split(' ').next().unwrap().parse().unwrap()
    })
}

#[test]
fn one_gpu_takes_the_largest_micro_batch_that_fits_and_then_the_most_shards() {
    let Some(host) = Host::new("a100", 1) else { return };
    for (arguments, want) in [
        ("--size 125m --memory 80GB", [1, 8]),
        ("--size 125m --memory 80GB --batch 32", [4, 8]),
        ("--size 125m --memory 80GB --batch 256", [8, 8]),
        ("--size 125m --memory 80GB --set parallel.shards=4", [4, 2]),
        ("--size 125m --memory 80GB --set numerics.profile=grid", [8, 1]),
        ("--size 125m --memory 80GB --ranks 2", [8, 1]),
    ] {
        assert_eq!(planned_batching(&host, arguments), want, "{arguments}");
    }
    let [_, sequences] = planned_batching(&host, "--size 350m --memory 12GiB");
    assert!((2..8).contains(&sequences), "{sequences}");
    let plan = format!("neuroshard plan --size 1b {BF16}");
    host.run(&format!("{plan} --memory 20GiB")).expect(0, &["activations recomputed"]);
    // If nothing fits, the error shows the smallest layout. The usual one needs twice as much.
    let refused = host.run(&format!("{plan} --memory 10GiB --set model.recompute=false"));
    refused.expect(1, &["every rank needs 22"]);
}

#[test]
fn a_run_keeps_the_accumulation_that_made_it_fit() {
    let Some(host) = Host::new("a100", 2) else { return };
    let job = "--batch 4 --seq-len 64 --set numerics.profile=grid --set train.steps=2 \
               --set optim.kind=adamw --set parallel.shards=2 --set model.recompute=false";
    let layout = "--ranks 2 --set parallel.zero=3 --set parallel.stages=1";
    let accumulation = "--set train.accumulation_steps=2";
    let plan = format!("neuroshard plan --json --config run.toml --memory 80GB {job} {layout}");
    let plan = host.run(&format!("{plan} {accumulation}")).expect(0, &[]).text;
    let plan: serde_json::Value = serde_json::from_str(&plan).unwrap();
    let bytes = plan["layout"]["total_bytes"][0].as_f64().unwrap() + 1.0;
    let memory = format!("--set 'parallel.memory_gib=[{}]'", bytes / f64::from(1 << 30));
    let first =
        host.run(&format!("{TRAIN} --out run {job} {layout} {memory} --set train.stop_after=1"));
    first.expect(0, &["train.accumulation_steps = 2", "in 2 sub-batches"]);
    let resume =
        "neuroshard train --resume run --set 'parallel.memory_gib=[]' --set parallel.zero=1";
    let changed = host.run(&format!("{resume} --set train.accumulation_steps=1"));
    changed.expect(1, &["train.accumulation_steps was 2, is 1"]);
    let resumed = host.run(&format!("{resume} --set train.stop_after=0"));
    assert_eq!(resumed.state_hash(), host.cpu_hash(&format!("{job} {accumulation}")));
}

#[test]
fn a_chosen_layout_survives_a_requeue_and_does_not_bind_a_child() {
    let Some(host) = Host::new("a100", 3) else { return };
    let sets = "--set device.self_test=false --set parallel.oversubscribe=true";
    let job = "--ranks 3 --batch 8 --set model.layers=3 --set train.steps=2 --resume-or-start";
    let train = format!("STANDIN_DRY=1 {TRAIN} --out run {job} {sets} --set train.sample_every=0");
    host.run(&format!("{train} --set train.stop_after=1")).expect(0, &["parallel.stages = 3"]);
    host.run(&train).expect(0, &[]);
    host.run("neuroshard plan --from run --steps 2 --set device.kind=cpu").expect(0, &[]);
}

#[test]
fn a_run_from_one_gpu_moves_to_several_as_a_new_run() {
    let Some(host) = Host::new("a100", 2) else { return };
    let sets = "--set train.batch_sequences=2 --set optim.kind=adamw --set train.steps=2";
    let first = host.run(&format!("{TRAIN} --out one {BF16} {sets} --set train.stop_after=1"));
    first.expect(0, &["profile bf16", "parallel.shards = 1", "continue with --from"]);
    let refused = host.run("neuroshard train --resume one --ranks 2");
    let refused = refused.expect(1, &["parallel.shards: the run began with 1", "on 1 rank"]);
    let command = refused.text.lines().find(|line| line.contains("--from one")).unwrap();
    let moved = host.run(&format!("{} --ranks 2", command.trim()));
    moved.expect(0, &["2 shards", "from device to device"]).state_hash();
}

#[test]
fn unsupported_arithmetic_is_rejected_before_the_run_is_created() {
    let Some(host) = Host::new("a100", 1) else { return };
    for (set, phrases) in [
        ("model.head_dim=96 --set numerics.profile=bf16", ["model.head_dim: 96", "32, 64 and 128"]),
        ("model.head_dim=256", ["model.head_dim: 256", "at most 128"]),
        ("numerics.profile=f32", ["runs only on CPUs", "device.kind=cpu"]),
    ] {
        train_dry(&host, &format!("run --set {set}")).expect(1, &phrases);
        assert!(!host.dir.path().join("run").exists(), "{set}");
    }
}

#[test]
fn bf16_is_not_offered_without_its_kernels_and_a_child_keeps_f32() {
    let Some(host) = Host::new("a100", 1) else { return };
    train_dry(&host, "new --set model.head_dim=48").expect(0, &["profile grid"]).without("bf16");
    let on_cpu = "--set model.head_dim=96 --set numerics.profile=f32 --set device.kind=cpu";
    train_dry(&host, &format!("run {on_cpu}")).expect(0, &[]);
    let child =
        "neuroshard train --out child --from run --set train.steps=4 --set device.self_test=false";
    host.run(child).expect(1, &["runs only on CPUs", "or set numerics.profile=grid"]);
    let in_grid = host.run(&format!("STANDIN_DRY=1 {child} --set numerics.profile=grid"));
    in_grid.expect(0, &["profile grid"]);
}

#[test]
fn audit_falls_back_to_cpu_for_heads_without_gpu_kernels() {
    let Some(host) = Host::new("a100", 1) else { return };
    let wide = "--set device.kind=cpu --set model.head_dim=256";
    host.run(&format!("{TRAIN} --out run {wide}")).expect(0, &[]);
    let audit = "STANDIN_DRY=1 neuroshard audit run --set device.self_test=false";
    host.run(audit).expect(0, &["running on the CPU"]);
    host.run(&format!("{audit} --set device.kind=cuda")).expect(2, &["at most 128"]);
}

#[test]
fn auto_explains_why_a_gpu_is_unused() {
    let major: u32 = embedded::COMPILER.split('.').next().unwrap().parse().unwrap_or(0);
    let old_driver = format!("STANDIN_DRIVER={}", (1000 * major).saturating_sub(920));
    for (model, variable, arguments, why) in [
        ("t4", "", "", "compute capability 7.5"),
        ("a100", &old_driver, "", "this program's kernels need"),
        ("a100", "", "--ranks 2", "2 ranks on this host, but GPUs for only 1"),
    ] {
        let Some(host) = Host::new(model, 1) else { return };
        let train = |more| host.run(&format!("{variable} {TRAIN} {arguments} --out {more}"));
        train("auto").expect(0, &["warning: running on the CPU", why, "device      cpu"]);
        train("cuda --set device.kind=cuda").expect(1, &[why]);
        train("cpu --set device.kind=cpu").expect(0, &[]).without("GPU");
    }
    let Some(host) = Host::new("a100", 0) else { return };
    host.run(TRAIN).expect(0, &["device      cpu"]).without("GPU");
}

#[test]
fn a_single_rank_mentions_idle_gpus() {
    let Some(host) = Host::new("a100", 4) else { return };
    train_dry(&host, "one").expect(0, &["using 1 of 4 visible GPUs", "--ranks 4"]);
    train_dry(&host, "chosen --set device.index=2").expect(0, &[]).without("visible GPUs");
}

/// The stand-in exports only the functions of CUDA 12.0. Timing needs one that 12.8 replaced.
#[test]
fn the_oldest_driver_of_the_compilers_major_version_is_enough() {
    let Some(host) = Host::new("h100", 1) else { return };
    let driver = format!("STANDIN_DRIVER={}000", embedded::COMPILER.split('.').next().unwrap());
    let bench = "neuroshard bench --quick --op rope --set device.kind=cuda";
    host.run(&format!("{driver} STANDIN_DRY=1 {bench}")).expect(0, &["stand-in H100"]);
}

#[test]
fn plan_forecasts_with_the_default_profile_of_train() {
    let Some(host) = Host::new("a100", 1) else { return };
    let plan = |more| host.run(&format!("STANDIN_DRY=1 neuroshard plan --verbose {more}"));
    let here = plan("--config run.toml --hardware flops=1,memory-bandwidth=1");
    here.expect(0, &["stand-in A100", "profile grid"]);
    plan("--memory 80GB").expect(0, &["profile grid\n"]).without("speeds      500");
    plan("--memory 80GB --set numerics.profile=bf16").expect(0, &["speeds      500"]);
    plan("--memory 80GB --set numerics.profile=f32").expect(1, &["runs only on CPUs"]);
    plan("--memory 80GB --set model.head_dim=96")
        .expect(0, &["profile grid"])
        .without("warning")
        .without("speeds      500");
}

#[test]
fn a_run_that_just_fits_does_not_run_out_of_memory() {
    let Some(host) = Host::new("a100", 8) else { return };
    // Without a limit, NCCL would take 2.6 GiB on each of eight GPUs.
    for (ranks, stages) in [(1, 1), (2, 1), (8, 1), (3, 3)] {
        // Its tensors fill their pages badly.
        let job = format!(
            "--size tiny --steps 2 --ranks {ranks} --set model.width=384 --set model.ffn=704 \
             --set train.batch_sequences=8 --set train.micro_batch_sequences=1 \
             --set parallel.shards=8 --set parallel.zero=1 --set parallel.stages={stages} \
             --set model.recompute=false --set parallel.oversubscribe=true"
        );
        let plan = host.run(&format!("neuroshard plan {job} --memory 80GB --json 2>/dev/null"));
        let plan: serde_json::Value = serde_json::from_str(&plan.expect(0, &[]).text).unwrap();
        let totals = plan["layout"]["total_bytes"].as_array().unwrap();
        let needed = totals.iter().map(|bytes| bytes.as_u64().unwrap()).max().unwrap();
        let train = |bytes| {
            let sets = "--set device.self_test=false --set train.sample_every=0";
            let memory = format!("STANDIN_DRY=1 STANDIN_MEMORY={bytes}");
            host.run(&format!("rm -rf run; {memory} neuroshard train --out run {job} {sets}"))
        };
        train(needed).expect(0, &["stand-in A100"]).without("through host memory");
        let refused = train(needed * 9 / 10).expect(1, &["every rank needs"]);
        assert_eq!(refused.text.contains("\n  NCCL "), ranks > 1, "{}", refused.text);
    }
}
