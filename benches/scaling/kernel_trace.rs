//! Predictions from the traces of the CPU kernels.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_kernels::backend::cpu::{Cpu, RecordedOperation, Recorder, SimdLevel, TaskSegment};

use super::Prediction;
use super::machine::{Machine, Segment};

/// Kernels that record their tasks.
pub struct RecordingCpu {
    pub cpu: Arc<Cpu>,
    recorder: Arc<Recorder>,
}

impl RecordingCpu {
    pub fn new() -> Self {
        let recorder = Arc::new(Recorder::new());
        let cpu = Cpu::recording(SimdLevel::best(), recorder.clone()).unwrap();
        Self { cpu: Arc::new(cpu), recorder }
    }

    /// The trace of `work`, which is split for the cores of `machine`.
    pub fn record(&self, machine: &Machine, work: impl FnOnce()) -> Vec<RecordedOperation> {
        self.recorder.restart(machine.cores);
        work();
        let mut trace = self.recorder.take_trace();
        remove_outliers(&mut trace);
        trace
    }
}

/// Adds `times` repetitions of `trace` on `machine` to `prediction`.
pub fn add_trace(
    prediction: &mut Prediction,
    machine: &Machine,
    trace: &[RecordedOperation],
    times: f64,
) {
    let segment = |it: &TaskSegment| -> Segment { (it.time.as_secs_f64(), it.ordered_sum) };
    for operation in trace {
        let serial_s = operation.serial.as_secs_f64();
        let mut parallel_s = 0.0;
        let mut cpu_s = serial_s;
        for region in &operation.regions {
            let tasks = region.tasks.iter().map(|task| task.iter().map(segment).collect());
            let tasks: Vec<Vec<_>> = tasks.collect();
            parallel_s += machine.region_s(&tasks);
            cpu_s += tasks.iter().flatten().map(|(seconds, _)| seconds).sum::<f64>();
        }
        let cost = machine.cost(serial_s, parallel_s, cpu_s, operation.bytes);
        // How a matmul is divided into operations depends on the number of threads.
        let name = if operation.name.starts_with("matmul") { "matmul" } else { operation.name };
        let sum = prediction.entry(name).or_default();
        *sum = sum.plus(cost, times);
    }
}

/// On a busy machine, an interrupt or another program makes single tasks slow, and the slowest task
/// decides the time of a region. So among operations of the same size, each segment takes its
/// median time. These are then scaled, so that the CPU time of the trace stays what it was.
fn remove_outliers(trace: &mut [RecordedOperation]) {
    let mut kinds: HashMap<_, Vec<Vec<&mut Duration>>> = HashMap::new();
    for operation in trace {
        let tasks: Vec<_> = operation.regions.iter().map(|region| region.tasks.len()).collect();
        let segments = operation.regions.iter_mut().flat_map(|it| it.tasks.iter_mut().flatten());
        let times: Vec<_> = segments.map(|segment| &mut segment.time).collect();
        kinds.entry((operation.name, operation.bytes, tasks, times.len())).or_default().push(times);
    }
    for mut operations in kinds.into_values() {
        let median = |segment: usize| {
            let mut times: Vec<_> = operations.iter().map(|times| *times[segment]).collect();
            times.sort();
            times[(times.len() - 1) / 2]
        };
        let medians: Vec<_> = (0..operations[0].len()).map(median).collect();
        let recorded: Duration = operations.iter().flatten().map(|time| **time).sum();
        let typical = medians.iter().sum::<Duration>() * operations.len() as u32;
        if typical.is_zero() {
            continue;
        }
        let factor = recorded.div_duration_f64(typical);
        for times in &mut operations {
            for (time, median) in times.iter_mut().zip(&medians) {
                **time = median.mul_f64(factor);
            }
        }
    }
}
