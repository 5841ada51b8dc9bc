//! The self-test and `doctor --gpu`, on GPUs with faulty kernels.

use std::collections::BTreeSet;
use std::{env, fs, thread};

use neuroshard::job::{Job, JobConfig, JobOptions};
use neuroshard_kernels::backend::{self, DeviceKind};
use neuroshard_train::bench::ExactSums;

use super::kernel_folder::{FROM_FOLDER, add_kernel, copy_kernels};
use super::{BF16, Host, TRAIN, is_full_run};

const TESTED: &str = "--set device.self_test=true --set train.batch_sequences=1 \
                      --set train.steps=1 --set optim.kind=adamw";

/// Runs `doctor --gpu` with the variables `faults`. Its report must have all `phrases`, apart from
/// the amount of white space, and must be what it has printed.
#[track_caller]
fn doctor(host: &Host, faults: &str, code: i32, phrases: &[&str]) -> String {
    let ran = host.run(&format!("{faults} neuroshard doctor --gpu")).expect(code, &[]);
    let report = fs::read_to_string(host.dir.path().join("neuroshard-gpu-report.txt")).unwrap();
    assert!(ran.text.starts_with(&report), "{report}\nis not the start of\n{}", ran.text);
    let words = Vec::from_iter(report.split_whitespace()).join(" ");
    for phrase in phrases {
        assert!(words.contains(phrase), "no `{phrase}` in:\n{report}");
    }
    words
}

/// Each part sleeps through the time limit once, so they run side by side.
#[test]
fn kernels_that_hang_are_replaced_or_reported() {
    let parts: [fn(&Host); 4] = [
        fast_kernels_are_replaced_and_the_result_is_cached,
        a_hang_without_a_fallback_is_reported,
        a_hang_on_one_rank_stops_all,
        a_hang_is_an_error_without_a_worker_process,
    ];
    thread::scope(|scope| {
        for part in parts {
            let Some(host) = Host::new("h100", 2) else { return };
            scope.spawn(move || part(&host));
        }
    });
}

fn fast_kernels_are_replaced_and_the_result_is_cached(host: &Host) {
    let faults = "STANDIN_HANG=matmul_forward_grid_wgmma \
                  STANDIN_CORRUPT=attention_backward_queries_wgmma_64";
    let phrases = [
        "GPU 0 stand-in H100",
        "matmul in grid FALLBACK: matmul/forward/grid/",
        "hangs the simplest kernels pass 0 of 15876 sums",
        "matmul in bf16 ok",
        "attention in grid ok",
        "attention in bf16 FALLBACK: attention/backward/bf16/",
        "in grid, from start to exit: state hashes GPU 0 ok",
        "as in another run on the CPU all GPUs together ok",
        "as in another run on GPU 0 all GPUs together ok",
        "from device to device",
        "packed documents ok",
        "decoding ok",
        "grid FALLBACK: these GPUs can train",
    ];
    doctor(host, faults, 0, &phrases);

    let ran = host.run(&format!("{faults} {TRAIN} {BF16} {TESTED}"));
    let launched = host.kernels("launched");
    assert!(!launched.contains("quantize_pack_sign"), "the self-test ran again");
    assert!(
        launched.contains("matmul_forward_wgmma") && launched.contains("attention_forward_tc_64")
    );
    let ran = ran.expect(0, &["warning: the fastest attention kernels"]).without("fastest matmul");
    let healthy = host.single_gpu_hash(&format!("{BF16} {TESTED} --set device.self_test=false"));
    assert_eq!(ran.state_hash(), healthy);

    let in_grid = format!("{faults} {TRAIN} --out grid {TESTED} --set numerics.profile=grid");
    let ran = host.run(&in_grid).expect(0, &["warning: the fastest matmul kernels"]);
    assert_eq!(ran.without("fastest attention").state_hash(), host.cpu_hash(TESTED));
    // Inference cannot skip the self-test, which is too slow to run again.
    super::inference::assert_matches_cpu(host, "single");
}

/// Every profile uses this kernel, and the self-test begins with it.
const HANGS_AT_ONCE: &str = "STANDIN_HANG=embedding_forward_bf16";

fn a_hang_without_a_fallback_is_reported(host: &Host) {
    let phrases = [
        "embedding FAILED: embedding/forward/bf16/",
        "hangs `neuroshard train` in grid",
        "GPU 1 NOT RUN",
        "decoding NOT RUN",
        "grid FAILED",
        "bf16 FAILED",
    ];
    doctor(host, HANGS_AT_ONCE, 1, &phrases);
}

fn a_hang_on_one_rank_stops_all(host: &Host) {
    let train = format!("{TRAIN} --out run --set device.self_test=true");
    let has_mpi = host.run("command -v mpirun").code == Some(0);
    if !has_mpi {
        return println!("SKIPPED mpi: there is no mpirun");
    }
    // The other rank computes nothing, so that it ends its own test at once and has to wait.
    let ranks = format!("-np 1 env {HANGS_AT_ONCE} {train} : -np 1 env STANDIN_DRY=1 {train}");
    host.run(&format!("mpirun {ranks}")).expect(1, &["results in embedding: ", "hangs"]);
    assert!(!host.dir.path().join("run").exists());
}

fn a_hang_is_an_error_without_a_worker_process(host: &Host) {
    let program = env::current_exe().unwrap();
    let test = "standin::self_test::open_a_job_on_a_gpu_that_hangs";
    host.run(&format!("{HANGS_AT_ONCE} {program:?} --ignored --exact {test}"))
        .expect(0, &["1 passed"]);
}

#[test]
#[ignore = "child-process: the test above starts it"]
fn open_a_job_on_a_gpu_that_hangs() {
    let config = JobConfig::new("run").set("device.kind", "cuda");
    let error = Job::open(&config, JobOptions::default()).unwrap_err().to_string();
    assert!(error.contains("embedding/forward") && error.contains("hangs"), "{error}");
}

#[test]
fn a_worker_that_hangs_dies_with_its_parent() {
    let Some(host) = Host::new("h100", 1) else { return };
    let script = r#"neuroshard doctor --gpu >/dev/null 2>&1 &
        parent=$!
        until grep -qs 'launched embedding_forward_bf16' standin.log; do
            kill -0 $parent || exit 2
            sleep 0.1
        done
        worker=$(grep -ls "^PPid:.$parent$" /proc/[0-9]*/status)
        [ -n "$worker" ] || exit 3
        kill -KILL $parent
        for _ in $(seq 300); do
            grep -qs '^State:.[^Z]' $worker || exit 0
            sleep 0.1
        done
        exit 4"#;
    host.run(&format!("{HANGS_AT_ONCE} {script}")).expect(0, &[]);
}

/// The larger models run too, because this GPU computes nothing.
#[test]
fn the_report_survives_crashes_and_has_wrong_hashes_and_the_speed() {
    let Some(host) = Host::new("4090", 1) else { return };
    let faults = "STANDIN_DRY=1 STANDIN_CRASH=quantize_pack_sign STANDIN_MULTIPROCESSORS=2 \
                  STANDIN_FAULT=matmul_backward_weight_tc_any";
    let phrases = [
        "rmsnorm/forward/bf16/7x40 differs",
        // Of several waves.
        "matmul/forward/grid/264x520x1000 differs",
        "attention/backward/bf16/2x266x2x1x128 differs",
        "crashes the process (signal: 11",
        "CUDA error 700",
        "GPU 0 FAILED: device.self_test: this GPU does not reproduce",
        "packed documents FAILED",
        "decoding FAILED",
        "in another run on the CPU",
        "tokens/s",
        "is predicted for an H100",
        "grid FAILED",
    ];
    let report = doctor(&host, faults, 1, &phrases);
    assert!(!report.contains(host.dir.path().to_str().unwrap()), "{report}");
    assert!(!host.dir.path().join("neuroshard").exists(), "a failure is cached");
}

/// The self-test sees neither fault, because it runs on the first GPU and never exits.
#[test]
fn the_report_names_the_gpu_that_miscomputes_or_crashes_at_exit() {
    let Some(host) = Host::new("a100", 3) else { return };
    let faults = "STANDIN_FAULTY_GPU=1 STANDIN_CORRUPT=matmul_forward_grid \
                  STANDIN_CRASH_AT_EXIT=attention_forward_tc_64";
    let phrases = [
        "in another run on the CPU GPU 2 ok",
        "GPU 1 FAILED: the exit of `train` crashes the process (signal: 11",
        "all GPUs together NOT RUN",
        "grid FAILED: do not train in this profile on GPU 1 bf16 FAILED",
    ];
    let report = doctor(&host, faults, 1, &phrases);
    assert!(report.ends_with("do not train in this profile on GPU 1"), "{report}");
}

#[test]
fn the_report_says_why_there_is_no_gpu_to_test() {
    let Some(host) = Host::new("t4", 1) else { return };
    doctor(&host, "", 1, &["stand-in T4", "8.0 (Ampere) or newer is needed"]);
    host.run("STANDIN_GPUS=0 neuroshard doctor --gpu")
        .expect(1, &["error: cannot test a GPU: there is no GPU 0"]);
}

/// A GPU that computes nothing fails every case, so it also tries all fallbacks.
#[test]
fn each_profile_tests_the_kernels_that_it_uses_and_together_they_test_all() {
    let Some(host) = Host::new("h100", 1) else { return };
    let mut all_tested = BTreeSet::new();
    for (profile, foreign) in [("grid", "matmul_forward_wgmma"), ("bf16", "matmul_forward_grid")] {
        let train =
            format!("STANDIN_DRY=1 {TRAIN} --out {profile} --set numerics.profile={profile}");
        host.run(&format!("{train} {TESTED}")).expect(1, &["results in embedding, rmsnorm,"]);
        assert!(!host.dir.path().join(profile).exists());
        let tested = host.kernels("launched");
        assert!(!tested.contains(foreign), "{profile} is judged by {foreign}");

        let model = "--set model.qk_norm=true --set optim.kind=muon";
        host.run(&format!("{train} {model} --set train.sample_every=1")).expect(0, &[]);
        let used = host.kernels("launched");
        assert!(used.iter().any(|kernel| kernel.starts_with("adamw")), "{used:?}");
        assert_eq!(&used - &tested, BTreeSet::new(), "{profile}");
        all_tested.extend(tested);

        // The other tiles are tested when a tuning file selects them.
        for launch in [
            "matmul_wgmma_columns = 128",
            "matmul_wgmma = 0, matmul_mma_tile = 1",
            "matmul_wgmma = 0, matmul_mma_tile = 2",
        ] {
            let file = format!("device = 'stand-in H100'\nversion = ''\nlaunch = {{ {launch} }}");
            fs::write(host.dir.path().join("tuning.toml"), file).unwrap();
            let tuned = format!("rm -rf {profile}; {train} --set device.tuning=tuning.toml");
            host.run(&format!("{tuned} {TESTED}")).expect(1, &["results in embedding, rmsnorm,"]);
            all_tested.extend(host.kernels("launched"));
        }
    }
    let mut untested = &host.kernels("loaded") - &all_tested;
    // These only measure the peak FLOP/s.
    untested.retain(|kernel| !kernel.starts_with("ceiling_"));
    assert_eq!(untested, BTreeSet::new());
}

#[test]
fn a_faulty_kernel_without_a_fallback_stops_the_run() {
    let Some(host) = Host::new("4090", 1) else { return };
    if !is_full_run() {
        return println!("SKIPPED full-only: it runs the self-test twice");
    }
    let train = format!("{TRAIN} --out run {BF16} {TESTED}");
    host.run(&format!("STANDIN_CORRUPT=rmsnorm_forward_bf16 {train}"))
        .expect(1, &["results in rmsnorm: rmsnorm/forward/bf16/7x40 differs", "--gpu"]);
    // A failure is not cached.
    host.run(&train).expect(0, &[]).without("warning");
}

#[test]
fn out_of_memory_is_not_reported_as_a_faulty_gpu() {
    let Some(host) = Host::new("a100", 1) else { return };
    let phrases = ["self-test could not run", "cannot allocate", "nvidia-smi"];
    let ran = host.run(&format!("STANDIN_MEMORY=1000 {TRAIN} --out run {TESTED}"));
    ran.expect(1, &phrases).without("does not reproduce");
    assert!(!host.dir.path().join("neuroshard").exists(), "the result is cached");
}

/// A tensor core with 23 fraction bits is none that we know, but it sums the grid exactly. A pass
/// takes long, so the same one shows what is cached for the kernels of a folder.
#[test]
fn an_unknown_tensor_core_passes_in_grid_and_the_pass_holds_only_for_that_code() {
    let Some(host) = Host::new("5090", 1) else { return };
    copy_kernels(&host);
    add_kernel(&host, "first");
    let train = format!("{TRAIN} {TESTED} --set numerics.profile=grid --out");
    let waived = "--set device.self_test=false";
    let faults = "STANDIN_FRACTION_BITS=23 STANDIN_CORRUPT=attention_forward_tc_64";
    let ran = host.run(&format!("{faults} {FROM_FOLDER} {train} run {waived}"));
    assert!(host.kernels("loaded").contains("first"));
    assert_eq!(ran.text.matches("warning").count(), 1, "{}", ran.text);
    let ran = ran.expect(0, &["warning: using the kernels in", "swiglu.cu"]);
    assert_eq!(ran.state_hash(), host.cpu_hash(TESTED));

    // A GPU that computes nothing passes only from the cache.
    let dry = format!("STANDIN_DRY=1 {FROM_FOLDER} {train}");
    host.run(&format!("{dry} again")).expect(0, &["warning: using the kernels in"]);
    host.run(&format!("STANDIN_DRY=1 {train} embedded")).expect(1, &["does not reproduce"]);
    add_kernel(&host, "second");
    host.run(&format!("{dry} edited {waived}")).expect(1, &["mine do not reproduce"]);
}

#[test]
fn a_tensor_core_with_one_bit_too_few_has_inexact_sums() {
    let Some(host) = Host::new("h100", 1) else { return };
    let program = env::current_exe().unwrap();
    let script = format!("{program:?} --ignored --exact standin::self_test::sums_are_exact");
    host.run(&format!("STANDIN_FRACTION_BITS=23 {script}")).expect(0, &["1 passed"]);
    host.run(&format!("STANDIN_FRACTION_BITS=22 {script}")).expect(101, &["are inexact"]);
}

#[test]
#[ignore = "child-process: the test above starts it"]
fn sums_are_exact() {
    let device = backend::Config { kind: DeviceKind::Cuda, ..Default::default() };
    let sums = ExactSums::measure(backend::select(&device).unwrap().as_ref()).unwrap();
    assert!(sums.has_passed(), "{sums}");
}
