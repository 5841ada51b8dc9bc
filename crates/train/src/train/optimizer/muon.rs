//! One Muon step for the matrices of the blocks.
//!
//! Orthogonalization needs the full matrix, but with ZeRO a rank holds only its partition of the
//! momentum. So the data-parallel ranks of a stage go block by block: they all-gather its update
//! directions, each orthogonalizes some of the matrices, and each gets back the part that it
//! updates. ZeRO-0 needs no all-gather, and a single rank no communication.

use super::state::{State, slice_mut};
use super::update::{WeightSlice, WeightSteps};
use crate::model::{BlockMatrix, BlockParams, Bucket, is_block_matrix};
use crate::ops::{Kernels, OpError, elementwise};
use crate::optim::{InnerOptimizer, Orthogonalizer};
use crate::parallel::{Zero, ZeroLayout};
use crate::tensor::{DType, Tensor, ViewMut};
use crate::train::communication::bucket_comm::BucketComm;
use crate::train::passes::gradients::GradAccumulator;
use crate::train::{Error, Plan};
use crate::{optim, parallel};

/// Muon's scratch memory, besides weights, moments and gradients.
#[derive(Debug)]
pub(crate) struct MuonMemory {
    orthogonalizer: Orthogonalizer,
    /// The matrices of a block, each with the data-parallel rank that orthogonalizes it.
    matrices: Vec<(BlockMatrix, usize)>,
    /// `optim.query_key_lr_factor`.
    query_key_lr_factor: f64,
    /// The full update directions of a block. Those of norms stay 0.
    directions: Option<Bucket<Tensor>>,
    /// Muon runs on AdamW's kernel, which wants second moments but leaves them zero. All blocks
    /// share these: one for each matrix of which this rank updates a part.
    zeros: Vec<Tensor>,
}

impl MuonMemory {
    /// For this rank's part of the blocks. None if their matrices have another optimizer.
    pub fn new(
        kernels: &dyn Kernels,
        plan: &Plan,
        division: &ZeroLayout,
    ) -> Result<Option<Self>, OpError> {
        if plan.optim.kind != InnerOptimizer::Muon {
            return Ok(None);
        }
        let matrices = parallel::matrix_owners(&plan.dims, division.ranks);
        let shapes: Vec<_> = matrices.iter().map(|(matrix, _)| matrix.shape()).collect();
        let orthogonalizer =
            Orthogonalizer::new(kernels, plan.optim.newton_schulz(), plan.precision, &shapes)?;
        let query_key_lr_factor = plan.optim.query_key_lr_factor.unwrap_or(1.0);
        let block = Bucket::Block { layer: 0, weights: BlockParams::shapes(&plan.dims) };
        let mut zeros = Vec::new();
        for (name, shape) in block.into_named() {
            let len = division.updated(shape.iter().product()).len();
            if is_block_matrix(&name) && len > 0 {
                zeros.push(kernels.zeros(DType::F32, &[len])?);
            }
        }
        Ok(Some(Self { orthogonalizer, matrices, query_key_lr_factor, directions: None, zeros }))
    }

    /// Memory for the directions of the block with the weights `shapes`.
    fn take_directions(
        &mut self,
        kernels: &dyn Kernels,
        shapes: &Bucket<Vec<usize>>,
    ) -> Result<Bucket<Tensor>, Error> {
        let mut directions = match self.directions.take() {
            Some(directions) => directions,
            // At the first block, and after a step that failed.
            None => Bucket::zeros(kernels, shapes.clone())?,
        };
        if let (Bucket::Block { layer, .. }, Bucket::Block { layer: here, .. }) =
            (&mut directions, shapes)
        {
            *layer = *here;
        }
        Ok(directions)
    }

    /// Orthogonalizes the block's matrices that belong to `rank`. All others become -0, which
    /// changes no bit of a sum.
    fn orthogonalize(
        &mut self,
        kernels: &dyn Kernels,
        directions: &mut BlockParams<Tensor>,
        rank: usize,
    ) -> Result<(), Error> {
        let (mine, others): (Vec<_>, Vec<_>) =
            self.matrices.iter().partition(|(_, owner)| *owner == rank);
        let views = mine
            .iter()
            .map(|(m, _)| m.weight.select(directions.as_ref()).view().rows(m.rows.clone()));
        let norms = optim::norms(kernels, &views.collect::<Vec<_>>())?;
        for ((matrix, _), norm) in mine.into_iter().zip(norms) {
            let view =
                matrix.weight.select(directions.as_mut()).view_mut().rows(matrix.rows.clone());
            let lr_factor = if matrix.is_query_or_key { self.query_key_lr_factor } else { 1.0 };
            self.orthogonalizer.orthogonalize(kernels, view, norm, lr_factor)?;
        }
        for (matrix, _) in others {
            let view =
                matrix.weight.select(directions.as_mut()).view_mut().rows(matrix.rows.clone());
            elementwise::fill(kernels, view, -0.0)?;
        }
        Ok(())
    }
}

impl State {
    /// Applies one Muon step. Ranks that hold full weights do not all-gather them yet.
    pub(crate) fn update_with_muon(
        &mut self,
        kernels: &dyn Kernels,
        steps: &WeightSteps,
        gradients: &GradAccumulator,
        buckets: &mut BucketComm,
    ) -> Result<(), Error> {
        let Some(mut muon) = self.muon.take() else { return Ok(()) };
        let moved = self.layout.layers().try_for_each(|layer| {
            let b = self.layout.block(layer);
            let Some(step) = steps.muon(layer) else { return Ok(()) };
            let mut directions = muon.take_directions(kernels, &self.shapes[b])?;

            // 1. Each rank updates its momentum. From here on, all need the full directions.
            let slices =
                self.slices_with_directions(b, gradients, &mut directions, &mut muon.zeros);
            let momenta =
                slices.into_iter().map(|(WeightSlice { m, v, grad, .. }, mut direction)| {
                    elementwise::copy(kernels, direction.reborrow(), grad)?;
                    Ok(step.momentum_tensors(direction, m, v, grad))
                });
            step.update_momentum(kernels, &mut momenta.collect::<Result<Vec<_>, OpError>>()?)?;
            if self.division.zero != Zero::Nothing {
                directions = buckets.wait(buckets.gather(directions))?;
            }

            // 2. Each rank orthogonalizes some matrices, and gets back the part that it updates.
            muon.orthogonalize(kernels, directions.block_mut(), self.division.rank)?;
            directions = buckets.wait(buckets.reduce(directions))?;

            // 3. Update the weights.
            let slices =
                self.slices_with_directions(b, gradients, &mut directions, &mut muon.zeros);
            let weights = slices.into_iter().map(|(slice, direction)| {
                let WeightSlice { weight, v, grad, copy, .. } = slice;
                step.weight_tensors(weight, direction, v, grad, copy)
            });
            step.update_weights(kernels, &mut weights.collect::<Vec<_>>())?;
            muon.directions = Some(directions);
            Ok(())
        });
        self.muon = Some(muon);
        moved
    }

    /// This rank's slices of the matrices of block `b`, each paired with the same slice of
    /// `directions`, and with `zeros` as their second moments.
    fn slices_with_directions<'a>(
        &'a mut self,
        b: usize,
        gradients: &'a GradAccumulator,
        directions: &'a mut Bucket<Tensor>,
        zeros: &'a mut [Tensor],
    ) -> Vec<(WeightSlice<'a>, ViewMut<'a>)> {
        let Self { weights, rounded, m, v, shapes, division, .. } = self;
        let (weights, copies) = (&mut weights[b], rounded.as_mut().map(|all| &mut all[b]));
        let (m, v, grads) = (&mut m[b], &mut v[b], &gradients.total[b]);
        let slices = WeightSlice::from_bucket(division, weights, copies, m, v, grads, &shapes[b]);
        let mut slices = slices.into_iter().peekable();
        let mut pairs = Vec::new();
        for (name, direction) in directions.as_mut().into_named() {
            // A rank has no part of a small tensor.
            let Some(slice) = slices.next_if(|slice| slice.name == name) else { continue };
            if is_block_matrix(&name) {
                let whole = 0..direction.shape().len();
                let direction = slice_mut(direction.view_mut(), &whole, &slice.range);
                pairs.push((slice, direction));
            }
        }
        for ((slice, _), zeros) in pairs.iter_mut().zip(zeros) {
            slice.v = zeros.view_mut();
        }
        pairs
    }
}
