//! Which stages of a run an audit replays, and what they have read.

use std::path::Path;

use neuroshard_data::DatasetIdentity;
use neuroshard_run::job::newest_checkpoint;
use neuroshard_train::provenance::Stage;

/// How many of `stages` lead to the parent that the auditor has named, and are not replayed.
pub(super) fn stages_before(parent: Option<&Path>, stages: &[Stage]) -> usize {
    let Some(parent) = parent else { return 0 };
    // Whoever opens that model reports what is wrong with it.
    let plan = newest_checkpoint(parent).ok().flatten().map(|(_, manifest)| manifest.plan_hash);
    if plan.is_none() && stages[0].parent_state().is_some() {
        return 0;
    }
    let is_child = |stage: &Stage| stage.parent_state().map(|it| it.plan) == plan;
    let child = stages.iter().rposition(is_child).filter(|_| plan.is_some());
    child.unwrap_or(stages.len() - 1)
}

/// The datasets of some stages, each once.
pub(super) struct StageDatasets {
    /// In the order of their first use.
    pub all: Vec<DatasetIdentity>,
    /// For each stage, the indices of its own among them.
    pub of_stage: Vec<Vec<usize>>,
}

impl StageDatasets {
    pub fn new(stages: &[Stage]) -> Self {
        let mut all = Vec::new();
        let mut of_stage = Vec::new();
        for stage in stages {
            let mut indices = Vec::new();
            for dataset in &stage.datasets {
                let index = all.iter().position(|known| known == dataset).unwrap_or(all.len());
                if index == all.len() {
                    all.push(dataset.clone());
                }
                indices.push(index);
            }
            of_stage.push(indices);
        }
        Self { all, of_stage }
    }
}
