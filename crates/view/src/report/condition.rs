//! What is known about a run apart from its metrics.

use std::collections::BTreeSet;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_model::{Dims, optim};
use neuroshard_run::config::RunConfig;
use neuroshard_run::job::{RunState, RunStatus};
use neuroshard_train::PrivacyStatement;
use neuroshard_train::defaults::{Choices, OptimizerRules, Weights};

/// It is empty if the run's directory is too incomplete to tell.
#[derive(Debug, Default)]
pub(super) struct RunCondition {
    pub state: Option<RunState>,
    pub parameters: Option<u64>,
    /// The last step that it has logged or saved.
    pub step: u64,
    /// Whether it is known to have no checkpoint.
    pub lacks_checkpoint: bool,
    /// The error that ended training.
    pub failure: Option<Diagnostic>,
    /// The hardware faults that this process has recovered from. No file records them.
    pub faults: Vec<String>,
    /// The default learning rate for its model, its batch and its optimizer.
    pub usual_lr: Option<f64>,
    /// The factor of the embedding's rate that goes with it, and with any lower one.
    pub usual_embedding_factor: Option<f64>,
    /// The privacy budget that its newest checkpoint has spent.
    pub epsilon: Option<f64>,
}

impl RunCondition {
    pub fn new(config: &RunConfig, dims: &Dims, state: RunState) -> Self {
        let usual = usual_optimizer(config, dims);
        Self {
            state: Some(state),
            parameters: Some(dims.parameters()),
            usual_lr: Some(usual.lr),
            usual_embedding_factor: usual.embedding_lr_factor,
            ..Self::default()
        }
    }

    pub fn from_status(status: &RunStatus) -> Self {
        let privacy = status.latest.as_ref().map(PrivacyStatement::from_checkpoint);
        Self {
            epsilon: privacy.and_then(|statement| statement.ok()??.epsilon),
            lacks_checkpoint: status.checkpoints.is_empty(),
            failure: status.failure.clone(),
            step: status.step,
            ..Self::new(&status.config, &status.dims, status.state.clone())
        }
    }

    pub fn is_running(&self) -> bool {
        matches!(self.state, Some(RunState::Running(_)))
    }
}

fn usual_optimizer(config: &RunConfig, dims: &Dims) -> optim::Config {
    let rules = OptimizerRules {
        dims: *dims,
        grows_to: None,
        batch_tokens: config.step_tokens() as u64,
        steps: config.train.steps,
        shortness: 0.0,
        is_private: false,
        weights: if config.run.parent.is_some() { Weights::Loaded } else { Weights::Random },
        outer: None,
    };
    let given = BTreeSet::from(["optim.kind", "optim.schedule"].map(str::to_owned));
    let mut optim = config.optim.clone();
    rules.apply(&mut optim, &mut Choices::new(given));
    optim
}
