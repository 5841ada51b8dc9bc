//! Brings stored weights onto a device.

use neuroshard_formats::export::MergedAdapter;
use neuroshard_kernels::ops::elementwise::to_device;
use neuroshard_kernels::ops::{Kernels, Profile};
use neuroshard_kernels::tensor::{DType, Tensor, ViewMut};
use neuroshard_model::{
    Dims, NeuroLlm, PackedModel, Params, UnpackedWeight, is_lora_factor, is_table, to_compute_dtype,
};
use neuroshard_train::weights::StoredWeights;

use super::ModelError;

/// Loads a model and its adapter.
#[derive(Clone, Copy)]
pub struct WeightLoader<'a> {
    pub weights: &'a dyn StoredWeights,
    pub kernels: &'a dyn Kernels,
    /// The profile that will compute with them.
    pub precision: Profile,
}

impl<'a> WeightLoader<'a> {
    /// The sizes of what it reads.
    pub fn dims(self) -> Dims {
        *self.merged_adapter().map_or(self.weights.dims(), MergedAdapter::dims)
    }

    /// In f32, nothing of it is lost in the sum.
    pub(super) fn merged_adapter(self) -> Option<&'a MergedAdapter> {
        self.weights.merged_adapter().filter(|_| self.precision.is_mixed_precision())
    }

    /// Reads the whole model, for sequences of at most `positions` tokens.
    pub fn load(self, positions: usize) -> Result<NeuroLlm, ModelError> {
        let Self { kernels, precision, .. } = self;
        // Each weight is rounded before the next is read, so that `7b` loads on a GPU with 24 GB.
        let params = Params::shapes(&self.dims()).try_map(|name, shape| {
            let weight = self.read(name, &shape)?;
            Ok::<_, ModelError>(to_compute_dtype(kernels, precision, name, weight)?)
        })?;
        Ok(NeuroLlm::new(kernels, self.dims(), precision, params, positions)?)
    }

    /// Like [`Self::load`], for decoding. At most one weight is in memory in unpacked form.
    pub fn load_packed(self, positions: usize) -> Result<PackedModel, ModelError> {
        let dims = self.dims();
        let mut open = |name: &str, shape: &[usize]| {
            let is_adapted = is_lora_factor(name) || is_table(name) && dims.lora_tokens().is_some();
            let is_adapted = is_adapted || !is_table(name) && self.merged_adapter().is_some();
            if !is_adapted && let Some(reader) = self.weights.open_base(name)? {
                let read = move |first, rows: ViewMut<'_>| Ok(reader.read_rows(first, rows)?);
                return Ok(UnpackedWeight::Rows(Box::new(read)));
            }
            self.read(name, shape).map(UnpackedWeight::Tensor)
        };
        PackedModel::load(self.kernels, dims, self.precision, positions, &mut open)
    }

    /// The weight `name` in f32, in the memory of the kernels.
    pub fn read(self, name: &str, shape: &[usize]) -> Result<Tensor, ModelError> {
        let Some(adapter) = self.merged_adapter().filter(|_| !is_table(name)) else {
            return Ok(self.weights.load(self.kernels, self.precision, name, shape)?);
        };
        let mut weight = Tensor::zeros(DType::F32, shape);
        if is_lora_factor(name) {
            adapter.read_factor(name, weight.host_mut())?;
        } else {
            self.weights.read_base(name, weight.host_mut())?;
            adapter.subtract(name, weight.host_mut())?;
        }
        Ok(if self.kernels.is_gpu() { to_device(self.kernels, weight.view())? } else { weight })
    }
}
