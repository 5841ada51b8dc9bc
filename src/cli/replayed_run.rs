//! The job of a run with receipts, for whoever computes a part of it again.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use super::Failure;
use super::receipt::{file_of, read};
use crate::backend;
use crate::config::RunConfig;
use crate::crypto::Hash;
use crate::data::Dataset;
use crate::job::plan_for;
use crate::metrics::RunFolder;
use crate::ops::Kernels;
use crate::parallel;
use crate::train::Parent;
use crate::train::Plan;
use crate::train::Receipts;

/// What is computed again, and on what.
pub struct ReplayJob {
    /// The device.
    pub kernels: Arc<dyn Kernels>,
    /// The text.
    pub dataset: Arc<Dataset>,
    /// The settings that decide the result.
    pub plan: Plan,
}

/// Reads the receipts and the settings of the run in the folder `run`, whose chain is `published`, if that is given.
pub fn read_run(run: &Path, published: Option<Hash>) -> Result<(Receipts, RunConfig), Failure> {
    if !run.is_dir() {
        return Err(format!("{} is not the folder of a run", run.display()).into());
    }
    let receipts = read(run, published)?;
    if receipts.segments.is_empty() {
        return Err(format!("{}: no segment has ended yet", file_of(run).display()).into());
    }
    let path = RunFolder::new(run).config();
    let text =
        fs::read_to_string(&path).map_err(|e| format!("cannot read {}: {e}", path.display()))?;
    let mut config = RunConfig::from_text(&path.display().to_string(), &text, &[])?;
    config.find_inputs(run);
    Ok((receipts, config))
}

/// The settings `own` of a run, with the device and the division of work of whoever computes it again.
pub fn replay_config(
    run: &Path,
    mut own: RunConfig,
    device: backend::Config,
    overrides: &[String],
) -> Result<RunConfig, Failure> {
    own.device = device;
    own.parallel = parallel::Config { shards: own.parallel.shards, ..Default::default() };
    let name = RunFolder::new(run).config().display().to_string();
    Ok(RunConfig::load_over((&name, &own), |_| true, None, overrides)?)
}

/// Opens the device and the data, and checks that the settings are those of the receipts.
pub fn open_job(
    config: &RunConfig,
    kernels: Arc<dyn Kernels>,
    receipts: &Receipts,
) -> Result<ReplayJob, Failure> {
    let dims = config.model.dims()?;
    if let Some(dir) = config.data.dir.as_ref().filter(|dir| !dir.exists()) {
        let dir = dir.display();
        return Err(format!("there is no {dir}; say where the text is: --set data.dir=DIR").into());
    }
    let dataset = Arc::new(Dataset::open(&config.data, dims.vocab)?);
    let plan = plan_for(config, &dataset)?;
    let plan = match Parent::from_settings(&receipts.head.plan) {
        Some(parent) => plan.with_parent(parent),
        None => plan,
    };
    let differences = plan.differences(&receipts.head.plan, receipts.head.plan_hash);
    if !differences.is_empty() {
        return Err(
            format!("the receipts are about another job: {}", differences.join("; ")).into()
        );
    }
    Ok(ReplayJob { kernels, dataset, plan })
}
