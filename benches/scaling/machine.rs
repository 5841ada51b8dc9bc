//! The model of a machine with many cores, each as fast as the one that records.

use std::collections::HashMap;

/// Its numbers are assumptions, not measurements.
#[derive(Clone, Copy, Debug)]
pub struct Machine {
    pub cores: usize,
    /// The bandwidth of main memory, for all cores together.
    pub bytes_per_s: f64,
}

/// The predicted cost of some work.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    pub wall_s: f64,
    /// The recorded CPU time.
    pub cpu_s: f64,
    /// The part of `wall_s` outside parallel regions.
    pub serial_s: f64,
    /// The part of `wall_s` that infinite bandwidth would save.
    pub memory_s: f64,
}

/// A part of a task: its seconds, and the ordered sum that it extends, if any.
pub type Segment = (f64, Option<usize>);

impl Machine {
    /// Up to 16 cores it is a desktop with two channels of DDR5, and beyond that a server with
    /// eight channels of DDR4. Both sustain about three quarters of their nominal bandwidth.
    pub fn with_cores(cores: usize) -> Self {
        Self { cores, bytes_per_s: if cores <= 16 { 60e9 } else { 150e9 } }
    }

    /// The wall time of a parallel region in seconds, if a free core takes the next task. A segment
    /// that extends an ordered sum waits for those of the earlier tasks.
    pub fn region_s(&self, tasks: &[Vec<Segment>]) -> f64 {
        let mut free_at = vec![0.0f64; self.cores.min(tasks.len()).max(1)];
        let mut sums_free_at = HashMap::new();
        for task in tasks {
            let now = free_at.iter_mut().min_by(|a, b| a.total_cmp(b)).unwrap();
            for &(seconds, ordered_sum) in task {
                let earliest = ordered_sum.and_then(|sum| sums_free_at.get(&sum).copied());
                *now = now.max(earliest.unwrap_or(0.0)) + seconds;
                if let Some(sum) = ordered_sum {
                    sums_free_at.insert(sum, *now);
                }
            }
        }
        let fork_and_join = FORK_AND_JOIN_S * (free_at.len() as f64).log2().ceil();
        free_at.into_iter().fold(0.0, f64::max) + fork_and_join
    }

    /// The cost of `serial_s`, followed by regions that take `parallel_s` if memory can deliver
    /// their `bytes` in that time. `cpu_s` includes both.
    pub fn cost(&self, serial_s: f64, parallel_s: f64, cpu_s: f64, bytes: usize) -> Cost {
        // The recorded time already includes the stalls of one core.
        let transfer_s = (bytes as f64 / self.bytes_per_s).min(cpu_s - serial_s);
        let memory_s = (transfer_s - parallel_s).max(0.0);
        Cost { wall_s: serial_s + parallel_s + memory_s, cpu_s, serial_s, memory_s }
    }
}

impl Cost {
    /// This, followed by `times` repetitions of `other`.
    pub fn plus(self, other: Self, times: f64) -> Self {
        Self {
            wall_s: self.wall_s + times * other.wall_s,
            cpu_s: self.cpu_s + times * other.cpu_s,
            serial_s: self.serial_s + times * other.serial_s,
            memory_s: self.memory_s + times * other.memory_s,
        }
    }
}

/// Checks the scheduler on regions whose times are known.
pub fn check_scheduler() {
    let seconds =
        |cores, tasks: &[Vec<Segment>]| Machine::with_cores(cores).region_s(tasks).round();
    let uneven = [3.0, 1.0, 1.0, 2.0].map(|time| vec![(time, None)]);
    assert_eq!([1, 2, 64].map(|cores| seconds(cores, &uneven)), [7.0, 4.0, 3.0]);
    let ordered = vec![vec![(2.0, None), (1.0, Some(7))]; 4];
    assert_eq!([1, 2, 64].map(|cores| seconds(cores, &ordered)), [12.0, 7.0, 6.0]);
}

/// Threads wake each other in a binary tree, and finish in one. This is the time for each level.
const FORK_AND_JOIN_S: f64 = 5e-6;
