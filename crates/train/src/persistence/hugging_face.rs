//! The periodic exports of a run.
//!
//! A run exports its complete checkpoints in a background thread of rank 0, while training
//! continues.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};

use neuroshard_base::{error_chain, files};
use neuroshard_data::Dataset;
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_kernels::ops::Profile;

use crate::observer::{Observer, TrainEvent};
use crate::provenance::{ExportFormat, ExportManifest};
use crate::settings::setup::RunSetup;
use crate::signals::StopSignal;
use crate::weights::{self, CheckpointWeights, StoredWeights};
use crate::{Config, Error};

/// What an export needs besides the checkpoint.
#[derive(Clone)]
struct ExportOptions {
    /// It has the tokenizer.
    dataset: Arc<Dataset>,
    precision: Profile,
    stop: StopSignal,
}

impl ExportOptions {
    /// Exports a checkpoint of the run: its adapter if it has one, and otherwise its model.
    fn export(self, saved: SavedCheckpoint, out: &Path) -> Result<(), weights::Error> {
        let Self { dataset, precision, stop } = self;
        let model = CheckpointWeights::new(saved)?;
        let format = model.dims().lora.map_or(ExportFormat::default(), |_| ExportFormat::Adapter);
        let profile = precision.for_inference();
        let mut exporter = weights::Exporter::new(&model, Some(dataset.tokenizer()), precision);
        exporter.stop = stop;
        exporter.write(out, ExportManifest::for_model(&model, format, profile)?).map(drop)
    }
}

/// Writes the exports of a run, one at a time. No method blocks.
pub(crate) struct Exporter {
    dir: PathBuf,
    every: u64,
    /// The last step of the run: its model is always exported.
    last: u64,
    keep: usize,
    options: ExportOptions,
    running: Option<(u64, JoinHandle<Result<PathBuf, weights::Error>>)>,
    /// The next one. Its files stay readable, even if the checkpoint is removed.
    waiting: Option<(u64, SavedCheckpoint)>,
}

impl Exporter {
    /// The exporter of a run, on rank 0; `None` if exports are off. Removes what a killed run left,
    /// and exports `saved`, the checkpoint that the run resumes from, if that export is missing.
    pub fn new(
        setup: &RunSetup<'_>,
        saved: Option<&(u64, PathBuf)>,
    ) -> Result<Option<Self>, Error> {
        let &Config { export_every, keep_exports, stop_after, .. } = &setup.plan.train;
        if export_every == 0 || !setup.mesh.is_rank_zero() {
            return Ok(None);
        }
        let dir = setup.dir.exports();
        remove_drafts(&dir)?;
        let dataset = setup.loader.dataset().clone();
        let options =
            ExportOptions { dataset, precision: setup.plan.precision, stop: setup.stop.clone() };
        let every = export_every;
        let last = stop_after;
        let keep = keep_exports;
        let mut exporter = Self { dir, every, last, keep, options, running: None, waiting: None };
        if let Some((step, checkpoint)) = saved.filter(|(step, _)| exporter.is_due(*step)) {
            exporter.waiting = Some((*step, SavedCheckpoint::open(checkpoint)?));
        }
        Ok(Some(exporter))
    }

    /// Queues the complete checkpoint of `step` if its export is due and missing, replacing any
    /// that is still queued.
    pub fn offer(&mut self, step: u64, checkpoint: &Path, observer: &mut dyn Observer) {
        if !self.is_due(step) {
            return;
        }
        match SavedCheckpoint::open(checkpoint) {
            Ok(saved) => {
                if let Some((left_out, _)) = self.waiting.replace((step, saved)) {
                    let why = "writing one takes longer than train.export_every steps";
                    observer.observe(&TrainEvent::Warning(&no_dir(left_out, why)));
                }
            }
            Err(error) => report(observer, step, Err(error.into())),
        }
        self.poll(observer);
    }

    /// Reports the running export if it has finished, and starts the next. Returns whether one is
    /// running.
    pub fn poll(&mut self, observer: &mut dyn Observer) -> bool {
        if let Some((step, thread)) = self.running.take_if(|(_, thread)| thread.is_finished()) {
            match thread.join() {
                Ok(outcome) => report(observer, step, outcome),
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
        if self.running.is_none()
            && let Some((step, saved)) = self.waiting.take()
        {
            let options = self.options.clone();
            let dir = self.dir.clone();
            let out = self.path(step);
            let keep = self.keep;
            let job = move || {
                options.export(saved, &out)?;
                remove_old(&dir, keep)?;
                Ok(out)
            };
            match Builder::new().name("export".into()).spawn(job) {
                Ok(thread) => self.running = Some((step, thread)),
                Err(e) => {
                    let error = Error::file("start a thread for", &self.dir)(e);
                    report(observer, step, Err(error.into()));
                }
            }
        }
        self.running.is_some()
    }

    /// Whether an export of `step` is due and missing.
    fn is_due(&self, step: u64) -> bool {
        let wanted = step > 0 && (step.is_multiple_of(self.every) || step == self.last);
        // Training does not wait for an outage here; the export reports it.
        wanted && files::without_retries(|| files::metadata(&self.path(step))).is_err()
    }

    fn path(&self, step: u64) -> PathBuf {
        self.dir.join(format!("{step:08}{SUFFIX}"))
    }
}

/// Reports the outcome. Training does not depend on exports, so a failure is a warning.
fn report(observer: &mut dyn Observer, step: u64, outcome: Result<PathBuf, weights::Error>) {
    match outcome {
        Ok(path) => observer.observe(&TrainEvent::Exported { step, path: &path }),
        Err(error) => {
            let why = error_chain::messages(&error).join(": ");
            observer.observe(&TrainEvent::Warning(&no_dir(step, &why)));
        }
    }
}

fn no_dir(step: u64, why: &str) -> String {
    format!("step {step} was not exported: {why}; `neuroshard export` can export its checkpoint")
}

/// Removes the exports of the steps after `step`, which a rollback will compute again.
pub(crate) fn remove_exports_after(dir: &Path, step: u64) -> Result<(), files::Error> {
    let step_of = |name: &str| name.strip_suffix(SUFFIX)?.parse::<u64>().ok();
    let mut later = files::list_names(dir)?.into_iter().filter(|name| step_of(name) > Some(step));
    later.try_for_each(|name| files::retire_dir(&dir.join(name)))
}

/// Removes the hidden directories of a killed run, whose exports may never be due again.
fn remove_drafts(dir: &Path) -> Result<(), files::Error> {
    let mut names = files::list_names(dir)?;
    names.retain(|name| name.starts_with('.') && name.contains(SUFFIX));
    names.iter().try_for_each(|name| files::remove_dir(&dir.join(name)))
}

/// Removes all but the newest `keep` directories; 0 keeps all.
fn remove_old(dir: &Path, keep: usize) -> Result<(), files::Error> {
    let mut names = files::list_names(dir)?;
    names.retain(|name| name.ends_with(SUFFIX) && !name.starts_with('.'));
    names.sort();
    let old = if keep == 0 { 0 } else { names.len().saturating_sub(keep) };
    names[..old].iter().try_for_each(|name| files::retire_dir(&dir.join(name)))
}

/// The suffix of export directories.
const SUFFIX: &str = "-hf";
