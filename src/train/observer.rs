//! Training prints nothing: it tells an observer.

use std::path::Path;

use super::Trainer;
use crate::crypto::Hash;
use crate::metrics::EvalRecord;
use crate::metrics::StepRecord;

/// Something that happened.
#[derive(Clone, Copy, Debug)]
pub enum TrainEvent<'a> {
    /// The run continues from a checkpoint.
    Resuming {
        /// Steps done.
        step: u64,
        /// The checkpoint's folder.
        path: &'a Path,
    },
    /// An optimizer step was done.
    Step(&'a StepRecord),
    /// The guard left out the update of a step.
    Skipped {
        /// The step.
        step: u64,
        /// `loss` or `grad_norm`.
        what: &'static str,
        /// How far above its mean.
        deviations: f64,
    },
    /// Held-out loss was measured.
    Evaluated(&'a EvalRecord),
    /// A checkpoint was written.
    Saved {
        /// Steps done.
        step: u64,
        /// Its folder.
        path: &'a Path,
        /// Hash of the state.
        hash: Hash,
    },
    /// A Hugging Face folder was written.
    Exported {
        /// Steps done.
        step: u64,
        /// The folder.
        path: &'a Path,
    },
    /// A sample of the model's text is due (`train.sample_every`).
    SampleDue(&'a Trainer),
    /// Something that the user should know and that does not end the run.
    Warning(&'a str),
}

/// Is told what happens.
pub trait Observer {
    /// Something happened.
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
