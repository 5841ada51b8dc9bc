//! The inputs of the training loop.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use neuroshard_base::files::Readers;
use neuroshard_base::metrics;
use neuroshard_base::metrics::RunDir;
use neuroshard_data::{Loader, ValidationSet};
use neuroshard_formats::checkpoint::{Attachment, Retention};
use neuroshard_kernels::ops::Kernels;

use crate::Plan;
use crate::parallel::Mesh;
use crate::signals::StopSignal;

/// A run on this rank.
#[derive(Clone, Debug)]
pub struct RunSetup<'a> {
    /// What to compute.
    pub plan: &'a Plan,
    pub kernels: Arc<dyn Kernels>,
    /// This rank's position in the mesh.
    pub mesh: Mesh,
    /// The layers of this rank's stage.
    pub layers: Range<usize>,
    /// The spare GPU memory for rounded weights: this stage's entry of
    /// [`Placement::weight_cache`](crate::parallel::Placement::weight_cache).
    pub weight_cache_bytes: u64,
    /// The order of the data.
    pub loader: &'a Loader,
    /// Further data to evaluate on.
    pub validation: &'a [ValidationSet],
    /// The run directory, which all ranks must see.
    pub dir: RunDir,
    /// Who may read that directory. Only rank 0's counts.
    pub readers: Readers,
    /// The settings in force, as TOML.
    pub config: String,
    /// The outputs besides `metrics.jsonl`.
    pub metrics: metrics::Config,
    /// Files that are stored in every checkpoint.
    pub attachments: Vec<Attachment>,
    /// How to treat the run directory.
    pub start: StartMode<'a>,
    /// Whether the run began with random weights, so that it can start over. Only rank 0's counts.
    pub has_random_start: bool,
    /// FLOP/s of one rank that `mfu` is measured against, if known.
    pub peak_flops: Option<f64>,
    /// This rank's stop request.
    pub stop: StopSignal,
    /// When the run must have ended.
    pub deadline: Option<Instant>,
    /// How to prepare for the loss of a machine.
    pub policy: FaultPolicy,
}

/// What a run expects of its machines, and of whoever has started it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultPolicy {
    /// Whether the caller resumes on other machines after [`Error::Hardware`]. If not, the run
    /// first tries again on the same ones.
    ///
    /// [`Error::Hardware`]: crate::Error::Hardware
    pub can_replace_machines: bool,
    /// Whether checkpoints are so slow that a crash often loses the one in flight. The run then
    /// saves twice per interval. Each checkpoint waits for the previous one, so at most one
    /// interval is unsaved.
    pub saves_twice: bool,
}

impl RunSetup<'_> {
    /// Which checkpoints the run keeps.
    pub fn retention(&self) -> Retention {
        let keep = self.plan.train.keep_checkpoints;
        // Nobody can audit a private run, and one that keeps a single checkpoint is short of space.
        let needs_first = !self.has_random_start && !self.plan.privacy.is_on() && keep != 1;
        Retention {
            keep,
            check_every: self.plan.parallel.compare_every,
            save_every: self.plan.train.checkpoint_every,
            can_start_over: self.has_random_start && self.plan.parent.is_none(),
            best: None,
            first: self.plan.parent.filter(|_| needs_first).map(|parent| parent.step),
        }
    }
}

/// What a run does with its directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartMode<'a> {
    /// Creates it; it must not hold a run or anything else.
    New,
    /// The same, and starts from this checkpoint of another run, the plan's parent.
    From(&'a Path),
    /// Resumes from its latest complete checkpoint, or starts over if there is none yet.
    Resume,
}
