//! Predicts how work on the CPU scales to 16 and 64 cores, from traces that one core records:
//! `cargo bench --bench suite -- scaling [WORKLOAD...]`.
//!
//! With `--check`, it instead compares the predicted speedup on two cores with the real one, which
//! needs an idle machine.
//!
//! Every operation is split as it would be for that many threads, and one thread records the CPU
//! time of each task. A model of the machine (`machine.rs`) then gives each task to the next free
//! core. It assumes that every core is as fast as this one, so expect less on a real machine.

mod machine;
mod recorder;
mod trace;
mod workloads;

use std::collections::BTreeMap;
use std::time::Instant;

use clap::{Parser, ValueEnum};
use machine::{Cost, Machine};
use neuroshard_kernels::backend::cpu::{Cpu, SimdLevel};
use neuroshard_kernels::ops::{Kernels, Precision};

#[derive(Parser)]
struct Args {
    /// Default: all.
    workloads: Vec<WorkloadName>,
    /// The preset.
    #[arg(long, default_value = "125m")]
    model: String,
    /// Megabytes of text for data preparation.
    #[arg(long, default_value_t = 64.0)]
    megabytes: f64,
    /// Compare the predicted speedup of two threads over one with the measured one.
    #[arg(long)]
    check: bool,
    /// Set by `cargo bench`. Without it, this is a test with small inputs.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum WorkloadName {
    Training,
    Prefill,
    Decoding,
    OuterStep,
    DataPreparation,
}

/// The predicted costs of a workload, by operation.
type Prediction = BTreeMap<String, Cost>;

/// Something whose time is predicted.
trait Workload {
    /// Records it, and returns a prediction for each of `machines`.
    fn predict(&self, machines: &[Machine]) -> Vec<Prediction>;

    /// Its real time in seconds on `threads` threads.
    fn measure(&self, threads: usize) -> f64;
}

pub fn main() {
    let args = Args::parse();
    machine::check_scheduler();
    let mut sizes = match args.bench {
        true => workloads::Sizes::new(&args.model, args.megabytes),
        false => workloads::Sizes::small(),
    };
    let is_chosen =
        |name: &&WorkloadName| args.workloads.is_empty() || args.workloads.contains(name);
    if args.check {
        sizes.micro_batches = 2;
        let peak = |threads| cpu(threads).peak_flops(Precision::Grid);
        println!("two threads have {:.2} times the peak FLOP/s of one", peak(2) / peak(1));
    }
    for name in WorkloadName::value_variants().iter().filter(is_chosen) {
        let (title, workload) = workloads::create(*name, &sizes);
        println!("\n{title}");
        if args.check || !args.bench {
            check(workload.as_ref(), if args.bench { CHECK_RUNS } else { 1 });
        }
        if !args.check {
            report(workload.as_ref());
        }
    }
}

/// Prints the predictions for 1, 16 and 64 cores.
fn report(workload: &dyn Workload) {
    let machines = [1, 16, 64].map(Machine::with_cores);
    let predictions = workload.predict(&machines);
    let totals: Vec<Cost> = predictions.iter().map(total).collect();
    let columns = ["1 core: ms", "16: ms", "efficiency", "64: ms", "efficiency"];
    println!("  {:24}{}", "predicted", columns.map(|it| format!("{it:>12}")).concat());
    let print_row = |name: &str, costs: Vec<Cost>| {
        print!("  {name:24}{:12.1}", costs[0].wall_s * 1e3);
        for (cost, machine) in costs.iter().zip(&machines).skip(1) {
            let efficiency = costs[0].wall_s / (cost.wall_s * machine.cores as f64);
            print!("{:12.1}{:11.0}%", cost.wall_s * 1e3, 100.0 * efficiency);
        }
        println!();
    };
    for name in predictions[0].keys().filter(|_| predictions[0].len() > 1) {
        print_row(
            name,
            predictions.iter().map(|it| it.get(name).copied().unwrap_or_default()).collect(),
        );
    }
    print_row("total", totals.clone());
    for (cost, machine) in totals.iter().zip(&machines).skip(1) {
        let busy = cost.cpu_s / (cost.wall_s * machine.cores as f64);
        assert!(busy > 0.0 && busy <= 1.0, "no schedule beats perfect balance: {busy}");
        println!(
            "  {} cores are busy {:.0}% of the time, with {:.2} times the work of one; {:.0}% of \
             the time is serial, and {:.0}% is added by memory",
            machine.cores,
            100.0 * busy,
            cost.cpu_s / totals[0].cpu_s,
            100.0 * cost.serial_s / cost.wall_s,
            100.0 * cost.memory_s / cost.wall_s,
        );
    }
}

/// Prints the predicted and the measured speedup of two threads, each as the median of `runs`.
fn check(workload: &dyn Workload, runs: usize) {
    let median = |speedup: &dyn Fn() -> f64| {
        let mut all: Vec<f64> = (0..runs).map(|_| speedup()).collect();
        all.sort_by(f64::total_cmp);
        all[runs / 2]
    };
    let predicted = median(&|| {
        let predictions = workload.predict(&[1, 2].map(Machine::with_cores));
        total(&predictions[0]).wall_s / total(&predictions[1]).wall_s
    });
    let measured = median(&|| workload.measure(1) / workload.measure(2));
    let error = 100.0 * (predicted / measured - 1.0);
    println!("  two threads: predicted {predicted:.2}, measured {measured:.2} ({error:+.0}%)");
}

fn total(prediction: &Prediction) -> Cost {
    prediction.values().fold(Cost::default(), |sum, cost| sum.plus(*cost, 1.0))
}

fn cpu(threads: usize) -> Cpu {
    Cpu::new(SimdLevel::best(), threads).unwrap()
}

/// The wall time of `work`, in seconds.
fn time(work: impl FnOnce()) -> f64 {
    let start = Instant::now();
    work();
    start.elapsed().as_secs_f64()
}

const CHECK_RUNS: usize = 3;
