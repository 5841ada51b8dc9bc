//! The frozen base model of a LoRA run.
//!
//! Its checkpoints hold only the adapter. The base model's weights are hard-linked into the run
//! directory once, so they take no space, and outlast the run that they came from.

use std::path::{Path, PathBuf};

use neuroshard_base::error_chain;
use neuroshard_base::files::{self, StagedDir, Storage, StoredFile};
use neuroshard_base::metrics::RunDir;
use neuroshard_base::naming::named;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::{SavedCheckpoint, TensorGroup};
use neuroshard_formats::export::{BaseModelName, SavedModules};
use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor, View};
use neuroshard_model::{Bucket, Dims, TiedHead, compute_dtype, is_table, select_rows};

use super::attachments::{context_length, warn_of_adapter_context, warn_of_adapter_stop_tokens};
use super::parent_state::link_or_copy;
use super::resume::{expected_weights, saved_dims};
use crate::optimizer::token_rows::TokenRows;
use crate::{Error, Trainer};

/// The weights that an adapter was trained on.
#[derive(Debug)]
pub struct BaseModel {
    saved: SavedCheckpoint,
    /// With the adapter.
    dims: Dims,
}

impl BaseModel {
    /// Where the base model of the adapter in the directory `checkpoint` is.
    pub fn path_for(checkpoint: &Path) -> PathBuf {
        let run =
            checkpoint.parent().filter(|it| it.ends_with("checkpoints")).and_then(Path::parent);
        RunDir::new(run.unwrap_or(&checkpoint.join("../.."))).lora_base()
    }

    /// Opens the base model of `dims` in `path`. `None` if `dims` has no adapter.
    ///
    /// # Errors
    /// [`Error::NoBaseModel`] if it cannot be opened, or has another hash than `dims` names.
    pub fn open(storage: &Storage, path: &Path, dims: &Dims) -> Result<Option<Self>, Error> {
        let Some(lora) = dims.lora else { return Ok(None) };
        let missing = |why| Error::NoBaseModel { path: path.to_owned(), why };
        let saved = SavedCheckpoint::open_in(storage, path, &[TensorGroup::Weights]);
        let saved = saved.map_err(|error| missing(error_chain::messages(&error).join(": ")))?;
        if lora.base != Some(saved.state_roots().weights) {
            return Err(missing("these weights do not have the hash model.lora_base".into()));
        }
        saved.check_tensors(&[TensorGroup::Weights], &expected_weights(&dims.without_lora()))?;
        Ok(Some(Self { saved, dims: *dims }))
    }

    /// Whether the adapter's run has changed its RoPE or `norm_eps`, which PEFT cannot record.
    ///
    /// # Errors
    /// If the checkpoint is damaged.
    pub fn is_reconfigured(&self) -> Result<bool, Error> {
        let own = saved_dims(&self.saved)?;
        Ok(!own.has_rope_of(&self.dims) || own.norm_eps != self.dims.norm_eps)
    }

    /// The Hugging Face model that it is a copy of, if any. Warns of the settings of `adapter`
    /// that PEFT would take from that model instead.
    ///
    /// # Errors
    /// If the checkpoint is damaged.
    pub fn name_for(&self, adapter: &SavedCheckpoint) -> Result<BaseModelName, Error> {
        if self.is_reconfigured()? {
            tracing::warn!(
                "the run has changed the base model's RoPE or norm_eps, which an adapter cannot \
                 record, so this export will answer differently; use {}",
                named("ExportFormat::HuggingFace")
            );
        }
        warn_of_adapter_context(context_length(&self.saved)?, context_length(adapter)?);
        warn_of_adapter_stop_tokens(self.saved.attachments()?, adapter.attachments()?);
        let json = self.saved.attachment(BaseModelName::FILE)?;
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default())
    }

    /// Which of its weights came with an imported adapter.
    ///
    /// # Errors
    /// If the checkpoint is damaged.
    pub fn saved_modules(&self) -> Result<SavedModules, Error> {
        let json = self.saved.attachment(SavedModules::FILE)?;
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default())
    }

    /// Reads and hashes all weights.
    ///
    /// # Errors
    /// [`Error::NoBaseModel`] if one is damaged.
    pub fn verify(&self) -> Result<(), Error> {
        for (name, shape) in expected_weights(&self.dims.without_lora()) {
            self.read(&name, &mut vec![0.0; shape.len()])?;
        }
        Ok(())
    }

    /// Reads and verifies the weight `name`.
    ///
    /// # Errors
    /// [`Error::NoBaseModel`] if it is damaged.
    pub fn read(&self, name: &str, values: &mut [f32]) -> Result<(), Error> {
        let read = self.saved.read_tensor(TensorGroup::Weights, name, values);
        read.map_err(|error| self.read_error(name, error))
    }

    pub(super) fn files(&self) -> impl Iterator<Item = (&str, &StoredFile)> {
        self.saved.model_files()
    }

    fn read_error(&self, name: &str, error: checkpoint::Error) -> Error {
        match error {
            // The usual remedy, an earlier checkpoint, does not exist.
            checkpoint::Error::Corrupt { .. } => Error::NoBaseModel {
                path: self.saved.path().into(),
                why: format!("its {name} is damaged"),
            },
            error => error.into(),
        }
    }
}

/// Gives the run `dir` its base model: the weights of `parent`, or its base model if it is an
/// adapter too. They are copied if they are on another file system.
pub(super) fn link_base(parent: &SavedCheckpoint, dir: &RunDir) -> Result<(), Error> {
    let inherited = BaseModel::path_for(parent.path());
    let inherited = BaseModel::open(&Storage::Shared, &inherited, &saved_dims(parent)?)?;
    let source = inherited.as_ref().map_or(parent, |base| &base.saved);
    // Opening checks only the header, which any private model of this shape would match.
    source.verify_weights()?;
    // An earlier start may have been interrupted.
    files::remove_dir(&dir.lora_base())?;
    let staged = StagedDir::create(&dir.lora_base())?;
    link_or_copy(source.model_files(), staged.dir())?;
    Ok(staged.publish()?)
}

impl Trainer {
    /// Loads this stage's frozen weights from the run `dir`, if the plan has an adapter.
    ///
    /// # Errors
    /// As [`BaseModel::open`] and [`Self::load_base`].
    pub fn load_base_of_run(&mut self, dir: &RunDir) -> Result<(), Error> {
        let storage = self.mesh.world().storage();
        if self.plan.dims.lora.is_some() && !self.mesh.is_rank_zero() {
            // If it is missing, opening it says so.
            storage.sees(&dir.lora_base().join(checkpoint::FILES[0]));
        }
        let base = BaseModel::open(&storage, &dir.lora_base(), &self.plan.dims)?;
        let Some(base) = base else { return Ok(()) };
        let mut read = base.saved.part_reader(TensorGroup::Weights);
        self.load_base(|name, first, values| {
            read(name, first, values).map_err(|error| base.read_error(name, error))
        })
    }

    /// Loads this stage's frozen weights. `read` supplies the consecutive parts of each, given its
    /// name and the part's first element. A plan with an adapter needs this before its first pass.
    ///
    /// # Errors
    /// Those of `read`, and if the device has too little memory.
    pub fn load_base<E: From<Error>>(
        &mut self,
        mut read: impl FnMut(&str, usize, &mut [f32]) -> Result<(), E>,
    ) -> Result<(), E> {
        let dims = self.plan.dims.without_lora();
        let layout = self.state.layout;
        let head = if layout.has_embedding() { TiedHead::Shared } else { TiedHead::Separate };
        self.state.frozen = None;
        self.state.token_rows.clear();
        let kernels = self.kernels.as_ref();
        let tokens = self.plan.dims.lora_tokens().unwrap_or_default();
        let mut frozen = Vec::new();
        for (b, bucket) in Bucket::shapes(&dims, layout.layers(), head).into_iter().enumerate() {
            let mut rows = Vec::new();
            frozen.push(bucket.try_map(|name, shape| {
                let name = if dims.tied && name == "lm_head" { "embedding" } else { name };
                let dtype = compute_dtype(self.plan.precision, name);
                upload(kernels, dtype, &shape, |first, values| {
                    read(name, first, values)?;
                    if is_table(name) {
                        rows.extend(select_rows(tokens.tokens(), dims.width, first, values));
                    }
                    Ok::<_, E>(())
                })
            })?);
            if !rows.is_empty() {
                let base = View::from_slice(&rows, &self.state.table_shape);
                let rows = TokenRows::new(kernels, b, tokens, base).map_err(Error::from)?;
                self.state.token_rows.push(rows);
            }
        }
        self.state.frozen = Some(frozen);
        Ok(self.reset_frozen_checksum()?)
    }
}

/// A tensor on the device, from the parts that `read` supplies. No memory forecast has room for an
/// f32 copy of a whole embedding.
fn upload<E: From<Error>>(
    kernels: &dyn Kernels,
    dtype: DType,
    shape: &[usize],
    mut read: impl FnMut(usize, &mut [f32]) -> Result<(), E>,
) -> Result<Tensor, E> {
    let mut tensor = kernels.zeros(dtype, shape).map_err(Error::from)?;
    let columns: usize = shape[1..].iter().product();
    let part_rows = PART_ELEMENTS.div_ceil(columns);
    for first in (0..shape[0]).step_by(part_rows) {
        let part = tensor.view_mut().rows(first..shape[0].min(first + part_rows));
        let mut host = Tensor::zeros(DType::F32, &part.shape());
        read(first * columns, host.host_mut())?;
        let staged = elementwise::to_device(kernels, host.view()).map_err(Error::from)?;
        elementwise::convert(kernels, part, staged.view()).map_err(Error::from)?;
    }
    Ok(tensor)
}

const PART_ELEMENTS: usize = 1 << 20;
