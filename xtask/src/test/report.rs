//! Judges finished steps by the skip policy, and prints the results.

use std::fmt::Write;
use std::time::{Duration, Instant};

use crate::skips::{self, ALLOWED_FILE, Policy, Skip};

/// How much of a failed step's log is printed.
const MAX_LOG_LINES: usize = 400;

/// How a step's process ended.
#[derive(Clone, Copy, PartialEq)]
pub enum Exit {
    Success,
    Failure,
    /// It was never started, because a prerequisite failed.
    Blocked,
}

/// A finished step.
pub struct Outcome {
    pub step: &'static str,
    pub exit: Exit,
    /// Its stdout and stderr.
    pub log: String,
    pub wall: Duration,
    /// User and system time of all its processes.
    pub cpu: Duration,
}

impl Outcome {
    /// Creates the outcome of a step whose prerequisite failed.
    pub fn blocked(step: &'static str) -> Self {
        let log = String::new();
        Self { step, exit: Exit::Blocked, log, wall: Duration::ZERO, cpu: Duration::ZERO }
    }
}

/// An outcome with its skips.
struct Entry {
    outcome: Outcome,
    allowed: Vec<Skip>,
    forbidden: Vec<Skip>,
}

impl Entry {
    fn verdict(&self) -> &'static str {
        match self.outcome.exit {
            Exit::Blocked => "not run",
            Exit::Failure => "FAILED",
            Exit::Success if !self.forbidden.is_empty() => "FAILED (skips)",
            Exit::Success if !self.allowed.is_empty() => "ok (skips)",
            Exit::Success => "ok",
        }
    }

    /// A step that runs Rust tests counts as those, any other as one, and each skip as one more.
    fn counts(&self) -> Counts {
        let log = &self.outcome.log;
        let mut counts = match self.outcome.exit {
            Exit::Blocked => Counts { skipped: 1, ..Counts::default() },
            _ => nextest_counts(log).unwrap_or_else(|| libtest_counts(log)),
        };
        let has_skips = !self.allowed.is_empty() || !self.forbidden.is_empty();
        match self.outcome.exit {
            Exit::Success if !has_skips => counts.passed = counts.passed.max(1),
            Exit::Failure => counts.failed = counts.failed.max(1),
            _ => {}
        }
        counts.failed += self.forbidden.len();
        counts.skipped += self.allowed.len();
        counts
    }
}

#[derive(Default)]
struct Counts {
    passed: usize,
    failed: usize,
    skipped: usize,
}

/// Returns the offset of nextest's line `Summary [ 1.0s] 3 tests run: 2 passed, 1 failed, ...`.
pub fn nextest_summary(log: &str) -> Option<usize> {
    log.rfind("\n     Summary [").map(|newline| newline + 1)
}

/// Parses nextest's summary. The tests that it calls skipped belong to other steps.
fn nextest_counts(log: &str) -> Option<Counts> {
    let line = log[nextest_summary(log)?..].lines().next()?;
    let (_, after_time) = line.split_once("] ")?;
    let (total, results) = after_time.split_once(" run: ")?;
    let number = |text: &str| text.split([' ', '/']).next()?.parse::<usize>().ok();
    let passed = number(results)?;
    Some(Counts { passed, failed: number(total)?.saturating_sub(passed), skipped: 0 })
}

/// Adds up libtest's lines `test result: ok. 2 passed; 0 failed; ...`, one for each test binary.
fn libtest_counts(log: &str) -> Counts {
    let mut counts = Counts::default();
    for line in log.lines().filter_map(|line| line.strip_prefix("test result: ")) {
        let mut numbers = line.split(' ').filter_map(|word| word.parse::<usize>().ok());
        counts.passed += numbers.next().unwrap_or(0);
        counts.failed += numbers.next().unwrap_or(0);
    }
    counts
}

/// Returns the part of a log that explains a failure. nextest prints failures after its summary.
fn excerpt(log: &str) -> String {
    let lines: Vec<_> = log[nextest_summary(log).unwrap_or(0)..].lines().collect();
    lines[lines.len().saturating_sub(MAX_LOG_LINES)..].join("\n")
}

/// The results of a run so far.
pub struct Report {
    policy: Policy,
    started: Instant,
    entries: Vec<Entry>,
}

impl Report {
    /// Starts the clock of a run.
    pub fn new(policy: Policy) -> Self {
        Self { policy, started: Instant::now(), entries: Vec::new() }
    }

    /// Returns a line with the elapsed time and a step's new state.
    pub fn progress(&self, step: &str, state: &str) -> String {
        format!("[{:>5} s] {step}: {state}\n", self.started.elapsed().as_secs())
    }

    /// Records a finished step. Returns its verdict for printing, with the log if it failed.
    pub fn add(&mut self, outcome: Outcome) -> String {
        let skips = skips::find(&outcome.log).into_iter();
        let (allowed, forbidden) = skips.partition(|skip| self.policy.allows(skip));
        let entry = Entry { outcome, allowed, forbidden };
        let Outcome { step, exit, log, .. } = &entry.outcome;
        let mut text = self.progress(step, entry.verdict());
        if *exit == Exit::Failure {
            _ = writeln!(text, "---- from target/steps/{step}.log\n{}\n----", excerpt(log));
        }
        for skip in &entry.forbidden {
            _ = writeln!(text, "          skipped {skip}");
        }
        self.entries.push(entry);
        text
    }

    /// Returns whether steps that depend on `step` can run: it succeeded, or was not selected.
    pub fn may_follow(&self, step: &str) -> bool {
        let mut outcomes = self.entries.iter().map(|entry| &entry.outcome);
        outcomes.all(|outcome| outcome.step != step || outcome.exit == Exit::Success)
    }

    /// Returns whether every step succeeded without a forbidden skip.
    pub fn has_passed(&self) -> bool {
        self.entries.iter().all(|it| it.outcome.exit == Exit::Success && it.forbidden.is_empty())
    }

    /// Returns the table of steps, the skips, the failures, and `N passed, N failed, N skipped`.
    pub fn summary(&self) -> String {
        let minutes = |time: Duration| time.as_secs_f64() / 60.0;
        let mut text = format!("\n{:<20} {:>7} {:>7}\n", "step", "minutes", "CPU");
        let mut skipped = String::new();
        let mut failed = String::new();
        let mut total = Counts::default();
        for entry in &self.entries {
            let Outcome { step, exit, wall, cpu, .. } = entry.outcome;
            let verdict = entry.verdict();
            _ = writeln!(
                text,
                "{step:<20} {:>7.1} {:>7.1}  {verdict}",
                minutes(wall),
                minutes(cpu)
            );
            for skip in &entry.allowed {
                _ = writeln!(skipped, "  {step}: {skip}");
            }
            for skip in &entry.forbidden {
                _ = writeln!(failed, "  {step}: a skip that is not in {ALLOWED_FILE}: {skip}");
            }
            if exit == Exit::Failure {
                _ = writeln!(failed, "  {step}: see target/steps/{step}.log");
            }
            let counts = entry.counts();
            total.passed += counts.passed;
            total.failed += counts.failed;
            total.skipped += counts.skipped;
        }
        let wall = minutes(self.started.elapsed());
        let cpu = minutes(self.entries.iter().map(|entry| entry.outcome.cpu).sum());
        _ = writeln!(text, "{:<20} {wall:>7.1} {cpu:>7.1}", "total");
        for (title, list) in [("Skipped", skipped), ("Failed", failed)] {
            if !list.is_empty() {
                _ = write!(text, "\n{title}:\n{list}");
            }
        }
        let Counts { passed, failed, skipped } = total;
        text + &format!("\n{passed} passed, {failed} failed, {skipped} skipped\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_COMPILER: &str = "SKIPPED cuda-compiler: pip failed\n";
    const NO_GPU: &str = "SKIPPED no-gpu: no driver\n";

    fn strict() -> Policy {
        Policy::parse("no-gpu: CI has none").unwrap()
    }

    /// Returns whether a run of one step passes, and the last line of its summary.
    fn judge(policy: Policy, exit: Exit, log: &str) -> (bool, String) {
        let mut report = Report::new(policy);
        report.add(Outcome { exit, log: log.to_owned(), ..Outcome::blocked("step") });
        (report.has_passed(), report.summary().lines().last().unwrap().to_owned())
    }

    #[test]
    fn an_unlisted_skip_fails_only_a_strict_run() {
        let lenient = judge(Policy::Lenient, Exit::Success, NO_COMPILER);
        assert_eq!(lenient, (true, "0 passed, 0 failed, 1 skipped".into()));
        let strict = judge(strict(), Exit::Success, NO_COMPILER);
        assert_eq!(strict, (false, "0 passed, 1 failed, 0 skipped".into()));
    }

    #[test]
    fn a_listed_skip_passes_but_does_not_excuse_a_failure() {
        assert!(judge(strict(), Exit::Success, NO_GPU).0);
        assert!(!judge(strict(), Exit::Failure, NO_GPU).0);
    }

    #[test]
    fn a_step_that_never_started_does_not_pass() {
        assert!(!judge(Policy::Lenient, Exit::Blocked, "").0);
    }

    #[test]
    fn nextest_steps_count_as_their_tests() {
        let log = "\n     Summary [   9.1s] 12 tests run: 9 passed (1 slow), 2 failed, \
                   1 timed out, 40 skipped\n";
        assert_eq!(judge(strict(), Exit::Failure, log).1, "9 passed, 3 failed, 0 skipped");
        assert_eq!(judge(strict(), Exit::Success, "done").1, "1 passed, 0 failed, 0 skipped");
    }

    #[test]
    fn cargo_test_steps_count_the_tests_of_all_binaries() {
        let log = "test result: ok. 7 passed; 0 failed; 1 ignored; 0 measured\n\
                   test result: FAILED. 3 passed; 2 failed; 0 ignored; 0 measured\n";
        assert_eq!(judge(strict(), Exit::Failure, log).1, "10 passed, 2 failed, 0 skipped");
    }

    #[test]
    fn only_a_failed_process_blocks_later_steps() {
        let mut report = Report::new(strict());
        let log = NO_COMPILER.to_owned();
        report.add(Outcome { exit: Exit::Success, log, ..Outcome::blocked("cuda-compiler") });
        report.add(Outcome { exit: Exit::Failure, ..Outcome::blocked("build") });
        assert!(report.may_follow("cuda-compiler") && report.may_follow("not-selected"));
        assert!(!report.may_follow("build"));
    }
}
