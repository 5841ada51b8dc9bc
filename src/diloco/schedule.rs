//! When fragments are sent and applied, in inner steps (arXiv:2501.18512, algorithm 2).

use super::Settings;

/// The schedule of a run: a pure function of the inner step.
///
/// Fragment p of P finishes round r (from 0) after `r·H + floor((p + 1)·H / P)` inner steps, and is
/// applied `overlap_steps` (tau) later. The last fragment thus finishes after whole rounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoundSchedule {
    inner_steps: u64,
    fragments: u64,
    overlap_steps: u64,
}

impl RoundSchedule {
    /// The schedule for `settings`.
    pub fn new(settings: &Settings) -> Self {
        let Settings { inner_steps, fragments, overlap_steps, .. } = *settings;
        Self { inner_steps, fragments: fragments as u64, overlap_steps }
    }

    /// Inner steps before exchange `round·P + fragment`.
    pub fn first_step(&self, exchange: u64) -> u64 {
        let steps = u128::from(exchange) * u128::from(self.inner_steps);
        u64::try_from(steps / u128::from(self.fragments)).unwrap_or(u64::MAX)
    }

    /// Inner steps after which the update of round `round` of a fragment is due.
    pub fn update_due(&self, round: u64, fragment: usize) -> u64 {
        // H is below 2^33, and so is P.
        let offset = (fragment as u64 + 1) * self.inner_steps / self.fragments;
        round.saturating_mul(self.inner_steps).saturating_add(offset)
    }

    /// Inner steps after which the outer step of round `round` of a fragment is due.
    pub fn outer_step_due(&self, round: u64, fragment: usize) -> u64 {
        self.update_due(round, fragment).saturating_add(self.overlap_steps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fragments_are_spread_over_the_round() {
        let schedule = RoundSchedule { inner_steps: 10, fragments: 3, overlap_steps: 2 };
        let due = |round| [0, 1, 2].map(|p| schedule.update_due(round, p));
        assert_eq!(due(0), [3, 6, 10]);
        assert_eq!([0, 1, 2, 3, 14].map(|x| schedule.first_step(x)), [0, 3, 6, 10, 46]);
        assert_eq!(due(4), [43, 46, 50]);
        assert_eq!(schedule.outer_step_due(4, 2), 52);
        assert_eq!(RoundSchedule { fragments: 1, ..schedule }.update_due(0, 0), 10);
        assert_eq!(RoundSchedule { fragments: 10, ..schedule }.update_due(0, 0), 1);
        assert_eq!(schedule.update_due(u64::MAX, 0), u64::MAX);
    }
}
