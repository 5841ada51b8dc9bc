//! A trainer's weights as one vector: its trainable tensors in canonical order.

use neuroshard_formats::checkpoint::TensorGroup;
use neuroshard_kernels::tensor::ViewMut;
use neuroshard_train::{Error, Trainer, WeightRange};

/// Both methods are collective.
pub trait FlatWeights {
    /// Copies all weights to `out`, on every rank.
    fn read_weights(&self, out: &mut [f32]) -> Result<(), Error>;

    /// Overwrites all weights with the `values` of rank 0.
    fn write_weights(&mut self, values: &[f32]) -> Result<(), Error>;
}

impl FlatWeights for Trainer {
    fn read_weights(&self, out: &mut [f32]) -> Result<(), Error> {
        let mut all = Vec::new();
        for tensor in 0..self.plan().dims.trainable_shapes().len() {
            for owner in 0..self.mesh().world().size() {
                all.extend(
                    self.read_tensor(TensorGroup::Weights, tensor, owner)?.unwrap_or_default(),
                );
            }
        }
        out.copy_from_slice(&all);
        Ok(())
    }

    fn write_weights(&mut self, values: &[f32]) -> Result<(), Error> {
        let mut first = 0;
        for (tensor, (_, shape)) in self.plan().dims.trainable_shapes().iter().enumerate() {
            let tensor_len = shape.iter().product();
            let range = WeightRange { tensor, tensor_len, range: 0..tensor_len, owner: 0 };
            let mut own = values[first..first + tensor_len].to_vec();
            self.write_ranges(&[range], ViewMut::from_slice(&mut own, &[tensor_len]))?;
            first += tensor_len;
        }
        assert_eq!(first, values.len(), "elements of the tensors");
        self.finish_writes()
    }
}
