//! When `demo` ends.

use std::time::{Duration, Instant};

/// The rounds that follow the rollback. The default model then writes readable stories.
const FINAL_ROUNDS: u64 = 36;
/// A removal takes about this many rounds, ...
const USUAL_REMOVAL_ROUNDS: u64 = 12;
/// ... and further rounds than these do not bring it any closer.
const MOST_REMOVAL_ROUNDS: u64 = 100;
/// How long a demo waits for a round that brings its end closer.
pub const PATIENCE: Duration = Duration::from_secs(360);
/// How long a demo without cheaters runs, unless `--minutes` is given.
const DEFAULT_TIME: Duration = Duration::from_secs(180);
/// Time for stopping, evaluating and writing the model.
const REPORT_TIME: Duration = Duration::from_secs(10);
/// How much longer a timed demo runs while audits are open.
const SETTLE_TIME: Duration = Duration::from_secs(30);

/// The end of one `demo` command. With cheaters it depends on rounds, so that a slow machine shows
/// the same story and the same model as a fast one.
pub struct DemoSchedule {
    begun: Instant,
    /// The rounds that have closed since then, and when the last one did that was of use.
    rounds: u64,
    progressed: Instant,
    end: End,
}

#[derive(Clone, Copy, PartialEq)]
enum End {
    At(Instant),
    /// The nodes have not finished with the cheaters.
    AfterCleanup,
    /// After so many rounds in all.
    AfterRounds(u64),
}

impl DemoSchedule {
    /// Plans a demo that started at `begun`.
    pub fn new(begun: Instant, minutes: Option<f64>, has_cheaters: bool) -> Self {
        let time = minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0));
        let end = match time.or((!has_cheaters).then_some(DEFAULT_TIME)) {
            Some(time) => End::At(begun + time.saturating_sub(REPORT_TIME.min(time / 10))),
            None => End::AfterCleanup,
        };
        Self { begun, rounds: 0, progressed: begun, end }
    }

    /// Notes how many `rounds` have closed since the start, and whether the cheaters are gone.
    pub fn follow(&mut self, now: Instant, rounds: u64, is_clean: bool) {
        if self.end == End::AfterCleanup && is_clean {
            self.end = End::AfterRounds(rounds + FINAL_ROUNDS);
        }
        let is_useful = self.end != End::AfterCleanup || rounds <= MOST_REMOVAL_ROUNDS;
        if rounds > self.rounds && is_useful {
            self.progressed = now;
        }
        self.rounds = self.rounds.max(rounds);
    }

    /// The time from `now` until the members are due to stop, if their pace stays the same.
    pub fn time_left(&self, now: Instant) -> Duration {
        let rounds_left = match self.end {
            End::At(end) => return end.saturating_duration_since(now),
            End::AfterCleanup if self.rounds < 2 => return DEFAULT_TIME,
            End::AfterCleanup => USUAL_REMOVAL_ROUNDS + FINAL_ROUNDS,
            End::AfterRounds(rounds) => rounds.saturating_sub(self.rounds),
        };
        (now - self.begun).mul_f64(rounds_left as f64 / self.rounds.max(1) as f64)
    }

    /// Whether the members should stop as soon as nothing is left to wait for.
    pub fn is_due(&self, now: Instant) -> bool {
        match self.end {
            End::At(end) => now >= end,
            End::AfterCleanup => false,
            End::AfterRounds(rounds) => self.rounds >= rounds,
        }
    }

    /// Whether the members must stop, whatever is still open.
    pub fn is_overdue(&self, now: Instant) -> bool {
        match self.end {
            End::At(end) => now >= end + SETTLE_TIME,
            _ => now >= self.progressed + PATIENCE,
        }
    }

    /// Whether the clock ends the demo. Otherwise only honest spans are left at its end, whose
    /// audits are not worth waiting for.
    pub fn is_timed(&self) -> bool {
        matches!(self.end, End::At(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds after which a demo stops, if its cheaters are gone after `clean_after` rounds.
    fn seconds(minutes: Option<f64>, has_cheaters: bool, round_s: u64, clean_after: u64) -> u64 {
        let begun = Instant::now();
        let mut schedule = DemoSchedule::new(begun, minutes, has_cheaters);
        let is_over = |seconds: &u64| {
            let now = begun + Duration::from_secs(*seconds);
            let rounds = seconds / round_s;
            schedule.follow(now, rounds, rounds >= clean_after);
            schedule.is_due(now) || schedule.is_overdue(now)
        };
        (0..).find(is_over).unwrap()
    }

    #[test]
    fn a_slow_machine_trains_as_many_rounds_as_a_fast_one() {
        for round_s in [2, 100] {
            assert_eq!(seconds(None, true, round_s, 9), (9 + FINAL_ROUNDS) * round_s);
        }
    }

    #[test]
    fn a_demo_gives_up_if_its_rounds_stall_or_its_cheater_stays() {
        assert_eq!(seconds(None, true, 1000, 9), PATIENCE.as_secs());
        assert_eq!(seconds(None, true, 2, u64::MAX), 2 * MOST_REMOVAL_ROUNDS + PATIENCE.as_secs());
    }

    #[test]
    fn a_given_time_and_a_demo_without_cheaters_are_not_cut_short() {
        assert_eq!(seconds(Some(5.0), true, 1, 9), 290);
        assert_eq!(seconds(None, false, 1, 0), 170);
    }
}
