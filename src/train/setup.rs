//! What a run needs from outside.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use super::LossTrend;
use super::Plan;
use super::signals::StopSignal;
use crate::checkpoint::Attachment;
use crate::data::Loader;
use crate::metrics;
use crate::metrics::RunFolder;
use crate::ops::Kernels;
use crate::parallel::Mesh;

/// A run on this rank.
#[derive(Debug)]
pub struct RunSetup<'a> {
    /// What to compute.
    pub plan: &'a Plan,
    /// On what.
    pub kernels: Arc<dyn Kernels>,
    /// This rank's place among all.
    pub mesh: Mesh,
    /// The layers of this rank's stage.
    pub layers: Range<usize>,
    /// The order of the data.
    pub loader: &'a Loader,
    /// Where to keep it; a folder that all ranks see.
    pub folder: RunFolder,
    /// The settings in force, as TOML.
    pub config: String,
    /// What is recorded beside `metrics.jsonl`.
    pub metrics: metrics::Config,
    /// Files that travel with every checkpoint.
    pub attachments: Vec<Attachment>,
    /// Ends the run when its loss is flat. `None`: that does not end it.
    pub loss_trend: Option<LossTrend>,
    /// What the folder may hold.
    pub start: StartMode<'a>,
    /// FLOP/s of one rank that `mfu` is measured against, if known.
    pub peak_flops: Option<f64>,
    /// The request to stop, of this rank.
    pub stop: StopSignal,
    /// When the run must have ended.
    pub deadline: Option<Instant>,
}

/// What a run does with its folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartMode<'a> {
    /// Makes it; it is an error if it holds a run, or anything else.
    New,
    /// The same, and begins with the state in this checkpoint of another run, which the plan has as
    /// its parent.
    From(&'a Path),
    /// Continues from the latest whole checkpoint in it; from the beginning if there is none yet.
    Resume,
}
