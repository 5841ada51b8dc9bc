//! Where the weights of a [`Model`](super::Model) are, and how they are read.

use std::path::Path;

use neuroshard_base::files::Storage;
use neuroshard_kernels::ops::{Kernels, Precision, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor, ViewMut};
use neuroshard_train::checkpoint::{self, SavedCheckpoint, TensorGroup, TensorSliceMut};
use neuroshard_train::collective;
use neuroshard_train::model::{
    Dims, MergeLoss, NeuroLlm, PackedModel, Params, UnpackedWeight, add_token_deltas,
    is_lora_factor, is_table, merge_adapter, to_compute_dtype,
};
use neuroshard_train::train::{BaseModel, expected_weights, saved_dims};

use super::ModelError;
use super::locate::{checkpoints_of, find_checkpoint};
use super::member::{MemberModel, MemberWeights};
use super::pretrained::{Pretrained, PretrainedWeights};
use super::source::ModelSource;

/// The files of a model.
pub(super) struct ModelFiles {
    /// That of a Hugging Face model has no tensors.
    pub checkpoint: SavedCheckpoint,
    pub dims: Dims,
    /// The frozen weights, if the checkpoint is a LoRA adapter.
    pub base: Option<BaseModel>,
    pub pretrained: Option<PretrainedWeights>,
    pub member: Option<MemberModel>,
}

impl ModelFiles {
    /// Opens the model `name`. Of a run, it takes the checkpoint of `step` if there is one.
    pub fn open(
        name: &Path,
        step: Option<u64>,
        weights: MemberWeights,
    ) -> Result<Self, ModelError> {
        match ModelSource::resolve(name)? {
            ModelSource::Run => Self::open_run(name, step),
            ModelSource::Member => {
                let member = MemberModel::write(name, weights)?;
                let files = Self::open_run(&member.run.path(), None)?;
                Ok(Self { member: Some(member), ..files })
            }
            ModelSource::HuggingFace(files) => {
                let weights = Pretrained::open(name, *files)?.open_weights()?;
                let checkpoint = weights.model.describe()?;
                let dims = *weights.dims();
                Ok(Self { checkpoint, dims, base: None, pretrained: Some(weights), member: None })
            }
        }
    }

    fn open_run(path: &Path, step: Option<u64>) -> Result<Self, ModelError> {
        let checkpoint = match (step, checkpoints_of(path)?) {
            (Some(step), Some(dir)) if checkpoint::list_steps(&dir)?.contains(&step) => {
                SavedCheckpoint::open(&checkpoint::path_for_step(&dir, step))?
            }
            _ => find_checkpoint(path)?,
        };
        let dims = saved_dims(&checkpoint)?;
        checkpoint.check_tensors(&[TensorGroup::Weights], &expected_weights(&dims))?;
        let base =
            BaseModel::open(&Storage::Shared, &BaseModel::path_for(checkpoint.path()), &dims)?;
        Ok(Self { checkpoint, dims, base, pretrained: None, member: None })
    }
}

/// Reads the f32 weights of a model and of its adapter. Those of a checkpoint are verified.
#[derive(Clone, Copy)]
pub(crate) struct SavedWeights<'a> {
    pub saved: &'a SavedCheckpoint,
    pub base: Option<&'a BaseModel>,
    /// The weights in place of those of `saved` and `base`.
    pub pretrained: Option<&'a PretrainedWeights>,
    pub kernels: &'a dyn Kernels,
    /// The profile that will compute with them.
    pub precision: Precision,
}

impl SavedWeights<'_> {
    /// Reads the whole model, for sequences of at most `positions` tokens.
    pub fn load(self, dims: &Dims, positions: usize) -> Result<NeuroLlm, ModelError> {
        let Self { kernels, precision, .. } = self;
        // Each weight is rounded before the next is read, so that `7b` loads on a GPU with 24 GB.
        let params = Params::shapes(dims).try_map(|name, shape| {
            let weight = self.read(name, &shape)?;
            Ok::<_, ModelError>(to_compute_dtype(kernels, precision, name, weight)?)
        })?;
        Ok(NeuroLlm::new(kernels, *dims, precision, params, positions)?)
    }

    /// Like [`Self::load`], for decoding. At most one weight is in memory in unpacked form.
    pub fn load_packed(self, dims: &Dims, positions: usize) -> Result<PackedModel, ModelError> {
        let mut open = |name: &str, shape: &[usize]| {
            let is_adapted = is_lora_factor(name) || is_table(name) && dims.lora_tokens().is_some();
            // Verifying a checkpoint's weight takes all of it.
            let Some(files) = self.pretrained.filter(|_| !is_adapted) else {
                return self.read(name, shape).map(UnpackedWeight::Tensor);
            };
            let reader = files.open_base(name)?;
            let read = move |first, rows: ViewMut<'_>| Ok(reader.read_rows(first, rows)?);
            Ok(UnpackedWeight::Rows(Box::new(read)))
        };
        PackedModel::load(self.kernels, *dims, self.precision, positions, &mut open)
    }

    /// The weight `name`, in the memory of the kernels.
    pub fn read(self, name: &str, shape: &[usize]) -> Result<Tensor, ModelError> {
        if self.base.is_some() || self.pretrained.is_some() {
            let mut weight = Tensor::zeros(DType::F32, shape);
            self.fill(name, weight.host_mut())?;
            return Ok(elementwise::to_device(self.kernels, weight.view())?);
        }
        let mut weight = self.kernels.zeros(DType::F32, shape)?;
        let target =
            TensorSliceMut::whole(TensorGroup::Weights, name.to_owned(), weight.view_mut());
        self.saved.read_into(self.kernels, vec![target], collective::single_rank().as_ref())?;
        Ok(weight)
    }

    /// Overwrites `values` with a weight or a factor. A table includes the adapter's token rows.
    fn fill(self, name: &str, values: &mut [f32]) -> Result<(), ModelError> {
        if is_lora_factor(name) {
            return self.fill_trainable(name, values);
        }
        self.fill_base(name, values)?;
        let Some(dims) = self.base_dims() else { return Ok(()) };
        add_token_deltas(&dims, self.precision, name, values, |name, to| {
            self.fill_trainable(name, to)
        })
    }

    /// Overwrites `values` with the sum of the weight `name` and its adapter, if it has one.
    pub fn fill_merged(
        self,
        name: &str,
        values: &mut [f32],
        loss: &mut MergeLoss,
    ) -> Result<(), ModelError> {
        self.fill_base(name, values)?;
        let Some(dims) = self.base_dims() else { return Ok(()) };
        merge_adapter(&dims, self.precision, name, values, loss, |name, to| {
            self.fill_trainable(name, to)
        })
    }

    /// Overwrites `values` with the weight `name`, without the adapter.
    pub fn fill_base(self, name: &str, values: &mut [f32]) -> Result<(), ModelError> {
        match (self.pretrained, self.base) {
            (Some(weights), _) => weights.read_base(name, values),
            (None, Some(base)) => Ok(base.read(name, values)?),
            (None, None) => self.fill_trainable(name, values),
        }
    }

    /// The sizes of the model with its adapter, unless all weights are those of `saved`.
    fn base_dims(self) -> Option<Dims> {
        self.pretrained.map(PretrainedWeights::dims).or(self.base.map(BaseModel::dims)).copied()
    }

    /// Overwrites `values` with the weight `name` or, in a model with an adapter, with that factor.
    pub fn fill_trainable(self, name: &str, values: &mut [f32]) -> Result<(), ModelError> {
        match self.pretrained {
            Some(weights) => weights.read_trainable(name, values),
            None => Ok(self.saved.read_tensor(TensorGroup::Weights, name, values)?),
        }
    }
}
