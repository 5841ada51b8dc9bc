//! The trace of a computation, and the prediction that follows from it.

use std::collections::HashMap;

use super::Prediction;
use super::machine::{Machine, Segment};

/// An operation, and whatever its caller does until the next one begins.
#[derive(Debug, Default)]
pub struct Operation {
    pub name: String,
    /// Bytes that it reads plus bytes that it writes, if it accesses each argument only once.
    pub bytes: usize,
    pub work: Task,
}

/// A task, or all the work of an operation.
#[derive(Debug, Default)]
pub struct Task {
    /// Its CPU time outside its regions.
    pub segments: Vec<Segment>,
    pub regions: Vec<Region>,
}

/// Tasks that may run at the same time. What follows begins when all of them are done.
#[derive(Debug, Default)]
pub struct Region {
    pub threads_per_task: usize,
    /// In the order in which threads take them.
    pub tasks: Vec<Task>,
    /// The CPU time of other threads meanwhile, which counts as one more task.
    pub background_s: f64,
}

impl Task {
    fn serial_s(&self) -> f64 {
        self.segments.iter().map(|(seconds, _)| seconds).sum()
    }

    fn cpu_s(&self) -> f64 {
        let region_s =
            |it: &Region| it.background_s + it.tasks.iter().map(Self::cpu_s).sum::<f64>();
        self.serial_s() + self.regions.iter().map(region_s).sum::<f64>()
    }

    fn parallel_s(&self, machine: &Machine) -> f64 {
        let region_s = |region: &Region| {
            let inner = Machine { cores: region.threads_per_task.min(machine.cores), ..*machine };
            let outer = Machine { cores: machine.cores / inner.cores, ..*machine };
            let task = |it: &Self| [&it.segments[..], &[(it.parallel_s(&inner), None)]].concat();
            let mut tasks = vec![vec![(region.background_s, None)]];
            tasks.extend(region.tasks.iter().map(task));
            outer.region_s(&tasks)
        };
        self.regions.iter().map(region_s).sum()
    }
}

/// Adds `times` repetitions of `trace` on `machine` to `prediction`.
pub fn add_trace(prediction: &mut Prediction, machine: &Machine, trace: &[Operation], times: f64) {
    for Operation { name, bytes, work } in trace {
        let cost = machine.cost(work.serial_s(), work.parallel_s(machine), work.cpu_s(), *bytes);
        // How a matmul is divided into operations depends on the number of threads.
        let name = if name.starts_with("matmul") { "matmul" } else { name };
        let sum = prediction.entry(name.to_owned()).or_default();
        *sum = sum.plus(cost, times);
    }
}

/// On a busy machine, an interrupt or another program makes single tasks slow, and the slowest task
/// decides the time of a region. So among operations of the same size, each segment takes its
/// median time. These are then scaled, so that the CPU time of the trace stays what it was.
pub fn remove_outliers(trace: &mut [Operation]) {
    let mut kinds: HashMap<_, Vec<Vec<&mut f64>>> = HashMap::new();
    for Operation { name, bytes, work } in trace {
        let counts: Vec<_> = work.regions.iter().map(|region| region.tasks.len()).collect();
        let tasks = work.regions.iter_mut().flat_map(|region| &mut region.tasks);
        let times: Vec<_> = tasks.flat_map(|it| &mut it.segments).map(|it| &mut it.0).collect();
        kinds.entry((name, *bytes, counts, times.len())).or_default().push(times);
    }
    for mut operations in kinds.into_values() {
        let median = |segment: usize| {
            let mut times: Vec<_> = operations.iter().map(|times| *times[segment]).collect();
            times.sort_by(f64::total_cmp);
            times[(times.len() - 1) / 2]
        };
        let medians: Vec<_> = (0..operations[0].len()).map(median).collect();
        let recorded: f64 = operations.iter().flatten().map(|time| **time).sum();
        let typical = medians.iter().sum::<f64>() * operations.len() as f64;
        if typical == 0.0 {
            continue;
        }
        let factor = recorded / typical;
        for times in &mut operations {
            for (time, median) in times.iter_mut().zip(&medians) {
                **time = median * factor;
            }
        }
    }
}
