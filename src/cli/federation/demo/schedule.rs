//! When `demo` prints a sample and when it ends.

use std::time::{Duration, Instant};

/// How long a demo without cheaters runs, unless `--minutes` is given.
const DEFAULT_TIME: Duration = Duration::from_secs(180);
/// How long a demo waits at most for the removal of its cheaters.
const MAX_REMOVAL_TIME: Duration = Duration::from_secs(360);
/// How long training continues after their removal, to show that the others carry on.
const TIME_AFTER_REMOVAL: Duration = Duration::from_secs(15);
/// Time for stopping, evaluating and writing the model.
const REPORT_TIME: Duration = Duration::from_secs(10);
/// How much longer the members run while audits are open.
const SETTLE_TIME: Duration = Duration::from_secs(30);

/// The clock of one `demo` command.
pub struct DemoSchedule {
    /// When to print a generated sample.
    pub sample: Instant,
    /// When to stop the members, unless audits are open.
    end: Instant,
    ending: Ending,
}

#[derive(Clone, Copy, PartialEq)]
enum Ending {
    /// The members run for a fixed time.
    Timed,
    /// They run until the cheaters are removed.
    AwaitsRemoval,
    /// That has happened.
    AfterRemoval,
}

impl DemoSchedule {
    /// Plans a demo that started at `begun`, and has so many `cheaters` that an audit can expose.
    pub fn new(begun: Instant, minutes: Option<f64>, cheaters: usize) -> Self {
        let (time, ending) = match minutes {
            Some(minutes) => (Duration::from_secs_f64(minutes * 60.0), Ending::Timed),
            None if cheaters == 0 => (DEFAULT_TIME, Ending::Timed),
            None => (MAX_REMOVAL_TIME, Ending::AwaitsRemoval),
        };
        let end = begun + time.saturating_sub(REPORT_TIME.min(time / 10));
        Self { sample: begun + time / 3, end, ending }
    }

    /// Notes that no cheater is a member at `now`.
    pub fn note_removal(&mut self, now: Instant) {
        if self.ending == Ending::AwaitsRemoval {
            self.ending = Ending::AfterRemoval;
            self.end = self.end.min(now + TIME_AFTER_REMOVAL);
        }
    }

    /// The time from `now` until the members are due to stop.
    pub fn time_left(&self, now: Instant) -> Duration {
        self.end.saturating_duration_since(now)
    }

    /// Whether the members should stop as soon as nothing is left to wait for.
    pub fn is_due(&self, now: Instant) -> bool {
        now >= self.end
    }

    /// Whether the members must stop, whatever is still open.
    pub fn is_overdue(&self, now: Instant) -> bool {
        now >= self.end + SETTLE_TIME
    }

    /// Whether open audits are worth waiting for. After the removal, only honest spans are left.
    pub fn awaits_audits(&self) -> bool {
        self.ending != Ending::AfterRemoval
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds after which a demo is due, if its cheaters are gone after 40.
    fn seconds(minutes: Option<f64>, cheaters: usize) -> u64 {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut schedule = DemoSchedule::new(begun, minutes, cheaters);
        schedule.note_removal(at(40));
        schedule.note_removal(at(50));
        (0..).find(|&seconds| schedule.is_due(at(seconds))).unwrap()
    }

    #[test]
    fn the_demo_ends_soon_after_the_removal() {
        assert_eq!(seconds(None, 1), 55);
    }

    #[test]
    fn a_given_time_and_a_demo_without_cheaters_are_not_cut_short() {
        assert_eq!(seconds(Some(5.0), 1), 290);
        assert_eq!(seconds(None, 0), 170);
    }
}
