//! Kernel benchmarks: `cargo bench --bench suite -- ops` runs `op/pass/dtype/shape` at preset
//! shapes, on one thread and on all. A filter selects cases. `neuroshard bench` compares
//! the same cases with the roofline. As a test (`cargo test --benches`) each runs once, tiny.

use std::sync::OnceLock;
use std::time::Duration;

use criterion::{BenchmarkId, Criterion, Throughput};
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::cases::{Bound, Case, Selection};
use neuroshard_kernels::ops::Profile;
use neuroshard_model::Config;
use neuroshard_train::bench::model_shapes;

/// Shapes of these presets, for a micro-batch of this many tokens.
fn selection() -> Selection {
    let (presets, tokens): (&[&str], _) =
        if as_test() { (&["nano"], 4) } else { (&["tiny", "125m"], 1024) };
    let model = |preset: &&str| {
        let config = Config { preset: Some((*preset).into()), ..Config::default() };
        model_shapes(preset, &config.dims().unwrap())
    };
    let models = presets.iter().map(model).collect();
    let precisions = vec![Profile::F32, Profile::Grid];
    Selection { precisions, models, tokens, seq_len: tokens / 2, ..Selection::default() }
}

/// Whether this runs as a test. Cargo passes `--bench` only to benchmarks.
fn as_test() -> bool {
    !std::env::args().any(|arg| arg == "--bench")
}

/// The fastest level. Detected once, because detection runs a measurement.
fn level() -> SimdLevel {
    static LEVEL: OnceLock<SimdLevel> = OnceLock::new();
    *LEVEL.get_or_init(SimdLevel::best)
}

/// Kernels of the fastest level: on one thread and, if there are more cores, on all.
fn cpus() -> Vec<Cpu> {
    let all = Cpu::new(level(), 0).unwrap();
    let one = Cpu::new(level(), 1).unwrap();
    if all.threads() > 1 { vec![one, all] } else { vec![one] }
}

fn run(cases: &[Case]) {
    let mut criterion = Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(1))
        .configure_from_args();
    let cpus = cpus();
    for cases in cases.chunk_by(|a, b| a.op == b.op) {
        let mut group = criterion.benchmark_group(cases[0].op);
        for (case, cpu) in cases.iter().flat_map(|case| cpus.iter().map(move |cpu| (case, cpu))) {
            if let Err(why) = case.prepare(cpu).and_then(|mut prepared| prepared.run(cpu)) {
                eprintln!("SKIPPED unsupported-case: {case:?}: {why}");
                continue;
            }
            group.throughput(match case.bound {
                Bound::Copy => Throughput::Bytes(case.bytes()),
                Bound::Matmul(_) => Throughput::Elements(case.flops),
            });
            let name = format!("{}/{}/{} {}", case.pass, case.dtype(), case.shape, case.place);
            let id = BenchmarkId::new(name, format!("{}x{}", cpu.level(), cpu.threads()));
            group.bench_function(id, |bencher| {
                let mut prepared = case.prepare(cpu).unwrap();
                bencher.iter(|| prepared.run(cpu).unwrap());
            });
        }
        group.finish();
    }
    criterion.final_summary();
}

pub fn main() {
    run(&selection().cases().unwrap());
}
