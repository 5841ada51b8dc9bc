//! Hugging Face exports of checkpoints: on demand, or periodically during a run.
//!
//! A run exports its complete checkpoints in a background thread of rank 0, while training
//! continues.

use std::path::{Path, PathBuf};
use std::thread::{Builder, JoinHandle};

use neuroshard_base::files::Storage;
use neuroshard_base::{error_chain, files};
use neuroshard_kernels::ops::Precision;

use super::base_model::BaseModel;
use super::resume::{expected_weights, saved_dims};
use crate::checkpoint::{Attachment, SavedCheckpoint, TensorGroup};
use crate::export;
use crate::export::{
    BaseModelName, Contents, ExportDtype, ExportSummary, HfConfig, KeptFile, TextFiles, Weight,
};
use crate::model::Dims;
use crate::train::observer::{Observer, TrainEvent};
use crate::train::private::SECRET_NAME_FILE;
use crate::train::provenance::{
    CARD_FILE, ExportFormat, ExportManifest, Lineage, ModelOrigin, TrainingTexts, publish,
};
use crate::train::settings::setup::RunSetup;
use crate::train::signals::StopSignal;
use crate::train::{Config, Error, Profile, context_length};

/// What an export needs besides the checkpoint.
#[derive(Clone, Debug)]
pub struct ExportOptions {
    /// The tokenizer files.
    pub text: TextFiles,
    /// The number format of the weights.
    pub dtype: ExportDtype,
    /// The profile whose rounding the weights get first. `F32` leaves the master weights.
    pub precision: Precision,
    /// The maximum bytes of tensors per file.
    pub max_file_bytes: u64,
    /// Cancels the export with an error.
    pub stop: StopSignal,
}

/// Exports the model of `saved` to the staged Hugging Face directory `out`.
/// Auxiliary files of a Hugging Face model are written again. `read` supplies the
/// weights, with any adapter merged.
pub fn export_checkpoint(
    saved: &SavedCheckpoint,
    dims: Dims,
    options: &ExportOptions,
    read: export::WeightSource<'_>,
    out: &Path,
) -> Result<ExportSummary, Error> {
    let kept = kept_files(saved, export::TOKENIZER_FILE)?;
    let text = &options.text;
    let contents = Contents {
        model: &HfConfig {
            dims,
            positions: context_length(saved)?,
            eos_token: (!text.tokenizer.is_empty()).then_some(text.eos_token),
        },
        tokenizer: &text.tokenizer,
        eos_text: text.eos_text.as_deref(),
        bos: text.bos.as_ref(),
        kept: &kept,
        dtype: options.dtype,
        max_file_bytes: options.max_file_bytes,
    };
    let mut fill = |weight: &Weight, values: &mut [f32]| {
        if options.stop.is_requested() {
            return Err("the run was asked to stop".into());
        }
        read(weight, values)?;
        export::round_as_computed(options.precision, &dims, &weight.name, values);
        Ok(())
    };
    Ok(export::write(out, &contents, &mut fill)?)
}

/// Exports the LoRA adapter of `saved` to the staged PEFT directory `out`, with
/// the tokenizer and the chat template that it was trained with.
pub fn export_adapter<E: From<Error> + From<export::Error>>(
    saved: &SavedCheckpoint,
    dims: &Dims,
    base: &BaseModelName,
    weights: &export::AdapterWeights<'_, E>,
    out: &Path,
) -> Result<ExportSummary, E> {
    // With a config, transformers would look for the base model's weights in `out`.
    let files = kept_files(saved, export::CONFIG_FILE)?;
    export::write_adapter(out, dims, base, &files, weights)
}

/// Exports a checkpoint of a run: its adapter if it has one, and otherwise its model.
fn export_saved(saved: &SavedCheckpoint, options: &ExportOptions, out: &Path) -> Result<(), Error> {
    let dims = saved_dims(saved)?;
    saved.check_tensors(&[TensorGroup::Weights], &expected_weights(&dims))?;
    let read = |name: &str, values: &mut [f32]| {
        saved.read_tensor(TensorGroup::Weights, name, values).map_err(Error::from)
    };
    let mut fill = |weight: &Weight, values: &mut [f32]| Ok(read(&weight.name, values)?);
    let base = BaseModel::open(&Storage::Shared, &BaseModel::path_for(saved.path()), &dims)?;
    let manifest = ExportManifest::new(
        if base.is_some() { ExportFormat::Adapter } else { ExportFormat::default() },
        if options.precision == Precision::F32 { Profile::F32 } else { Profile::Grid },
        ModelOrigin::from_checkpoint(saved, None)?,
        Lineage::from_checkpoint(saved)?,
    )
    .with_texts(TrainingTexts::from_checkpoint(saved)?);
    publish(out, manifest, saved.attachment(CARD_FILE)?.as_deref(), |path| match base {
        Some(base) => {
            let weights = export::AdapterWeights {
                adapter: &read,
                base: &|name, values| base.read(name, values),
                saved: base.saved_modules()?,
            };
            export_adapter(saved, &dims, &base.name_for(saved)?.without_path(), &weights, path)
        }
        None => export_checkpoint(saved, dims, options, &mut fill, path),
    })?;
    Ok(())
}

/// The attachments of `saved` that an export writes, without the one named `omitted`.
fn kept_files(saved: &SavedCheckpoint, omitted: &str) -> Result<Vec<KeptFile>, Error> {
    let mut kept = Vec::new();
    for Attachment { name, bytes } in saved.attachments()? {
        match KeptFile::from_checkpoint(&name, bytes) {
            _ if name == omitted || name == SECRET_NAME_FILE => {}
            Some(file) => kept.push(file),
            None => tracing::warn!("not exported: {name:?} (code, weights, or of unknown kind)"),
        }
    }
    Ok(kept)
}

/// Writes the exports of a run, one at a time. No method blocks.
pub(crate) struct Exporter {
    dir: PathBuf,
    every: u64,
    /// The last step of the run: its model is always exported.
    last: u64,
    keep: usize,
    options: ExportOptions,
    running: Option<(u64, JoinHandle<Result<PathBuf, Error>>)>,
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
        let text = TextFiles::from_tokenizer(setup.loader.dataset().tokenizer());
        let dir = setup.dir.exports();
        remove_drafts(&dir)?;
        let dtype = ExportDtype::F32;
        let max_file_bytes = export::DEFAULT_FILE_BYTES;
        let precision = setup.plan.precision;
        let options =
            ExportOptions { text, dtype, precision, max_file_bytes, stop: setup.stop.clone() };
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
                export_saved(&saved, &options, &out)?;
                remove_old(&dir, keep)?;
                Ok(out)
            };
            match Builder::new().name("export".into()).spawn(job) {
                Ok(thread) => self.running = Some((step, thread)),
                Err(e) => {
                    report(observer, step, Err(Error::file("start a thread for", &self.dir)(e)))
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
fn report(observer: &mut dyn Observer, step: u64, outcome: Result<PathBuf, Error>) {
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
