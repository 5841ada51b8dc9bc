//! Converts the model that a run starts from, if that is not a checkpoint.
//!
//! Ranks read their slices from a checkpoint, and its hashes identify the job. So rank 0 writes one
//! where all ranks can see it, while the others wait. It is removed once the run has its own first
//! checkpoint. A LoRA run keeps hard links to its weights.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread;
use std::time::Duration;

use neuroshard_base::metrics::RunDir;
use neuroshard_train::checkpoint::{self, Manifest, SavedCheckpoint};
use neuroshard_train::collective::run_on_rank_zero;
use neuroshard_train::train::{context_length, saved_dims};

use super::model::{ConvertedRun, MemberModel, ModelSource, Pretrained, explain};
use super::start::{FirstState, Start, newest_checkpoint};
use super::{Error, JobConfig, Rank, ResumeMode};

/// The checkpoint that a new run starts from.
pub(super) struct ParentModel {
    pub path: PathBuf,
    pub manifest: Manifest,
    /// Its context length, in tokens.
    pub context: usize,
    /// For the setting `run.parent`.
    pub origin: String,
    pub conversion: Conversion,
}

/// How far the conversion of a run's first model has come. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct Conversion(Arc<Mutex<ConversionStage>>);

#[derive(Debug, Default)]
enum ConversionStage {
    /// This rank has nothing to convert or to remove.
    #[default]
    Idle,
    /// The checkpoint exists only in memory, and has no tensors.
    Pending(Box<Pretrained>),
    Written {
        _run: ConvertedRun,
    },
}

impl ParentModel {
    /// Opens the model `name`. The weights of a Hugging Face model are not downloaded or read.
    pub fn open(name: &Path) -> Result<Self, Error> {
        match ModelSource::resolve(name)? {
            ModelSource::Run => Self::open_run(name),
            ModelSource::Member => {
                let member = MemberModel::write(name)?;
                let parent = Self::open_run(&member.run.path())?;
                let origin = member.origin();
                let conversion = Conversion::new(ConversionStage::Written { _run: member.run });
                Ok(Self { origin, conversion, ..parent })
            }
            ModelSource::HuggingFace(files) => {
                let origin = files.origin();
                let model = Pretrained::open(name, *files)?;
                let saved = model.describe()?;
                let manifest = saved.manifest().clone();
                let context = context_length(&saved)?;
                let conversion = Conversion::new(ConversionStage::Pending(Box::new(model)));
                Ok(Self { path: name.to_owned(), manifest, context, origin, conversion })
            }
        }
    }

    fn open_run(dir: &Path) -> Result<Self, Error> {
        let error = checkpoint::Error::NotACheckpoint { path: dir.to_owned() };
        let (path, manifest) = newest_checkpoint(dir)?.ok_or_else(|| explain(dir, error))?;
        let context = context_length(&SavedCheckpoint::open_groups(&path, &[])?)?;
        let absolute = std::path::absolute(&path).unwrap_or_else(|_| path.clone());
        let origin = absolute.display().to_string();
        Ok(Self { path, manifest, context, origin, conversion: Conversion::default() })
    }
}

impl Conversion {
    fn new(stage: ConversionStage) -> Self {
        Self(Arc::new(Mutex::new(stage)))
    }

    fn replace(&self, stage: ConversionStage) -> ConversionStage {
        std::mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), stage)
    }

    /// Applies `inspect` to the Hugging Face model, if it has not been converted yet.
    pub fn inspect_pending<T>(&self, inspect: impl FnOnce(&Pretrained) -> T) -> Option<T> {
        match &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            ConversionStage::Pending(model) => Some(inspect(model)),
            ConversionStage::Idle | ConversionStage::Written { .. } => None,
        }
    }

    /// Removes the converted model.
    pub fn remove(&self) {
        self.replace(ConversionStage::Idle);
    }
}

impl JobConfig {
    /// [`Self::resolve`] for all ranks of a job. A member's model changes with every round, so rank
    /// 0 writes it for all of them. Collective.
    pub(super) fn resolve_on(&self, rank: &Rank) -> Result<Start, Error> {
        let resolve = |job: &Self| rank.agree(job.resolve().map_err(|it| job.name_flags(it)));
        let Some(from) = &self.from else { return resolve(self) };
        let mut member = None;
        let written = on_rank_zero(rank, || {
            let run = RunDir::new(&self.run_dir()?);
            let is_new = self.resume != ResumeMode::Always && !run.has_run();
            if !is_new || !RunDir::new(from).is_member() {
                return Ok(None);
            }
            Ok(Some(member.insert(MemberModel::write(from)?).run.path()))
        })?;
        let from = written.or_else(|| self.from.clone());
        let mut start = resolve(&Self { from, ..self.clone() })?;
        if let Some(member) = member {
            start.edit_settings(|config| config.run.parent = Some(member.origin()));
            start.conversion = Conversion::new(ConversionStage::Written { _run: member.run });
        }
        Ok(start)
    }
}

impl Start {
    /// Downloads and converts the weights, if the run starts from a Hugging Face model. Collective.
    pub(super) fn convert_parent(&mut self, rank: &Rank) -> Result<(), Error> {
        if !self.is_new() && rank.is_rank_zero() {
            ConvertedRun::remove_abandoned(&self.config.run.dir);
        }
        if self.request.from.is_none() {
            return Ok(());
        }
        let Some(path) = on_rank_zero(rank, || self.write_parent())? else { return Ok(()) };
        if !rank.is_rank_zero() {
            self.conversion.remove();
        }
        let saved = rank.agree(SavedCheckpoint::open_on_all_ranks(&path, rank.world.as_ref()))?;
        let adapter = saved_dims(&saved)?.lora;
        if self.config.model.dims()?.lora.is_some() {
            let base = adapter.map_or_else(|| Some(saved.state_roots().weights), |it| it.base);
            self.edit_settings(|config| config.model.lora_base = base);
        }
        self.state = FirstState::Parent(path, Box::new(saved.manifest().clone()));
        Ok(())
    }

    /// Writes a pending model into the run directory, and returns its checkpoint.
    fn write_parent(&self) -> Result<Option<PathBuf>, Error> {
        let model = match self.conversion.replace(ConversionStage::Idle) {
            ConversionStage::Pending(model) => model,
            other => {
                self.conversion.replace(other);
                return Ok(None);
            }
        };
        if let Some(problem) = &model.tokenizer_problem {
            tracing::warn!("the run takes the dataset's tokenizer, not the model's: {problem}");
        }
        let weights = model.open_weights()?;
        weights.warn_of_unused_files()?;
        let run = ConvertedRun::create_in(&self.config.run.dir)?;
        let checkpoint = weights.write_run(&run.path())?;
        self.conversion.replace(ConversionStage::Written { _run: run });
        Ok(Some(checkpoint))
    }
}

/// Runs `write` on rank 0, and returns its path on all ranks. Collective. It may take hours, so
/// rank 0 keeps reporting to the others, which would otherwise time out.
fn on_rank_zero(
    rank: &Rank,
    write: impl FnOnce() -> Result<Option<PathBuf>, Error> + Send,
) -> Result<Option<PathBuf>, Error> {
    let world = rank.world.as_ref();
    if world.size() == 1 {
        return write();
    }
    let written = thread::scope(|scope| -> Result<_, Error> {
        let (sender, receiver) = mpsc::channel();
        if rank.is_rank_zero() {
            scope.spawn(move || _ = sender.send(write()));
        }
        loop {
            let received = rank.is_rank_zero().then(|| receiver.recv_timeout(REPORT_PERIOD));
            let is_working = matches!(received, Some(Err(mpsc::RecvTimeoutError::Timeout)));
            let mut is_working = [u8::from(is_working)];
            world.broadcast(0, &mut is_working)?;
            if is_working[0] == 0 {
                return Ok(received.and_then(Result::ok));
            }
        }
    })?;
    let path = rank.agree(written.unwrap_or(Ok(None)))?.unwrap_or_default();
    let bytes = run_on_rank_zero(world, || Ok::<_, Error>(path.into_os_string().into_vec()))?;
    Ok((!bytes.is_empty()).then(|| OsString::from_vec(bytes).into()))
}

const REPORT_PERIOD: Duration = Duration::from_millis(500);
