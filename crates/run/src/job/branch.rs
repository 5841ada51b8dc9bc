//! [`Branch`]: the advice to continue a run as a new one, if a request cannot resume it.

use std::path::Path;
use std::sync::Arc;
use std::{fmt, fs};

use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming::named;
use neuroshard_base::shell::quote;
use neuroshard_formats::checkpoint::Manifest;
use neuroshard_train as train;

use super::free_name;
use super::inputs::JobInputs;
use crate::config;
use crate::config::RunConfig;

/// What a request must change to start a new run from the one that it tried to resume.
pub struct Branch<'a> {
    pub from: &'a Path,
    /// A free name for the new run.
    pub out: String,
    /// The steps that are left of the request's length, if it has one.
    pub steps: Option<u64>,
    /// What has been edited in the run's config file, as `section.key=value`.
    pub edits: Vec<String>,
    /// Whether the new run must compute in `grid`.
    pub needs_grid: bool,
}

/// Writes the command line that asks for a [`Branch`].
#[derive(Clone)]
pub struct BranchCommand(pub Arc<dyn Fn(&Branch<'_>) -> String + Send + Sync>);

impl fmt::Debug for BranchCommand {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("BranchCommand")
    }
}

impl JobInputs {
    /// How to start a new run from this one, whose newest checkpoint has `manifest`, with the
    /// requested settings.
    pub(super) fn how_to_branch(&self, manifest: &Manifest, needs_grid: bool) -> String {
        let from = &self.config.run.dir;
        let left = self.config.train.steps.saturating_sub(manifest.progress.step);
        let edited = fs::read_to_string(RunDir::new(from).config()).unwrap_or_default();
        let mut edits = config::changes(&manifest.config, &edited, train::is_part_of_job);
        // A length or a rate that the request only repeats must not begin a new schedule.
        let RunConfig { optim, train, .. } = &self.config;
        let is_given = self.request.length.is_some() || self.config.is_schedule_given();
        let then = RunConfig::from_text("", &manifest.config, &[]);
        if is_given && then.is_ok_and(|it| it.optim == *optim && it.train.steps == train.steps) {
            edits.push(format!("optim.schedule_from={}", optim.first_step()));
        }
        let branch = Branch {
            from,
            out: free_name(from),
            steps: self.request.length.map(|_| left.max(1)),
            edits,
            needs_grid,
        };
        if let Some(BranchCommand(command)) = &self.request.branch_command {
            return command(&branch);
        }
        let mut changes =
            vec![named("from").with(quote(from)), named("out").with(quote(branch.out))];
        changes.extend(branch.steps.map(|steps| named("steps").with(steps)));
        changes.extend(needs_grid.then(|| named("numerics.profile").with("grid")));
        let changes = changes.iter().map(ToString::to_string).chain(branch.edits);
        format!("the same job with {}", Vec::from_iter(changes).join(", "))
    }
}
