//! Training prints nothing: it reports events to an observer.

use std::path::Path;

use super::Trainer;
use crate::crypto::Hash;
use crate::metrics::{EvalRecord, SourceEvalRecord, StepRecord};

/// An event of the training loop.
#[derive(Clone, Copy, Debug)]
pub enum TrainEvent<'a> {
    /// The run resumes from a checkpoint.
    Resuming {
        /// Steps done.
        step: u64,
        /// The checkpoint's directory.
        path: &'a Path,
    },
    /// An optimizer step has finished.
    Step(&'a StepRecord),
    /// The update of a step was skipped as a loss spike.
    Skipped {
        /// The step.
        step: u64,
        /// `loss` or `grad_norm`.
        what: &'static str,
        /// Its distance from the mean, in standard deviations.
        deviations: f64,
    },
    /// Held-out loss was measured.
    Evaluated(&'a EvalRecord),
    /// The loss on a dataset of a mixture, or on a validation set, was measured.
    SourceEvaluated(&'a SourceEvalRecord),
    /// A checkpoint was written.
    Saved {
        /// Steps done.
        step: u64,
        /// Its directory.
        path: &'a Path,
        /// Hash of the state.
        hash: Hash,
    },
    /// A Hugging Face export was written.
    Exported {
        /// Steps done.
        step: u64,
        /// The directory.
        path: &'a Path,
    },
    /// A sample of the model's text is due (`train.sample_every`).
    SampleDue(&'a Trainer),
    /// A warning; the run continues.
    Warning(&'a str),
}

/// Receives the events of a run. Closures implement it.
pub trait Observer {
    /// Handles an event.
    fn observe(&mut self, event: &TrainEvent<'_>);
}

impl<F: FnMut(&TrainEvent<'_>)> Observer for F {
    fn observe(&mut self, event: &TrainEvent<'_>) {
        self(event);
    }
}

/// Ignores every event.
#[derive(Clone, Copy, Debug)]
pub struct SilentObserver;

impl Observer for SilentObserver {
    fn observe(&mut self, _event: &TrainEvent<'_>) {}
}
