//! A known-answer test that every machine repeats: one training step of a tiny model.
//!
//! A spot check repeats a stage on the same machine, so it misses a machine that is consistently
//! wrong. The probe finds that.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use neuroshard_base::crypto::Hash;
use serde::{Deserialize, Serialize};

use super::lock;

/// The leader's seed for the probe, and the state hash that it must give.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct KnownAnswer {
    pub seed: u32,
    pub state_hash: Hash,
}

/// Runs the probe on this machine's device. Returns whether it gave the known answer, or `None` if
/// it cannot run now.
pub type ProbeFn = Arc<dyn Fn(&KnownAnswer) -> Option<bool> + Send + Sync>;

/// Schedules the probes of a machine. They run on the thread that trains.
pub(super) struct Prober {
    compute: ProbeFn,
    answer: KnownAnswer,
    /// Called after a wrong answer, with [`LastProbe::trained_from`].
    on_wrong_answer: Box<dyn Fn(Option<u64>) + Send + Sync>,
    last: Mutex<LastProbe>,
}

struct LastProbe {
    time: Instant,
    /// The earliest step from which the machine has trained since.
    trained_from: Option<u64>,
}

impl Prober {
    pub fn new(
        compute: ProbeFn,
        answer: KnownAnswer,
        on_wrong_answer: impl Fn(Option<u64>) + Send + Sync + 'static,
    ) -> Arc<Self> {
        let last = Mutex::new(LastProbe { time: Instant::now(), trained_from: None });
        Arc::new(Self { compute, answer, on_wrong_answer: Box::new(on_wrong_answer), last })
    }

    /// Probes if it is time. Each of the `stages` delays all, so they lengthen the period.
    pub fn poll(&self, stages: usize) {
        if lock(&self.last).time.elapsed() >= PERIOD_PER_STAGE * stages.max(2) as u32 {
            self.probe();
        }
    }

    /// Notes that `done` steps are complete.
    pub fn note_step(&self, done: u64) {
        let mut last = lock(&self.last);
        let from = last.trained_from.unwrap_or(u64::MAX);
        last.trained_from = Some(from.min(done.saturating_sub(1)));
    }

    /// Probes if the machine has trained since its last probe.
    pub fn end_formation(&self) {
        if lock(&self.last).trained_from.is_some() {
            self.probe();
        }
    }

    /// Probes now.
    pub fn probe(&self) {
        let mut last = lock(&self.last);
        let outcome = (self.compute)(&self.answer);
        last.time = Instant::now();
        let Some(is_correct) = outcome else { return };
        let trained_from = last.trained_from.take();
        if !is_correct {
            (self.on_wrong_answer)(trained_from);
        }
    }
}

impl fmt::Debug for Prober {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Prober({:?})", self.answer)
    }
}

const PERIOD_PER_STAGE: Duration = Duration::from_secs(5);
