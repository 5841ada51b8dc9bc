//! The model in a checkpoint.

use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::files::Storage;
use neuroshard_collective::single_rank;
use neuroshard_formats::checkpoint::{Attachment, SavedCheckpoint, TensorGroup, TensorSliceMut};
use neuroshard_formats::export::{BaseModelName, SavedModules};
use neuroshard_kernels::ops::{Kernels, Profile};
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_model::Dims;

use super::{Error, ModelFiles, StoredWeights, load_through_host};
use crate::persistence::attachments::context_length;
use crate::persistence::base_model::BaseModel;
use crate::persistence::resume::{expected_weights, saved_dims};
use crate::provenance::{Lineage, ModelOrigin, TrainingTexts};

/// The weights of a checkpoint, and those of its base model if it is a LoRA adapter. Each is
/// verified when it is read.
#[derive(Debug)]
pub struct CheckpointWeights {
    saved: SavedCheckpoint,
    dims: Dims,
    base: Option<BaseModel>,
    /// Where the run's datasets are now, if that may differ from its settings.
    pub moved_data: Option<neuroshard_data::Config>,
}

impl CheckpointWeights {
    /// The model of `saved`, whose run has any base model.
    pub fn new(saved: SavedCheckpoint) -> Result<Self, Error> {
        let base = BaseModel::path_for(saved.path());
        Self::with_base_in(saved, &Storage::Shared, &base)
    }

    /// The model of `saved`, with any base model in the directory `base` of `storage`.
    pub fn with_base_in(
        saved: SavedCheckpoint,
        storage: &Storage,
        base: &Path,
    ) -> Result<Self, Error> {
        let dims = saved_dims(&saved)?;
        saved.check_tensors(&[TensorGroup::Weights], &expected_weights(&dims))?;
        let base = BaseModel::open(storage, base, &dims)?;
        Ok(Self { saved, dims, base, moved_data: None })
    }

    pub fn saved(&self) -> &SavedCheckpoint {
        &self.saved
    }

    /// Whether it is an adapter whose run has changed the base model's RoPE or `norm_eps`.
    pub fn has_reconfigured_base(&self) -> Result<bool, Error> {
        Ok(self.base.as_ref().map_or(Ok(false), BaseModel::is_reconfigured)?)
    }
}

impl ModelFiles for SavedCheckpoint {
    fn path(&self) -> &Path {
        Self::path(self)
    }

    fn has_attachment(&self, name: &str) -> bool {
        self.manifest().file(name).is_some()
    }

    fn attachment(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        Ok(Self::attachment(self, name)?)
    }

    fn attachments(&self) -> Result<Vec<Attachment>, Error> {
        Ok(Self::attachments(self)?)
    }
}

impl ModelFiles for CheckpointWeights {
    fn path(&self) -> &Path {
        self.saved.path()
    }

    fn has_attachment(&self, name: &str) -> bool {
        self.saved.has_attachment(name)
    }

    fn attachment(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.saved.attachment(name)?)
    }

    fn attachments(&self) -> Result<Vec<Attachment>, Error> {
        Ok(self.saved.attachments()?)
    }
}

impl StoredWeights for CheckpointWeights {
    fn dims(&self) -> &Dims {
        &self.dims
    }

    fn context_length(&self) -> Result<usize, Error> {
        Ok(context_length(&self.saved)?)
    }

    fn origin(&self) -> Result<ModelOrigin, Error> {
        Ok(ModelOrigin::from_checkpoint(&self.saved, self.moved_data.as_ref())?)
    }

    fn lineage(&self) -> Result<Lineage, Error> {
        Ok(Lineage::from_checkpoint(&self.saved)?)
    }

    fn texts(&self) -> Result<TrainingTexts, Error> {
        Ok(TrainingTexts::with_moved_data(&self.saved, self.moved_data.as_ref())?)
    }

    fn read_trainable(&self, name: &str, values: &mut [f32]) -> Result<(), Error> {
        Ok(self.saved.read_tensor(TensorGroup::Weights, name, values)?)
    }

    fn read_base(&self, name: &str, values: &mut [f32]) -> Result<(), Error> {
        match &self.base {
            Some(base) => Ok(base.read(name, values)?),
            None => self.read_trainable(name, values),
        }
    }

    fn base_name(&self) -> Result<BaseModelName, Error> {
        let name = self.base.as_ref().map(|base| base.name_for(&self.saved));
        Ok(name.transpose()?.unwrap_or_default())
    }

    fn saved_modules(&self) -> Result<SavedModules, Error> {
        Ok(self.base.as_ref().map(BaseModel::saved_modules).transpose()?.unwrap_or_default())
    }

    fn load(
        &self,
        kernels: &dyn Kernels,
        precision: Profile,
        name: &str,
        shape: &[usize],
    ) -> Result<Tensor, Error> {
        if self.base.is_some() {
            return load_through_host(self, kernels, precision, name, shape);
        }
        let mut weight = kernels.zeros(DType::F32, shape)?;
        let target =
            TensorSliceMut::whole(TensorGroup::Weights, name.to_owned(), weight.view_mut());
        self.saved.read_into(kernels, vec![target], single_rank().as_ref())?;
        Ok(weight)
    }

    fn hash(&self) -> Result<Hash, Error> {
        Ok(self.saved.state_roots().weights)
    }
}
