//! The cases of `neuroshard bench`: all run, count bytes and FLOPs correctly, and detect faults.

use std::cell::Cell;
use std::sync::Arc;

use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::cases::equal::{BitComparison, check};
use neuroshard_kernels::cases::{Case, CaseTensor, Fill, OPERATIONS, Selection, Traffic};
use neuroshard_kernels::ops::{Kernels, Precision, elementwise};
use neuroshard_kernels::tensor::DType;
use neuroshard_train::bench::sweep::{SweepError, sweep};
use neuroshard_train::bench::{
    BenchRow, Ceilings, Effort, Measured, MeasuredOn, measure, model_shapes,
};
use neuroshard_train::model::Config;

const ON_CPUS: [Precision; 2] = [Precision::F32, Precision::Grid];

fn nano(tokens: usize) -> Selection {
    let dims = Config::default().dims().unwrap();
    Selection {
        precisions: ON_CPUS.into(),
        models: vec![model_shapes("nano", &dims)],
        tokens,
        seq_len: tokens / 2,
        ..Selection::default()
    }
}

fn cpu(level: SimdLevel) -> Cpu {
    Cpu::new(level, 2).unwrap()
}

/// The case of `op` and `pass` at one shape, in f32.
fn one(op: &str, pass: &str, shape: &[usize]) -> Case {
    let mut selection = nano(2);
    selection.precisions.truncate(1);
    selection.shapes = vec![shape.to_vec()];
    let found = selection.cases().unwrap().into_iter().find(|c| (c.op, c.pass) == (op, pass));
    found.unwrap()
}

#[test]
fn every_operation_is_measured_at_a_models_shapes() {
    let cpu = cpu(SimdLevel::best());
    let effort = Effort::QUICK;
    let mut ceilings = Ceilings::new(&cpu, &effort).unwrap();
    let cases = nano(6).cases().unwrap();
    for (op, ..) in OPERATIONS {
        assert!(cases.iter().any(|case| case.op == op), "{op} has no case");
    }
    for case in &cases {
        let measured = measure(&cpu, case, &mut ceilings, &effort).unwrap();
        let row = BenchRow::new(case, &measured, &MeasuredOn::new("test".into()));
        assert!(row.bytes > 0 && row.ceiling > 0.0 && row.pct > 0.0, "{row:?}");
        assert!(row.ms_p20 <= row.ms_p50 && row.ms_p50 <= row.ms_p80, "{row:?}");
        assert!(row.place.starts_with("nano"), "{row:?}");
    }
}

#[test]
fn bytes_and_flops_follow_the_conventions() {
    // 4 B H T T D, of which the causal half; backward 2.5 times that.
    let shape = [2, 64, 6, 2, 32];
    let forward = 4 * 2 * 6 * 64 * 64 * 32 / 2;
    assert_eq!(one("attention", "forward", &shape).flops, forward);
    assert_eq!(one("attention", "backward", &shape).flops, forward * 5 / 2);
    let matmul = one("matmul", "backward_weight", &[10, 20, 30]);
    assert_eq!((matmul.flops, matmul.bytes()), (12_000, 4 * (200 + 300 + 600)));
    // Input and output, one weight per column, one rstd per row.
    assert_eq!(one("rmsnorm", "forward", &[10, 20]).bytes(), 4 * (2 * 200 + 20 + 10));
    // Parameter and both moments are read and written, the gradient is read.
    assert_eq!(one("adamw", "update", &[100]).bytes(), 4 * 7 * 100);
}

#[test]
fn unknown_operations_and_shapes_are_rejected() {
    let named = Selection { ops: vec!["matmull".into()], ..nano(2) };
    assert!(named.cases().unwrap_err().to_string().contains("matmul (NxIxO)"));
    let shaped = Selection { shapes: vec![vec![1; 4]], ..nano(2) };
    assert!(shaped.cases().unwrap_err().to_string().contains("no operation has such a shape"));
}

#[test]
fn ragged_shapes_match_bitwise_on_two_levels() {
    let best = cpu(SimdLevel::best());
    let portable = cpu(SimdLevel::PORTABLE);
    for case in Selection::ragged(ON_CPUS.into()).cases().unwrap() {
        let verdict = check(&best, Some(&portable), &case, 2).unwrap();
        assert!(matches!(verdict, BitComparison::Equal(_)), "{case:?}: {verdict:?}");
    }
}

/// A case whose call writes the result of `value`.
fn planted(value: impl Fn(&dyn Kernels) -> f32 + 'static) -> Case {
    let spec = CaseTensor {
        dtype: DType::F32,
        shape: vec![5],
        fill: Fill::Numbers,
        traffic: Traffic::Written,
    };
    Case::new("planted", "fill", Precision::F32, &[5], [spec], move |kernels, [out]| {
        elementwise::fill(kernels, out.view_mut(), value(kernels))
    })
}

#[test]
fn nondeterministic_run_is_detected() {
    let best = cpu(SimdLevel::best());
    let calls = Cell::new(0);
    let case = planted(move |_| {
        calls.set(calls.get() + 1);
        if calls.get() == 3 { 1.0000001 } else { 1.0 }
    });
    assert_eq!(check(&best, None, &case, 4).unwrap(), BitComparison::Nondeterministic { run: 3 });
}

#[test]
fn device_mismatch_is_detected() {
    let one = Cpu::new(SimdLevel::PORTABLE, 1).unwrap();
    let two = Cpu::new(SimdLevel::PORTABLE, 2).unwrap();
    let case = planted(|kernels| if kernels.describe().contains("2 threads") { 0.0 } else { -0.0 });
    assert_eq!(check(&one, Some(&two), &case, 2).unwrap(), BitComparison::Differs);
    assert!(matches!(check(&one, Some(&one), &case, 2).unwrap(), BitComparison::Equal(_)));
}

#[test]
fn quantiles_are_nearest_ranks() {
    let measured = Measured { seconds: vec![1.0, 2.0, 3.0, 4.0, 5.0], ceiling: 1.0 };
    assert_eq!([0.2, 0.5, 0.8].map(|share| measured.quantile(share)), [1.0, 3.0, 4.0]);
    let measured = Measured { seconds: vec![7.0], ceiling: 1.0 };
    assert_eq!(measured.quantile(0.2), 7.0);
}

/// Uses the thread count as a stand-in launch parameter.
fn of_threads(threads: usize) -> Arc<dyn Kernels> {
    Arc::new(Cpu::new(SimdLevel::PORTABLE, threads).unwrap())
}

#[test]
fn sweep_picks_among_matching_variants_and_reports_mismatches() {
    let case = one("swiglu", "forward", &[7, 40]);
    let choice = sweep(&[&case], &[1, 2], 1, &of_threads, &Effort::QUICK).unwrap();
    assert_eq!(choice.times.iter().map(|(value, _)| *value).collect::<Vec<_>>(), [1, 2]);
    assert!([1, 2].contains(&choice.value));
    let case = planted(|kernels| if kernels.describe().contains("2 threads") { 0.5 } else { 0.25 });
    let found = sweep(&[&case], &[1, 2], 1, &of_threads, &Effort::QUICK);
    assert!(matches!(found, Err(SweepError::Unequal { value: 2, default: 1, .. })), "{found:?}");
}
