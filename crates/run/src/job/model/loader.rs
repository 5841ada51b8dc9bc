//! Brings stored weights onto a device.

use neuroshard_kernels::ops::{Kernels, Precision};
use neuroshard_kernels::tensor::{Tensor, ViewMut};
use neuroshard_model::{
    NeuroLlm, PackedModel, Params, UnpackedWeight, is_lora_factor, is_table, to_compute_dtype,
};
use neuroshard_train::train::weights::StoredWeights;

use super::ModelError;

/// Loads a model and its adapter.
#[derive(Clone, Copy)]
pub struct WeightLoader<'a> {
    pub weights: &'a dyn StoredWeights,
    pub kernels: &'a dyn Kernels,
    /// The profile that will compute with them.
    pub precision: Precision,
}

impl WeightLoader<'_> {
    /// Reads the whole model, for sequences of at most `positions` tokens.
    pub fn load(self, positions: usize) -> Result<NeuroLlm, ModelError> {
        let Self { weights, kernels, precision } = self;
        // Each weight is rounded before the next is read, so that `7b` loads on a GPU with 24 GB.
        let params = Params::shapes(weights.dims()).try_map(|name, shape| {
            let weight = self.read(name, &shape)?;
            Ok::<_, ModelError>(to_compute_dtype(kernels, precision, name, weight)?)
        })?;
        Ok(NeuroLlm::new(kernels, *weights.dims(), precision, params, positions)?)
    }

    /// Like [`Self::load`], for decoding. At most one weight is in memory in unpacked form.
    pub fn load_packed(self, positions: usize) -> Result<PackedModel, ModelError> {
        let dims = *self.weights.dims();
        let mut open = |name: &str, shape: &[usize]| {
            let is_adapted = is_lora_factor(name) || is_table(name) && dims.lora_tokens().is_some();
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
        Ok(self.weights.load(self.kernels, self.precision, name, shape)?)
    }
}
