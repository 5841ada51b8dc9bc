//! Describes the machine: processor, memory, and their measured speed. Takes about a second.

use std::fs;

use crate::backend;
use crate::backend::cpu::SimdLevel;
use crate::bench::Bound;
use crate::bench::Ceilings;
use crate::bench::Effort;
use crate::ops::Precision;
use crate::parallel;
use crate::plot::format_si;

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
    let cores = match allowed < all {
        true => format!("this process may use {allowed} of {all} hardware threads"),
        false => format!("{all} hardware thread{}", if all == 1 { "" } else { "s" }),
    };
    format!("{}, {cores}", name_in(&text).unwrap_or(std::env::consts::ARCH))
}

/// The processor's name in `/proc/cpuinfo`. Some architectures have none.
fn name_in(cpuinfo: &str) -> Option<&str> {
    let line = cpuinfo.lines().find(|line| line.starts_with("model name"))?;
    Some(line.split_once(':')?.1.trim()).filter(|name| !name.is_empty())
}

/// The instruction set that `auto` chooses, and the others.
fn levels() -> String {
    let best = SimdLevel::best();
    let others: Vec<_> = SimdLevel::available().iter().map(|level| level.name()).collect();
    let slow = if best == SimdLevel::PORTABLE {
        "; no AVX2: kernels are several times slower"
    } else {
        ""
    };
    format!("{best} (device.level = \"auto\"), of {}{slow}", others.join(", "))
}

/// The NUMA nodes with their CPUs. `None` if there is only one or the system does not report them.
fn nodes() -> Option<String> {
    let entries = fs::read_dir("/sys/devices/system/node").ok()?.flatten();
    let number = |name: &str| name.strip_prefix("node")?.parse::<usize>().ok();
    let mut nodes: Vec<(usize, String)> = entries
        .filter_map(|entry| {
            let number = number(entry.file_name().to_str()?)?;
            let cpus = fs::read_to_string(entry.path().join("cpulist")).ok()?;
            Some((number, cpus.trim().to_owned()))
        })
        .collect();
    nodes.sort();
    let words = nodes.iter().map(|(number, cpus)| match cpus.is_empty() {
        true => format!("node {number} without CPUs"),
        false => format!("node {number}: CPUs {cpus}"),
    });
    let words = words.collect::<Vec<_>>().join("; ");
    match nodes.len() {
        0 => None,
        1 => Some(format!("one node; {words}")),
        n => Some(format!("{n} nodes; {words}; one rank for each is fastest")),
    }
}

/// Total memory, and how much this process may still use.
fn memory() -> Option<String> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: f64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    let left = parallel::available_bytes()? as f64;
    let gib = f64::from(1u32 << 30);
    Some(format!("{:.1} GiB, {:.1} GiB left for this process", kib * 1024.0 / gib, left / gib))
}

/// Measures copies and multiply-adds with all threads.
fn speed() -> Option<String> {
    let kernels = backend::select(&backend::Config::cpu()).ok()?;
    let mut ceilings = Ceilings::new(kernels.as_ref(), &Effort::BRIEF).ok()?;
    let copy = ceilings.rate(kernels.as_ref(), Bound::Copy).ok()?;
    let products = ceilings.rate(kernels.as_ref(), Bound::Matmul(Precision::F32)).ok()?;
    Some(format!(
        "{} copied (reads and writes), {} of multiply-adds in f32, measured now",
        format_si(copy, "B/s"),
        format_si(products, "FLOP/s")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_processor_has_a_name_where_the_kernel_tells() {
        let text = "processor\t: 0\nmodel name\t: AMD EPYC 9654 96-Core Processor\n";
        assert_eq!(name_in(text), Some("AMD EPYC 9654 96-Core Processor"));
        assert_eq!(name_in("processor : 0\nBogoMIPS : 50\n"), None);
        assert_eq!(name_in("model name :\n"), None);
    }
}
