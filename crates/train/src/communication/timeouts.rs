//! Timeouts between ranks, and the wall-clock limit.
//!
//! Step times are not known in advance, so timeouts adapt to the measured steps. A rank that stays
//! silent much longer than a recent step and an outage together is reported as hung.

use std::time::{Duration, Instant};

use neuroshard_collective as collective;

/// The longest durations seen so far, and when the run must end.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// Time of a step for each of its batches.
    longest_batch: Duration,
    batches_per_step: u32,
    longest_save: Duration,
    deadline: Option<Instant>,
}

impl Timeouts {
    /// Nothing measured yet; the run must have ended by `deadline`.
    pub fn new(deadline: Option<Instant>) -> Self {
        Self {
            longest_batch: Duration::ZERO,
            batches_per_step: 1,
            longest_save: Duration::ZERO,
            deadline,
        }
    }

    /// From now on a step reads this many batches (1 or more), and takes that much longer.
    pub fn set_batches_per_step(&mut self, batches: u32) {
        self.batches_per_step = batches.max(1);
    }

    /// Records the duration of a step. Earlier ones fade, or else a step that has waited out an
    /// outage would make the run stop long before its deadline.
    pub fn record_step(&mut self, took: Duration) {
        self.longest_batch = self.longest_batch.mul_f64(FADING).max(took / self.batches_per_step);
    }

    /// Forgets the durations of steps, because the model or the arithmetic changes.
    pub fn forget_steps(&mut self) {
        self.longest_batch = Duration::ZERO;
    }

    /// Records how long a checkpoint took to reach the disk.
    pub fn record_save(&mut self, took: Duration) {
        self.longest_save = self.longest_save.max(took);
    }

    /// The timeout for other ranks during a step or an evaluation.
    pub fn step_timeout(&self) -> Duration {
        match self.longest_step() {
            Duration::ZERO => collective::default_timeout(),
            longest => collective::timeout_after(longest * TIMEOUT_FACTOR),
        }
    }

    /// The timeout for other ranks during disk I/O, whose speed is unknown.
    pub fn disk_timeout(&self) -> Duration {
        self.step_timeout().max(collective::disk_timeout())
    }

    /// Whether another step, and a checkpoint after it, might end past the deadline.
    pub fn is_time_up(&self) -> bool {
        let margin = self.longest_step() * 2 + self.longest_save * 2 + LEAST_MARGIN;
        self.deadline.is_some_and(|deadline| Instant::now() + margin >= deadline)
    }

    fn longest_step(&self) -> Duration {
        self.longest_batch * self.batches_per_step
    }
}

const TIMEOUT_FACTOR: u32 = 10;
/// The share of the longest step that is remembered after each further one.
const FADING: f64 = 0.875;
/// The time needed to exit, besides the last step and the checkpoint.
const LEAST_MARGIN: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use neuroshard_base::timeout::outage_limit;
    use neuroshard_collective::timeout_after;

    use super::*;

    #[test]
    fn the_timeout_follows_the_longest_step() {
        let mut timeouts = Timeouts::new(None);
        assert_eq!(timeouts.step_timeout(), collective::default_timeout());
        timeouts.record_step(Duration::from_millis(5));
        assert!(timeouts.step_timeout() > outage_limit());
        timeouts.record_step(Duration::from_secs(8));
        timeouts.record_step(Duration::from_secs(3));
        assert_eq!(timeouts.step_timeout(), timeout_after(Duration::from_secs(70)));
        timeouts.set_batches_per_step(3);
        assert_eq!(timeouts.step_timeout(), timeout_after(Duration::from_secs(210)));
        assert!(timeouts.disk_timeout() >= collective::disk_timeout());
        assert!(!timeouts.is_time_up());
    }

    #[test]
    fn time_limit_leaves_room_for_a_checkpoint() {
        let in_seconds = |s| Some(Instant::now() + Duration::from_secs(s));
        assert!(!Timeouts::new(in_seconds(60)).is_time_up());
        assert!(Timeouts::new(in_seconds(1)).is_time_up());
        let mut slow = Timeouts::new(in_seconds(60));
        slow.record_step(Duration::from_secs(20));
        assert!(!slow.is_time_up());
        slow.record_save(Duration::from_secs(10));
        assert!(slow.is_time_up());
        // The slow step was an outage.
        (0..10).for_each(|_| slow.record_step(Duration::from_secs(1)));
        assert!(!slow.is_time_up());
    }
}
