//! Chooses how many batches per inner step this member requests: as many as fit the target round
//! time. The ledger assigns them a few rounds later (docs/protocol/LEDGER.md, L20).

use std::collections::VecDeque;

use crate::genesis::Genesis;
use crate::spool::UpdateWork;

/// Chooses from the measured times of the last updates.
#[derive(Debug)]
pub(super) struct BatchChoice {
    /// Time for the inner steps of a round, in milliseconds.
    round_ms: f64,
    inner_steps: u64,
    max_batches: u64,
    /// Compute time per batch in milliseconds, for each recent update.
    times: VecDeque<f64>,
    /// The size of the model in these updates.
    size: usize,
    chosen: u64,
}

impl BatchChoice {
    /// Resumes from `chosen`, the last choice.
    pub fn new(genesis: &Genesis, inner_steps: u64, chosen: u8) -> Self {
        Self {
            round_ms: genesis.federation.round_s.unwrap_or(0) as f64 * 1e3,
            inner_steps,
            max_batches: u64::from(genesis.max_batches()),
            times: VecDeque::new(),
            size: 0,
            chosen: u64::from(chosen),
        }
    }

    /// The choice after another update of the trainer, for a model of this `size`.
    pub fn add(&mut self, work: &UpdateWork, size: usize) -> u8 {
        if self.size != size {
            // The model has grown, and the ledger has already reduced the trainer's batches.
            (self.size, self.chosen) = (size, work.batches_per_step());
            self.times.clear();
        }
        self.times.push_back(work.computed_ms as f64 / work.batches.max(1) as f64);
        if self.times.len() > MEASURED_UPDATES {
            self.times.pop_front();
        }
        let mut sorted: Vec<f64> = self.times.iter().copied().collect();
        sorted.sort_by(f64::total_cmp);
        // The median ignores one slow round, such as a trainer's first.
        if let Some(batch_ms) = sorted.get(sorted.len() / 2) {
            let fitting = self.round_ms / (batch_ms * self.inner_steps as f64);
            self.chosen = choose(fitting, self.chosen);
        }
        // If rounds lengthened abruptly, members would time each other out.
        let doubled = work.batches_per_step().saturating_mul(2);
        let most = self.max_batches.min(work.max_batches).min(doubled);
        self.chosen = self.chosen.clamp(1, most.max(1));
        u8::try_from(self.chosen).unwrap_or(1)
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
    use crate::genesis::FederationConfig;

    /// The choice of a trainer that needs `batch_ms` for a batch, after some updates.
    fn after(choice: &mut BatchChoice, updates: u64, batch_ms: u64) -> u8 {
        let one = |_| {
            let (steps, batches) = (10, 10 * choice.chosen);
            let (computed_ms, waited_ms, loss_micronats) = (batches * batch_ms, 0, 0);
            // The trainer has memory for 12 batches.
            let max_batches = 12;
            choice.add(
                &UpdateWork {
                    steps,
                    batches,
                    max_batches,
                    loss_micronats,
                    computed_ms,
                    waited_ms,
                    ..UpdateWork::default()
                },
                0,
            )
        };
        (0..updates).map(one).last().unwrap()
    }

    #[test]
    fn the_choice_follows_the_measured_speed() {
        let round_s = |round_s| {
            let federation = FederationConfig { round_s, ..FederationConfig::default() };
            BatchChoice::new(&Genesis { federation, ..Genesis::default() }, 10, 1)
        };
        assert_eq!(after(&mut round_s(None), 3, 1), 1);
        assert_eq!(after(&mut round_s(Some(0)), 3, 1), 1);
        // 10 inner steps in 10 s: a second for each.
        let mut choice = round_s(Some(10));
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
