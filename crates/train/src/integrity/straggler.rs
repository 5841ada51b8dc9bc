//! Names a rank that holds up the others.
//!
//! Data-parallel ranks have equal work, but for the masked rows that a CPU's head skips, so their
//! times are compared directly. Pipeline stages do not, so each time is first divided by the
//! fastest that its stage has had.

/// A rank that has been slow for a while.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Straggler {
    pub rank: usize,
    /// How many times as long as expected its forward and backward passes take.
    pub factor: f64,
}

/// Compares the ranks' compute times over windows of steps.
#[derive(Debug, Default)]
pub(crate) struct StragglerDetector {
    /// The shortest time of a step so far, by stage.
    fastest_s: Vec<f64>,
    /// The tokens per step at which those were measured.
    tokens: u64,
    /// The sum over the current window, by rank.
    window_s: Vec<f64>,
    steps: usize,
    /// The straggler of the previous window.
    candidate: Option<Straggler>,
    reported: Option<Straggler>,
}

impl StragglerDetector {
    /// Adds a step of `tokens` tokens, in which the ranks were busy for `busy_s`. Returns a rank
    /// that has been slow for two windows, and again only if it gets much slower or has recovered.
    pub fn add(&mut self, busy_s: &[f64], dp_size: usize, tokens: u64) -> Option<Straggler> {
        if tokens != self.tokens {
            let fastest_s = vec![f64::INFINITY; busy_s.len() / dp_size];
            *self =
                Self { fastest_s, tokens, window_s: vec![0.0; busy_s.len()], ..Self::default() };
        }
        for (rank, &seconds) in busy_s.iter().enumerate() {
            let fastest = &mut self.fastest_s[rank / dp_size];
            *fastest = fastest.min(seconds).max(RESOLUTION_S);
            self.window_s[rank] += seconds;
        }
        self.steps += 1;
        if self.steps < WINDOW_STEPS || self.window_s.iter().all(|&seconds| seconds < WINDOW_S) {
            return None;
        }
        let found = self.slowest(dp_size);
        self.window_s.fill(0.0);
        self.steps = 0;
        let previous = std::mem::replace(&mut self.candidate, found);
        if found.is_none() && previous.is_none() {
            self.reported = None;
        }
        let found = found.filter(|it| previous.is_some_and(|previous| previous.rank == it.rank))?;
        if self.reported.is_some_and(|it| it.rank == found.rank && found.factor < 2.0 * it.factor) {
            return None;
        }
        self.reported = Some(found);
        self.reported
    }

    /// The rank that the others wait for, if it has slowed down much more than their median.
    fn slowest(&self, dp_size: usize) -> Option<Straggler> {
        let ranks = 0..self.window_s.len();
        let slowdown = |rank: usize| self.window_s[rank] / self.fastest_s[rank / dp_size];
        let rank = ranks.clone().max_by(|&a, &b| self.window_s[a].total_cmp(&self.window_s[b]))?;
        let mut others: Vec<_> = ranks.filter(|&other| other != rank).map(slowdown).collect();
        others.sort_by(f64::total_cmp);
        let factor = slowdown(rank) / others.get(others.len().checked_sub(1)? / 2)?;
        (factor >= MIN_FACTOR).then_some(Straggler { rank, factor })
    }
}

/// A window has at least this many steps, and this much compute time on some rank.
const WINDOW_STEPS: usize = 3;
const WINDOW_S: f64 = 5.0;
const MIN_FACTOR: f64 = 1.5;
const RESOLUTION_S: f64 = 1e-6;

#[cfg(test)]
mod tests {
    use super::*;

    /// The reports over phases of a number of steps with fixed times.
    fn reports(dp_size: usize, phases: &[(usize, &[f64])]) -> Vec<(usize, f64)> {
        let mut detector = StragglerDetector::default();
        let steps = phases.iter().flat_map(|&(steps, times)| std::iter::repeat_n(times, steps));
        let found = steps.filter_map(|times| detector.add(times, dp_size, 1));
        found.map(|it| (it.rank, it.factor)).collect()
    }

    #[test]
    fn slow_replica_is_named_once() {
        assert_eq!(reports(4, &[(60, &[2.0, 2.0, 6.0, 2.0])]), [(2, 3.0)]);
    }

    #[test]
    fn stage_is_named_when_it_slows_down() {
        assert_eq!(reports(1, &[(30, &[2.0, 8.0]), (30, &[10.0, 8.0])]), [(0, 5.0)]);
    }

    #[test]
    fn pauses_and_general_slowdowns_name_nobody() {
        assert_eq!(reports(2, &[(9, &[2.0, 2.0]), (1, &[2.0, 90.0]), (30, &[2.0, 2.0])]), []);
        assert_eq!(reports(1, &[(9, &[2.0, 4.0]), (30, &[8.0, 16.0])]), []);
        assert_eq!(reports(1, &[(9, &[2.0]), (30, &[8.0])]), []);
    }
}
