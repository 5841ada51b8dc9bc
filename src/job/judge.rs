//! Settles a dispute between two audits by running only the operation on which they disagree.

use std::path::Path;
use std::sync::Arc;

use super::audit::{open_replay, read_run, replay_config};
use super::{Error, open_device};
use crate::audit::{
    Evidence, Judge, Mismatch, ObservedKernels, ReplayStart, TraceHead, TraceReader, Verdict,
};
use crate::metrics::RunDir;
use crate::parallel::Mesh;
use crate::train::Trainer;
use crate::{audit, backend};

/// The outcome of a dispute.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ruling {
    /// The optimizer step of the disputed operation, from 1.
    pub step: u64,
    /// The operation's number in that step, from 0.
    pub call: usize,
    /// Whether the trace is right about it.
    pub verdict: Verdict,
    /// A description of the device that ran it.
    pub device: String,
}

/// Decides whether one machine's `trace` of `run` is right about the operation that another
/// machine's `evidence` disputes; see [`TraceMode`](super::TraceMode). Uses the portable CPU
/// kernels unless `overrides` (`section.key=value`) choose others.
///
/// # Errors
/// [`Error::Audit`] if the files do not belong together or the run lacks the state to start from.
pub fn judge(
    run: &Path,
    trace: &Path,
    evidence: &Path,
    overrides: &[String],
) -> Result<Ruling, Error> {
    let (receipts, own) = read_run(run, None)?;
    let evidence = Evidence::read(evidence)?;
    let (from, (step, call)) = (evidence.from, evidence.place());
    let portable = backend::Config { level: "portable".to_owned(), ..backend::Config::cpu() };
    let config = replay_config(run, own, portable, overrides)?;
    let kernels = open_device(&config.device)?;
    let (plan, loader) = open_replay(&config, &receipts)?;
    let starts = ReplayStart::of_segments(&receipts, &RunDir::new(run).checkpoints())?;
    let start = starts.into_iter().flatten().find(|start| receipts.before(start.segment).0 == from);
    let start = start.ok_or(audit::Error::MissingState(from))?;
    let trace = TraceReader::open(trace, &TraceHead::new(&plan, from))?;
    let device = kernels.describe();
    let kernels = Arc::new(ObservedKernels::new(kernels, Judge::new(trace, evidence)));
    let (mesh, layers) = (Mesh::single(plan.parallel.shards), 0..plan.dims.layers);
    let mut trainer = match &start.checkpoint {
        Some(path) => Trainer::from_checkpoint(kernels.clone(), &plan, &mesh, layers, path)?,
        None => Trainer::new(kernels.clone(), &plan, &mesh, layers)?,
    };
    let differences = Mismatch::between(&trainer.state_roots()?, &receipts.before(start.segment).1);
    if !differences.is_empty() {
        return Err(audit::Error::WrongState(trainer.steps_done(), differences).into());
    }
    Ok(Ruling { step, call, verdict: audit::judge(&mut trainer, &loader, &kernels)?, device })
}
