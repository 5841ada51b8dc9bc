//! The self-test, on GPUs with faulty kernels.

use std::fs;

use neuroshard_kernels::backend::{self, DeviceKind};
use neuroshard_train::bench::ExactSums;

use super::{Host, TRAIN, is_full_run};

const TESTED: &str = "--set device.self_test=true --set train.batch_sequences=1 \
                      --set train.steps=1 --set optim.kind=adamw";

#[test]
fn a_faulty_fast_kernel_is_replaced_and_the_result_is_cached() {
    let Some(host) = Host::new("h100", 1) else { return };
    let faulty = "STANDIN_CORRUPT=attention_backward_queries_wgmma_64";
    let report = ["H100", "attention      FALLBACK", "matmul         matches", "can train"];
    host.run(&format!("{faulty} neuroshard doctor --gpu")).expect(0, &report);
    let loaded = host.kernels("loaded");
    let launched = host.kernels("launched");
    let has_results = |it: &&String| !it.starts_with("ceiling_");
    let untested: Vec<_> = loaded.difference(&launched).filter(has_results).collect();
    // An H100 needs these only as a fallback, and tests them then.
    let passes = ["backward_input", "backward_weight", "forward"];
    assert_eq!(untested, Vec::from_iter(&passes.map(|pass| format!("matmul_{pass}_grid"))));

    let ran = host.run(&format!("{faulty} {TRAIN} {TESTED}"));
    let launched = host.kernels("launched");
    assert!(!launched.contains("matmul_backward_weight_f32"), "the self-test ran again");
    assert!(
        launched.contains("matmul_forward_wgmma") && launched.contains("attention_forward_tc_64")
    );
    let hash = ran.expect(0, &["warning: the fastest attention kernels"]).state_hash();
    let healthy = host.single_gpu_hash(&format!("{TESTED} --set device.self_test=false"));
    assert_eq!(hash, healthy);
    // Inference cannot skip the self-test, which is too slow to run again.
    super::inference::assert_matches_cpu(&host, "single");
}

#[test]
fn a_faulty_kernel_without_a_fallback_stops_the_run_with_a_report() {
    let Some(host) = Host::new("4090", 1) else { return };
    // A GPU that computes nothing fails much sooner.
    let (fault, ops) = match is_full_run() {
        true => ("STANDIN_CORRUPT=rmsnorm_forward_bf16", "results in rmsnorm."),
        false => ("STANDIN_DRY=1", "results in embedding, rmsnorm,"),
    };
    let text =
        host.run(&format!("{fault} {TRAIN} --out run {TESTED}")).expect(1, &[ops, "--gpu"]).text;
    assert!(!host.dir.path().join("run").exists());
    let path = text.split_once("saved in ").unwrap().1.split_once(". Until").unwrap().0;
    let report = fs::read_to_string(path).unwrap();
    assert!(
        report.contains("RTX 4090") && report.contains("rmsnorm/forward/bf16/7x40"),
        "{report}"
    );
    if is_full_run() {
        // A failure is not cached.
        host.run(&format!("{TRAIN} --out run {TESTED}")).expect(0, &[]).without("warning");
    }
}

#[test]
fn out_of_memory_is_not_reported_as_a_faulty_gpu() {
    let Some(host) = Host::new("a100", 1) else { return };
    let phrases = ["self-test could not run", "cannot allocate", "nvidia-smi"];
    let ran = host.run(&format!("STANDIN_MEMORY=1000 {TRAIN} --out run {TESTED}"));
    ran.expect(1, &phrases).without("does not reproduce");
    assert!(!host.dir.path().join("neuroshard").exists(), "the result is cached");
}

/// A tensor core with 23 fraction bits is none that we know, but it sums the grid exactly.
#[test]
fn an_unknown_tensor_core_passes_and_has_the_cpus_bits_in_grid() {
    let Some(host) = Host::new("5090", 1) else { return };
    let train = format!("{TRAIN} --out run {TESTED} --set numerics.profile=grid");
    let ran = host.run(&format!("STANDIN_FRACTION_BITS=23 {train}"));
    assert_eq!(ran.without("warning").state_hash(), host.cpu_hash(TESTED));
}

#[test]
fn a_tensor_core_with_one_bit_too_few_has_inexact_sums() {
    let Some(host) = Host::new("h100", 1) else { return };
    let program = std::env::current_exe().unwrap();
    let script = format!("{program:?} --ignored --exact standin::self_test::sums_are_exact");
    host.run(&format!("STANDIN_FRACTION_BITS=23 {script}")).expect(0, &["1 passed"]);
    host.run(&format!("STANDIN_FRACTION_BITS=22 {script}")).expect(101, &["sums are inexact"]);
}

#[test]
#[ignore = "child-process: the test above starts it"]
fn sums_are_exact() {
    let device = backend::Config { kind: DeviceKind::Cuda, ..Default::default() };
    let sums = ExactSums::measure(backend::select(&device).unwrap().as_ref()).unwrap();
    assert!(sums.has_passed(), "{sums}");
}
