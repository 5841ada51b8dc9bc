//! Chooses how many batches per inner step this member requests: as many as fit the target round
//! time. The ledger assigns them a few rounds later.

use std::collections::VecDeque;
use std::time::Duration;

/// Chooses from the measured times of the last rounds.
#[derive(Debug)]
pub(super) struct BatchChoice {
    /// The target time of an inner step, in seconds.
    step_s: f64,
    max_batches: u16,
    /// Compute time per batch in seconds, for each recent round.
    times: VecDeque<f64>,
    chosen: u16,
}

impl BatchChoice {
    /// For rounds of `inner_steps` that should take `round_s` seconds. One batch until
    /// [`Self::reset`].
    pub fn new(round_s: u64, inner_steps: u64) -> Self {
        let step_s = round_s as f64 / inner_steps as f64;
        Self { step_s, max_batches: 1, times: VecDeque::new(), chosen: 1 }
    }

    /// Starts over for a new model size, at which a step may have `max_batches`.
    pub fn reset(&mut self, max_batches: u16) {
        self.times.clear();
        self.max_batches = max_batches.max(1);
        self.chosen = self.max_batches;
    }

    /// The batches per step to request, and the most to train on. A trainer that has moved to a
    /// slower machine would otherwise miss every round, and never get to request fewer.
    pub fn chosen(&self) -> u16 {
        self.chosen
    }

    /// Records that `steps` steps of `batches` batches took `time`.
    pub fn add(&mut self, time: Duration, steps: u64, batches: u16) {
        if steps == 0 {
            return;
        }
        if self.times.is_empty() {
            self.chosen = batches;
        } else if self.times.len() == MEASURED_UPDATES {
            self.times.pop_front();
        }
        self.times.push_back(time.as_secs_f64() / (steps as f64 * f64::from(batches)));
        let mut sorted: Vec<f64> = self.times.iter().copied().collect();
        sorted.sort_by(f64::total_cmp);
        // The median ignores one slow round, such as a trainer's first.
        let chosen = choose(self.step_s / sorted[sorted.len() / 2], self.chosen.into());
        // If rounds lengthened abruptly, members would time each other out.
        let most = self.max_batches.min(batches.saturating_mul(2)).max(1);
        self.chosen = u16::try_from(chosen).unwrap_or(most).clamp(1, most);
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

    /// The choice of a trainer that needs `batch_ms` for a batch, after some rounds.
    fn after(choice: &mut BatchChoice, rounds: u64, batch_ms: u64) -> u16 {
        for _ in 0..rounds {
            let batches = if choice.times.is_empty() { 1 } else { choice.chosen() };
            choice.add(Duration::from_millis(10 * u64::from(batches) * batch_ms), 10, batches);
        }
        choice.chosen()
    }

    #[test]
    fn the_choice_follows_the_measured_speed() {
        let round_s = |round_s| {
            let mut choice = BatchChoice::new(round_s, 10);
            choice.reset(12);
            choice
        };
        assert_eq!(after(&mut round_s(0), 3, 1), 1);
        // 10 inner steps in 10 s: a second for each.
        let mut choice = round_s(10);
        assert_eq!([1, 1, 3].map(|updates| after(&mut choice, updates, 300)), [2, 3, 3]);
        // A few slow rounds change nothing, but a slower machine does.
        assert_eq!([2, 1].map(|updates| after(&mut choice, updates, 900)), [3, 1]);
        assert_eq!(after(&mut choice, 5, 5000), 1);
        assert_eq!(
            [3, 1, 1, 1, 1].map(|updates| after(&mut choice, updates, 0)),
            [2, 4, 8, 12, 12]
        );
    }

    #[test]
    fn small_changes_of_the_speed_change_nothing() {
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
