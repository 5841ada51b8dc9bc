//! Training prints nothing: it reports events to an observer.

use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::event::{Event, Notice};
use neuroshard_base::metrics::{EvalRecord, SourceEvalRecord, StepRecord, TaskEvalRecord};

use super::{HardwareFault, Trainer};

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
    /// Held-out loss was measured.
    Evaluated(&'a EvalRecord),
    /// The loss on a dataset of a mixture, or on a validation set, was measured.
    SourceEvaluated(&'a SourceEvalRecord),
    /// The accuracy on a multiple-choice task was measured.
    TaskEvaluated(&'a TaskEvalRecord),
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
    /// Another step follows. Until then the observer may read the weights, as for a sample.
    BetweenSteps(&'a Trainer),
    /// A warning; the run continues.
    Warning(&'a str),
}

impl Event for TrainEvent<'_> {
    fn notice(&self) -> Notice {
        match *self {
            Self::Resuming { step, path } => {
                Notice::info(format!("step {step}: continuing from {}", path.display()))
            }
            Self::Step(StepRecord { step, loss, lr, grad_norm, tokens_per_s, .. }) => {
                Notice::routine(format!(
                    "step {step}: loss {loss:.4}, lr {lr:.2e}, |g| {grad_norm:.3}, \
                     {tokens_per_s:.0} tokens/s"
                ))
            }
            Self::Skipped { step, what, deviations } => Notice::warning(format!(
                "step {step} is skipped: {what} is {deviations:.1} standard deviations above its \
                 mean"
            )),
            Self::SpikeReproduced { step } => Notice::info(format!(
                "step {step} has a spike. Repeating it gave the same bits, so the likely cause is \
                 the data or the optimizer"
            )),
            Self::RolledBack { fault, step } => {
                Notice::warning(format!("{fault}; rolling back to step {step}"))
            }
            Self::Evaluated(EvalRecord { step, loss, epsilon, .. }) => {
                let spent = epsilon.map(|epsilon| format!(", epsilon {epsilon:.3} so far"));
                let spent = spent.unwrap_or_default();
                Notice::info(format!("step {step}: held-out loss {loss:.4}{spent}"))
            }
            Self::SourceEvaluated(SourceEvalRecord { step, loss, source, .. }) => {
                Notice::routine(format!("step {step}: loss {loss:.4} on {source}"))
            }
            Self::TaskEvaluated(TaskEvalRecord { step, source, acc, acc_norm, .. }) => {
                Notice::info(format!(
                    "step {step}: acc {acc:.4}, acc_norm {acc_norm:.4} on {source}"
                ))
            }
            Self::Saved { step, path, hash } => Notice::routine(format!(
                "step {step}: saved {} (state {:.16})",
                path.display(),
                hash.to_string()
            )),
            Self::Exported { step, path } => {
                Notice::info(format!("step {step}: exported {}", path.display()))
            }
            Self::BetweenSteps(trainer) => {
                Notice::routine(format!("step {}: the weights are ready", trainer.steps_done()))
            }
            Self::Warning(text) => Notice::warning(text),
        }
    }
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
