//! The norms of each layer's weights, gradient and update. Measuring them only reads the state.
//!
//! They are sums over the blocks of the global gradient norm, so they have the same bits on any
//! ranks and devices.

use neuroshard_base::metrics::NormsRecord;
use neuroshard_collective::agree;
use neuroshard_kernels::ops::{Kernels, OpError, blas, elementwise, norm};
use neuroshard_kernels::tensor::{DType, View, ViewMut};

use super::optimizer::state::{State, slice};
use super::{Error, Trainer};

/// What must be taken of a step before its update.
pub(crate) struct BeforeUpdate {
    /// The elements of each weight that this rank owns.
    weights: Vec<Vec<f32>>,
    /// The sums of squares of its gradient blocks.
    gradient_sums: Vec<f32>,
}

impl Trainer {
    /// Copies this rank's part of the weights to the host. Collective.
    pub(crate) fn begin_norms(&self) -> Result<BeforeUpdate, Error> {
        let download = |weight: View<'_>| {
            let shape = [weight.shape().len()];
            let mut values = vec![0.0f32; shape[0]];
            elementwise::copy(self.kernels(), ViewMut::from_slice(&mut values, &shape), weight)?;
            Ok::<_, Error>(values)
        };
        let take = || {
            let owned = owned_weights(&self.state).into_iter();
            let weights = owned.map(download).collect::<Result<_, _>>()?;
            let gradient_sums = self.stage.gradients.block_sums(&self.state)?;
            Ok::<_, Error>(BeforeUpdate { weights, gradient_sums })
        };
        agree(self.mesh.world().as_ref(), take())
    }

    /// The norms of the step that has just updated the weights. `gradient_scale` turns the computed
    /// gradient into that of the loss. Collective.
    pub(crate) fn finish_norms(
        &self,
        before: &BeforeUpdate,
        gradient_scale: f64,
    ) -> Result<Vec<NormsRecord>, Error> {
        let world = self.mesh.world().as_ref();
        let sums = block_sums(self.kernels(), &before.weights, &owned_weights(&self.state));
        let [weight_sums, update_sums] = agree(world, sums.map_err(Error::from))?;
        let weights = self.step_reduction.layer_norms(world, &weight_sums)?;
        let gradients = self.step_reduction.layer_norms(world, &before.gradient_sums)?;
        let updates = self.step_reduction.layer_norms(world, &update_sums)?;
        let record = |(i, layer): (usize, &str)| NormsRecord {
            step: self.done,
            layer: layer.to_owned(),
            weight: weights[i],
            gradient: gradients[i] * gradient_scale,
            update: updates[i],
        };
        Ok(self.step_reduction.layers().enumerate().map(record).collect())
    }
}

/// The flat part of each trained weight that this rank owns, in canonical order.
fn owned_weights(state: &State) -> Vec<View<'_>> {
    let mut owned = Vec::new();
    for (weights, shapes) in state.weights.iter().zip(&state.shapes) {
        for (_, (shape, weight)) in shapes.as_ref().zip(weights.as_ref()).into_named() {
            let len = shape.iter().product();
            let held = state.division.weights(len);
            owned.push(slice(weight.view(), &held, &state.division.owned(len)));
        }
    }
    owned
}

/// The sums of squares of the blocks of `after`, and of its difference from `before`.
fn block_sums(
    kernels: &dyn Kernels,
    before: &[Vec<f32>],
    after: &[View<'_>],
) -> Result<[Vec<f32>; 2], OpError> {
    let blocks = before.iter().map(|values| norm::block_count(values.len())).sum();
    let mut weight_sums = vec![0.0; blocks];
    norm::block_sums(kernels, &mut weight_sums, after)?;
    let mut update_sums = vec![0.0; blocks];
    let mut rest = update_sums.as_mut_slice();
    let longest = before.iter().map(Vec::len).max().unwrap_or(0);
    let mut scratch = kernels.zeros(DType::F32, &[longest.clamp(1, SCRATCH_ELEMENTS)])?;
    for (old, new) in before.iter().zip(after) {
        for (index, old) in old.chunks(SCRATCH_ELEMENTS).enumerate() {
            let len = old.len();
            let first = index * SCRATCH_ELEMENTS;
            let old = View::from_slice(old, &[len]);
            elementwise::copy(kernels, scratch.view_mut().rows(0..len), old)?;
            let new = new.rows(first..first + len);
            blas::add_scaled(kernels, scratch.view_mut().rows(0..len), new, -1.0)?;
            let (sums, later) = rest.split_at_mut(norm::block_count(len));
            norm::block_sums(kernels, sums, &[scratch.view().rows(0..len)])?;
            rest = later;
        }
    }
    Ok([weight_sums, update_sums])
}

/// A difference takes at most this many elements of the device's memory (16 MiB).
const SCRATCH_ELEMENTS: usize = 1024 * norm::BLOCK;
