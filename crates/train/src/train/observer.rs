//! Training prints nothing: it reports events to an observer.

use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::metrics::{EvalRecord, SourceEvalRecord, StepRecord};

use super::{HardwareFault, Straggler, Trainer};

/// An event of the training loop.
#[derive(Clone, Copy, Debug)]
pub enum TrainEvent<'a> {
    /// The run resumes from a checkpoint.
    Resuming {
        /// Steps done.
        step: u64,
        path: &'a Path,
    },
    /// An optimizer step has finished.
    Step(&'a StepRecord),
    /// The update of a step was skipped as a loss spike.
    Skipped {
        step: u64,
        /// `loss` or `grad_norm`.
        what: &'static str,
        /// Its distance from the mean, in standard deviations.
        deviations: f64,
    },
    /// A step with a spike in its loss or gradient norm was repeated, and gave the same bits.
    SpikeReproduced { step: u64 },
    /// The run continues on the same ranks from the checkpoint of `step`, or from the start.
    RolledBack { fault: &'a HardwareFault, step: u64 },
    /// A rank holds up the others. The trainer has logged a warning.
    Straggler(Straggler),
    /// Held-out loss was measured.
    Evaluated(&'a EvalRecord),
    /// The loss on a dataset of a mixture, or on a validation set, was measured.
    SourceEvaluated(&'a SourceEvalRecord),
    /// A checkpoint was written.
    Saved {
        /// Steps done.
        step: u64,
        path: &'a Path,
        /// Hash of the state.
        hash: Hash,
    },
    /// A Hugging Face export was written.
    Exported {
        /// Steps done.
        step: u64,
        path: &'a Path,
    },
    /// A sample of the model's text is due (`train.sample_every`).
    SampleDue(&'a Trainer),
    /// A warning; the run continues.
    Warning(&'a str),
}

/// Receives the events of a run. Closures implement it.
pub trait Observer {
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
