//! Detects a plateau of the training loss.
//!
//! The steps at the peak learning rate are divided into windows. The loss is flat if its mean over
//! a window is hardly below that of the previous window. Every rank has the same losses and
//! `metrics.jsonl` stores them exactly, so an interruption changes nothing.

use std::fs::File;
use std::io;
use std::io::BufReader;
use std::ops::Range;
use std::path::Path;

use neuroshard_base::files;
use neuroshard_base::metrics::{MetricsRecord, read_json_line};

use super::{Error, GrowthConfig, Plan};
use crate::collective::{Communicator, agree};

/// The losses of a run until now.
#[derive(Clone, Debug)]
pub struct LossTrend {
    /// Steps in a window.
    window: u64,
    /// The loss is flat if it falls by less than this fraction.
    least_fall: f64,
    /// The first window begins after `steps.start` steps. The loss only counts as flat before
    /// `steps.end`.
    steps: Range<u64>,
    done: u64,
    /// Sums of the last two full windows (NaN if absent), and of the current one.
    sums: [f64; 3],
}

impl LossTrend {
    /// The trend for `growth.when_flat` in a run of `plan`; `None` if that is not set.
    pub fn new(growth: &GrowthConfig, plan: &Plan) -> Option<Self> {
        if growth.when_flat == 0.0 {
            return None;
        }
        let constant = plan.optim.constant_steps(plan.train.steps);
        let begins = plan.parent.map_or(0, |parent| parent.step);
        Some(Self {
            window: growth.flat_steps,
            least_fall: growth.when_flat,
            steps: constant.start.max(begins)..constant.end,
            done: 0,
            sums: [f64::NAN, f64::NAN, 0.0],
        })
    }

    /// Adds the loss of the step `step`, from 1.
    pub fn add(&mut self, step: u64, loss: f64) {
        self.done = step;
        if step <= self.steps.start {
            return;
        }
        self.sums[2] += loss;
        if self.is_window_over() {
            let [_, last, now] = self.sums;
            self.sums = [last, now, 0.0];
        }
    }

    /// Whether the model may grow now, because the loss has plateaued.
    pub fn is_flat(&self) -> bool {
        let [before, last, _] = self.sums;
        let is_flat = last > before * (1.0 - self.least_fall);
        is_flat && self.is_window_over() && self.steps.contains(&self.done)
    }

    fn is_window_over(&self) -> bool {
        let steps = self.done.saturating_sub(self.steps.start);
        steps > 0 && steps.is_multiple_of(self.window)
    }

    /// Adds the losses of the first `done` steps, which rank 0 reads from `metrics.jsonl` at
    /// `path`. Collective.
    pub(super) fn resume(
        &mut self,
        path: &Path,
        done: u64,
        world: &dyn Communicator,
    ) -> Result<(), Error> {
        let sums = self.sums;
        let add = || {
            self.sums = sums;
            self.add_logged(path, done)
        };
        let read = if world.rank() == 0 { files::retry(path, add) } else { Ok(()) };
        agree(world, read.map_err(Error::file("read", path)))?;
        self.done = done;
        Ok(world.broadcast(0, bytemuck::cast_slice_mut(&mut self.sums))?)
    }

    fn add_logged(&mut self, path: &Path, done: u64) -> io::Result<()> {
        let mut next = self.steps.start + 1;
        if next > done {
            return Ok(());
        }
        let mut file = BufReader::new(File::open(path)?);
        while let Some(record) = read_json_line(&mut file, MAX_LINE_BYTES)? {
            if let MetricsRecord::Step(step) = record
                && step.step == next
            {
                self.add(next, step.loss);
                next += 1;
            }
        }
        if next <= done {
            let why = format!("it lacks the loss of step {next}, which growth.when_flat needs");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(())
    }
}

/// Longer than any line that this program writes.
const MAX_LINE_BYTES: u64 = 1 << 16;

#[cfg(test)]
mod tests {
    use neuroshard_base::error_chain;
    use neuroshard_base::metrics::{StepLog, StepRecord};

    use super::*;
    use crate::collective::single_rank;

    fn trend() -> LossTrend {
        let sums = [f64::NAN, f64::NAN, 0.0];
        LossTrend { window: 3, least_fall: 0.1, steps: 2..16, done: 0, sums }
    }

    /// The numbers of steps after which the loss is flat.
    fn flat_after(losses: impl Iterator<Item = f64>) -> Vec<u64> {
        let mut trend = trend();
        let steps = losses.zip(1..).filter_map(|(loss, step)| {
            trend.add(step, loss);
            trend.is_flat().then_some(step)
        });
        steps.collect()
    }

    #[test]
    fn plateau_is_reported_from_the_second_window_until_lr_decay() {
        assert_eq!(flat_after([1.0; 20].into_iter()), [8, 11, 14]);
        // The loss falls by 5% per window, and by 20%.
        let falling = |factor: f64| (0..20).map(move |step| factor.powf(f64::from(step) / 3.0));
        assert_eq!(flat_after(falling(0.95)), [8, 11, 14]);
        assert!(flat_after(falling(0.8)).is_empty());
        // A rising loss counts as flat.
        assert_eq!(flat_after(falling(1.2)), [8, 11, 14]);
    }

    #[test]
    fn resume_is_bitwise_identical() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("metrics.jsonl");
        let world = single_rank();
        let mut log = StepLog::resume(&path, 0).unwrap();
        let mut whole = trend();
        for step in 1..=12 {
            let loss = 4.0 / (step as f64 + 0.1).sqrt();
            log.append(&MetricsRecord::Step(StepRecord { step, loss, ..StepRecord::default() }));
            whole.add(step, loss);
            let mut resumed = trend();
            resumed.resume(&path, step, world.as_ref()).unwrap();
            assert_eq!(resumed.sums.map(f64::to_bits), whole.sums.map(f64::to_bits), "{step}");
            assert_eq!(resumed.is_flat(), whole.is_flat());
        }
        let error = trend().resume(&path, 13, world.as_ref()).expect_err("a line is missing");
        assert!(error_chain::one_line(&error).contains("lacks the loss of step 13"));
    }
}
