//! The lines of `doctor` about the host: CPU, memory and measured throughput. Takes about a second.

use std::fs;

use neuroshard_base::units::format_si;
use neuroshard_collective::{format_list, numa_nodes};
use neuroshard_kernels::backend;
use neuroshard_kernels::backend::cpu::SimdLevel;
use neuroshard_kernels::cases::Bound;
use neuroshard_kernels::ops::Profile;
use neuroshard_train::bench::{Ceilings, Effort, processor_name};
use neuroshard_train::parallel;

/// The lines about the machine, each with a heading and a text.
pub fn describe() -> Vec<(&'static str, String)> {
    let mut lines = vec![("CPU", processor()), ("level", levels())];
    lines.extend(nodes().map(|words| ("NUMA", words)));
    lines.extend(memory().map(|words| ("memory", words)));
    lines.extend(speed().map(|words| ("speed", words)));
    lines
}

/// The name of the processor, and the cores that this process may use.
fn processor() -> String {
    let text = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let allowed = std::thread::available_parallelism().map_or(1, usize::from);
    let all = text.lines().filter(|line| line.starts_with("processor")).count().max(allowed);
    let cores = if allowed < all {
        format!("this process may use {allowed} of {all} hardware threads")
    } else {
        format!("{all} hardware thread{}", if all == 1 { "" } else { "s" })
    };
    format!("{}, {cores}", processor_name().as_deref().unwrap_or(std::env::consts::ARCH))
}

/// The instruction set that `auto` chooses, and the others.
fn levels() -> String {
    let best = SimdLevel::best();

    let slow = if best == SimdLevel::PORTABLE {
        "; no AVX2: kernels are several times slower"
    } else {
        ""
    };
    format!("{best} (device.level = \"auto\"), of {}{slow}", SimdLevel::available_names())
}

/// The NUMA nodes with their CPUs. `None` if there is only one or the system does not report them.
fn nodes() -> Option<String> {
    let nodes = numa_nodes();
    let words = nodes.iter().map(|(number, cpus)| match &cpus[..] {
        [] => format!("node {number} without CPUs"),
        cpus => format!("node {number}: CPUs {}", format_list(cpus)),
    });
    let words = words.collect::<Vec<_>>().join("; ");
    // On a GH200, the GPU's memory is eight more nodes.
    match nodes.iter().filter(|(_, cpus)| !cpus.is_empty()).count() {
        0 => None,
        1 => Some(format!("one node; {words}")),
        n => Some(format!("{n} nodes; {words}; one rank per node is fastest")),
    }
}

/// Total memory, and how much this process may still use.
fn memory() -> Option<String> {
    let gib = |bytes: u64| bytes as f64 / f64::from(1u32 << 30);
    let total = gib(parallel::total_bytes()?);
    let left = gib(parallel::available_bytes()?);
    Some(format!("{total:.1} GiB, {left:.1} GiB available to this process"))
}

/// Measures memory bandwidth and peak FLOP/s with all threads.
fn speed() -> Option<String> {
    let kernels = backend::select(&backend::Config::cpu()).ok()?;
    let mut ceilings = Ceilings::new(kernels.as_ref(), &Effort::BRIEF).ok()?;
    let copy = ceilings.rate(kernels.as_ref(), Bound::Copy).ok()?;
    let peak = ceilings.rate(kernels.as_ref(), Bound::Matmul(Profile::F32)).ok()?;
    Some(format!(
        "{} memory bandwidth (reads and writes), {} peak in f32, measured now",
        format_si(copy, "B/s"),
        format_si(peak, "FLOP/s")
    ))
}
