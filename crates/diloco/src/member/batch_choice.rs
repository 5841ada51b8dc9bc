//! Chooses how many batches per inner step this member trains: its whole grant, as far as the
//! memory and the target round time allow.

use std::collections::VecDeque;
use std::time::Duration;

/// Chooses from the measured times of the last rounds.
#[derive(Debug)]
pub(super) struct BatchChoice {
    /// The target time of an inner step, in seconds, if the federation has one.
    step_s: Option<f64>,
    max_batches: u16,
    /// Compute time per batch in seconds, for each recent round.
    times: VecDeque<f64>,
    /// The most batches that fit the memory and, once measured, the target time.
    chosen: u16,
}

impl BatchChoice {
    /// For rounds of `inner_steps` that should take `round_s` seconds; 0 for any time. One batch
    /// until [`Self::reset`].
    pub fn new(round_s: u64, inner_steps: u64) -> Self {
        let step_s = (round_s > 0).then(|| round_s as f64 / inner_steps as f64);
        Self { step_s, max_batches: 1, times: VecDeque::new(), chosen: 1 }
    }

    /// Starts over for a new job, in which a step may have `max_batches`.
    pub fn reset(&mut self, max_batches: u16) {
        self.times.clear();
        self.max_batches = max_batches.max(1);
        self.chosen = self.max_batches;
    }

    /// The batches per step to train, out of the `granted` ones.
    pub fn batches(&self, granted: u16) -> u16 {
        self.chosen.min(granted)
    }

    /// What to report after a round with `trained` batches per step: how many would fit the target
    /// time, whatever the grant. Without a target there is nothing to add.
    pub fn requested(&self, trained: u16) -> u16 {
        if self.step_s.is_some() { self.chosen } else { trained }
    }

    /// Records that `steps` steps of `batches` batches took `time`.
    pub fn add(&mut self, time: Duration, steps: u64, batches: u16) {
        let Some(step_s) = self.step_s.filter(|_| steps > 0) else { return };
        if self.times.is_empty() {
            self.chosen = batches;
        } else if self.times.len() == MEASURED_UPDATES {
            self.times.pop_front();
        }
        self.times.push_back(time.as_secs_f64() / (steps as f64 * f64::from(batches)));
        let mut sorted: Vec<f64> = self.times.iter().copied().collect();
        sorted.sort_by(f64::total_cmp);
        // The median ignores one slow round, such as a trainer's first.
        let chosen = choose(step_s / sorted[sorted.len() / 2], self.chosen.into());
        self.chosen = u16::try_from(chosen).unwrap_or(u16::MAX).clamp(1, self.max_batches);
    }
}

/// The batches per step, if `fitting` fit the target time. The previous choice `before` is kept
/// while it is nearly right (hysteresis).
fn choose(fitting: f64, before: u64) -> u64 {
    let stays = before as f64 * (1.0 - SLACK)..(before + 1) as f64 * (1.0 + SLACK);
    // The cast rounds down and saturates.
    if stays.contains(&fitting) { before } else { fitting as u64 }
}

/// The window of the median.
const MEASURED_UPDATES: usize = 5;
/// Hysteresis: how far the measured speed may pass a limit before the choice changes.
const SLACK: f64 = 0.05;

#[cfg(test)]
mod tests {
    use super::*;

    const GRANT: u16 = 2;

    /// What a trainer that needs `batch_ms` for a batch trains and requests, after some rounds.
    fn after(choice: &mut BatchChoice, rounds: u64, batch_ms: u64) -> (u16, u16) {
        for _ in 0..rounds {
            let batches = choice.batches(GRANT);
            choice.add(Duration::from_millis(10 * u64::from(batches) * batch_ms), 10, batches);
        }
        let batches = choice.batches(GRANT);
        (batches, choice.requested(batches))
    }

    fn choice(round_s: u64, max_batches: u16) -> BatchChoice {
        let mut choice = BatchChoice::new(round_s, 10);
        choice.reset(max_batches);
        choice
    }

    #[test]
    fn without_a_target_time_only_the_memory_limits_the_grant() {
        assert_eq!(after(&mut choice(0, 12), 3, 5000), (GRANT, GRANT));
        assert_eq!(after(&mut choice(0, 1), 3, 1), (1, 1));
    }

    #[test]
    fn the_choice_follows_the_measured_speed() {
        // 10 inner steps in 10 s: a second for each.
        let mut choice = choice(10, 12);
        assert_eq!(choice.batches(GRANT), GRANT);
        assert_eq!([1, 4].map(|rounds| after(&mut choice, rounds, 190)), [(GRANT, 5); 2]);
        // A few slow rounds change nothing, but a slower machine does.
        assert_eq!([2, 1].map(|rounds| after(&mut choice, rounds, 900)), [(GRANT, 5), (1, 1)]);
        assert_eq!(after(&mut choice, 5, 5000), (1, 1));
        assert_eq!(after(&mut choice, 3, 0), (GRANT, 12));
    }

    #[test]
    fn small_speed_changes_keep_the_choice() {
        for (fitting, before, chosen) in [
            (3.0, 1, 3),
            (2.9, 3, 3),
            (2.8, 3, 2),
            (4.1, 3, 3),
            (4.3, 3, 4),
            (0.2, 1, 0),
            (f64::INFINITY, 3, u64::MAX),
            (f64::NAN, 3, 0),
        ] {
            assert_eq!(choose(fitting, before), chosen, "{fitting} {before}");
        }
    }
}
