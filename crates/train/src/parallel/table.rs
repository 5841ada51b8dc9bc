//! Prints a placement as a table: one column per stage, one line per class of memory.

use std::fmt;

use neuroshard_base::units::format_bytes;

use super::budget::MemoryBudget;
use super::memory::RankMemory;
use super::placement::Placement;

impl Placement {
    /// Whether any stage computes on GPUs, whose memory is separate from their hosts'.
    pub fn has_gpus(&self) -> bool {
        self.available.iter().any(|budget| budget.host_bytes.is_some())
    }

    /// The bytes that a rank of each stage needs where it computes: on its GPU, or else its host.
    pub fn used_bytes(&self) -> Vec<u64> {
        self.available.iter().zip(&self.memory).map(|(budget, need)| budget.used(need)).collect()
    }

    /// The rows below the classes, with a value for each stage.
    fn summary(&self) -> Vec<(&'static str, Vec<Option<u64>>)> {
        let row = |of: &dyn Fn(&MemoryBudget, &RankMemory) -> Option<u64>| {
            self.available.iter().zip(&self.memory).map(|(budget, need)| of(budget, need)).collect()
        };
        let total = if self.has_gpus() { "total on the GPU" } else { "total" };
        let nonzero = |bytes: u64| (bytes > 0).then_some(bytes);
        let known = |bytes: &u64| *bytes < u64::MAX;
        vec![
            (
                "rounded operands",
                row(&|budget, need| budget.host_bytes.and(nonzero(need.gpu_rounding))),
            ),
            ("more logits", row(&|budget, need| budget.host_bytes.and(nonzero(need.gpu_logits)))),
            (
                "more communication",
                row(&|budget, need| budget.host_bytes.and(nonzero(need.gpu_communication))),
            ),
            ("NCCL", row(&|budget, need| budget.host_bytes.and(nonzero(need.gpu_nccl)))),
            ("reserve", row(&|budget, need| budget.host_bytes.map(|_| need.gpu_reserve))),
            (total, row(&|budget, need| Some(budget.used(need)))),
            ("available", row(&|budget, _| Some(budget.bytes))),
            ("spare: weight cache", self.weight_cache.iter().copied().map(nonzero).collect()),
            ("short by", row(&|budget, need| nonzero(budget.shortfall(need)))),
            ("total on the host", row(&|budget, need| budget.host_bytes.map(|_| need.on_host()))),
            ("host has", row(&|budget, _| budget.host_bytes.filter(known))),
            ("host is short by", row(&|budget, need| nonzero(budget.host_shortfall(need)))),
        ]
    }

    fn header(&self, stage: usize) -> [String; 2] {
        let first_rank = stage * self.dp_size;
        let layers = &self.stages[stage];
        [
            format_range(first_rank, first_rank + self.dp_size - 1),
            format_range(layers.start, layers.end.saturating_sub(1)),
        ]
    }
}

/// `3` or `3-5`.
fn format_range(first: usize, last: usize) -> String {
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<usize> = (0..self.stages.len()).collect();
        for (nth, stages) in all.chunks(COLUMNS).enumerate() {
            if nth > 0 {
                writeln!(f)?;
            }
            let line = |f: &mut fmt::Formatter<'_>, name: &str, of: &dyn Fn(usize) -> String| {
                write!(f, "  {name:20}")?;
                for &stage in stages {
                    write!(f, " {:>14}", of(stage))?;
                }
                writeln!(f)
            };
            line(f, "stage", &|stage| stage.to_string())?;
            line(f, "ranks", &|stage| self.header(stage)[0].clone())?;
            line(f, "layers", &|stage| self.header(stage)[1].clone())?;
            for (class, (name, _)) in RankMemory::default().rows().iter().enumerate() {
                let bytes = |stage: usize| self.memory[stage].rows()[class].1;
                if all.iter().any(|&stage| bytes(stage) > 0) {
                    line(f, name, &|stage| format_bytes(bytes(stage)))?;
                }
            }
            for (name, values) in self.summary() {
                if values.iter().any(Option::is_some) {
                    line(f, name, &|stage| {
                        values[stage].map_or_else(|| "-".to_owned(), format_bytes)
                    })?;
                }
            }
        }
        Ok(())
    }
}

/// Number of stages side by side.
const COLUMNS: usize = 6;
