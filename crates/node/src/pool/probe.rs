//! A known-answer test that every machine repeats: one training step of a tiny model.
//!
//! A spot check repeats a stage on the same machine, so it misses a machine that is consistently
//! wrong. The probe finds that, and its duration is the machine's current speed.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use neuroshard_base::crypto::Hash;
use serde::{Deserialize, Serialize};

use super::lock;
use super::record::MIN_SLOWDOWN;
use super::wire::{MachineReport, ProbeReport};

/// The leader's seed for the probe, and the state hash that it must give.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct KnownAnswer {
    pub seed: u32,
    pub state_hash: Hash,
}

/// Runs the probe on this machine's device. Returns whether it gave the known answer, or `None` if
/// it cannot run now.
pub type ProbeFn = Arc<dyn Fn(&KnownAnswer) -> Option<bool> + Send + Sync>;

/// Schedules and times the probes of a machine. They run on the thread that trains.
pub(super) struct Prober {
    compute: ProbeFn,
    answer: KnownAnswer,
    report: Box<dyn Fn(MachineReport) + Send + Sync>,
    history: Mutex<ProbeHistory>,
}

struct ProbeHistory {
    last: Instant,
    fastest: Duration,
    was_slow: bool,
    /// Whether the last probe was wrong or newly slow, so that the next one comes early.
    needs_confirmation: bool,
    trained_from: Option<u64>,
}

impl Prober {
    pub fn new(
        compute: ProbeFn,
        answer: KnownAnswer,
        report: impl Fn(MachineReport) + Send + Sync + 'static,
    ) -> Arc<Self> {
        let history = Mutex::new(ProbeHistory {
            last: Instant::now(),
            fastest: Duration::MAX,
            was_slow: false,
            needs_confirmation: false,
            trained_from: None,
        });
        Arc::new(Self { compute, answer, report: Box::new(report), history })
    }

    /// Repeats the test for [`WINDOW`], since a single one may fall between two pauses.
    pub fn measure(&self) -> Option<ProbeReport> {
        let mut history = lock(&self.history);
        let begun = Instant::now();
        history.last = begun;
        let mut repetitions = 0;
        let mut is_correct = true;
        while is_correct && (repetitions == 0 || begun.elapsed() < WINDOW) {
            let started = Instant::now();
            is_correct = (self.compute)(&self.answer)?;
            if is_correct {
                history.fastest = history.fastest.min(started.elapsed()).max(RESOLUTION);
            }
            repetitions += 1;
        }
        let slowdown = (begun.elapsed() / repetitions).div_duration_f64(history.fastest);
        let is_slow = slowdown >= MIN_SLOWDOWN;
        history.needs_confirmation = !is_correct || is_slow && !history.was_slow;
        history.was_slow = is_slow;
        history.last = Instant::now();
        Some(ProbeReport { is_correct, slowdown, trained_from: history.trained_from.take() })
    }

    /// Probes if it is time. Each of the `stages` delays all, so they lengthen the period.
    pub fn poll(&self, stages: usize) {
        let history = lock(&self.history);
        let period = match history.needs_confirmation {
            true => CONFIRMATION_DELAY,
            false => PERIOD_PER_STAGE * stages.max(2) as u32,
        };
        if history.last.elapsed() >= period {
            drop(history);
            self.probe();
        }
    }

    /// Notes that `done` steps are complete, and reports the `slowdown` of a straggler.
    pub fn note_step(&self, done: u64, slowdown: Option<f64>) {
        let mut history = lock(&self.history);
        let from = history.trained_from.unwrap_or(u64::MAX);
        history.trained_from = Some(from.min(done.saturating_sub(1)));
        if let Some(factor) = slowdown {
            (self.report)(MachineReport::Straggling(factor));
        }
    }

    /// Probes if the machine has trained since its last probe.
    pub fn end_formation(&self) {
        if lock(&self.history).trained_from.is_some() {
            self.probe();
        }
    }

    fn probe(&self) {
        if let Some(outcome) = self.measure() {
            (self.report)(MachineReport::Probed(outcome));
        }
    }
}

impl fmt::Debug for Prober {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Prober({:?})", self.answer)
    }
}

const WINDOW: Duration = Duration::from_millis(40);
const PERIOD_PER_STAGE: Duration = Duration::from_secs(5);
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);
const RESOLUTION: Duration = Duration::from_micros(100);
