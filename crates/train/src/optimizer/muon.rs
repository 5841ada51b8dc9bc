//! One Muon step for the matrices of the blocks.
//!
//! Orthogonalization needs a whole matrix, but a rank updates only its *piece* of it. So the
//! data-parallel ranks go through the matrices in groups of one per rank. An all-to-all brings the
//! pieces of each update direction to its owner, and another takes the result back. Both overlap
//! with the orthogonalization of the neighboring groups.

use std::ops::Range;

use neuroshard_collective::{Partition, PartitionedTensor, PendingResult};
use neuroshard_kernels::ops::{Kernels, OpError, elementwise, norm, with_label};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};
use neuroshard_model::optim::{InnerOptimizer, MuonStep, Orthogonalizer};
use neuroshard_model::{Bucket, optim};

use super::state::{State, slice, slice_mut};
use super::update::WeightSteps;
use crate::communication::bucket_comm::BucketComm;
use crate::parallel;
use crate::parallel::{GROUPS_IN_FLIGHT, LayerMatrix, ZeroLayout};
use crate::passes::gradients::GradAccumulator;
use crate::{Checksums, Error, Plan};

/// The label of Muon's calls, for a profiler.
pub(crate) const MUON_LABEL: &str = "muon";

/// Muon's schedule and scratch memory, besides weights, moments and gradients.
#[derive(Debug)]
pub(crate) struct MuonMemory {
    groups: Vec<MatrixGroup>,
    scratch: MuonScratch,
}

/// Matrices that are orthogonalized together.
#[derive(Debug)]
struct MatrixGroup {
    matrices: Vec<LayerMatrix>,
    /// Part i is this rank's piece of matrix i.
    pieces: Partition,
    /// Part r is rank r's piece of the matrix that this rank orthogonalizes.
    own_matrix: Partition,
}

#[derive(Debug)]
struct MuonScratch {
    orthogonalizer: Orthogonalizer,
    /// `optim.query_key_lr_factor`.
    query_key_lr_factor: f64,
    /// This rank's pieces of the update directions of one group, f32.
    directions: Tensor,
    /// Muon runs on AdamW's kernel, which requires second moments but leaves them zero.
    zeros: Tensor,
    /// Those that are not in flight. A single rank has none.
    buffers: Vec<TransferBuffers>,
}

/// The directions of a group as they travel, in [`parallel::direction_dtype`].
#[derive(Debug)]
struct TransferBuffers {
    pieces: Tensor,
    own_matrix: Tensor,
    /// The block sums of squares of `own_matrix` before it was rounded, if it was.
    block_sums: Option<Vec<f32>>,
}

impl MuonMemory {
    /// For this rank's part of `layers`. `None` if their matrices use a different optimizer.
    pub fn new(
        kernels: &dyn Kernels,
        plan: &Plan,
        layers: Range<usize>,
        division: ZeroLayout,
    ) -> Result<Option<Self>, OpError> {
        if plan.optim.kind != InnerOptimizer::Muon {
            return Ok(None);
        }
        let mut groups = Vec::new();
        let mut shapes = Vec::new();
        let mut most_updated = 0;
        for matrices in parallel::matrix_groups(&plan.dims, layers, division.ranks) {
            for it in &matrices {
                shapes.push(it.matrix.shape());
                most_updated = most_updated.max(it.overlap(division.updated(it.weight_len)).len());
            }
            groups.push(MatrixGroup::new(matrices, division));
        }
        let pieces_len = groups.iter().map(|it| it.pieces.len()).max().unwrap_or(0);
        let matrix_len = groups.iter().map(|it| it.own_matrix.len()).max().unwrap_or(0);
        let dtype = parallel::direction_dtype(&plan.dims, plan.precision);
        let mut buffers = Vec::new();
        while division.ranks > 1 && buffers.len() < GROUPS_IN_FLIGHT.min(groups.len()) {
            let pieces = kernels.zeros(dtype, &[pieces_len])?;
            let own_matrix = kernels.zeros(dtype, &[matrix_len])?;
            buffers.push(TransferBuffers { pieces, own_matrix, block_sums: None });
        }
        let iteration = plan.optim.newton_schulz();
        let scratch = MuonScratch {
            orthogonalizer: Orthogonalizer::new(kernels, iteration, plan.precision, &shapes)?,
            query_key_lr_factor: plan.optim.query_key_lr_factor.unwrap_or(1.0),
            directions: kernels.zeros(DType::F32, &[pieces_len.max(most_updated)])?,
            zeros: kernels.zeros(DType::F32, &[most_updated])?,
            buffers,
        };
        Ok(Some(Self { groups, scratch }))
    }
}

impl MatrixGroup {
    fn new(matrices: Vec<LayerMatrix>, division: ZeroLayout) -> Self {
        let piece_len = |matrix: usize, rank: usize| match matrices.get(matrix) {
            Some(it) => it.overlap(ZeroLayout { rank, ..division }.owned(it.weight_len)).len(),
            None => 0,
        };
        let owners = 0..matrices.len().max(division.ranks);
        let pieces = Partition::from_lengths(owners.map(|i| piece_len(i, division.rank)));
        let holders = 0..division.ranks;
        let own_matrix = Partition::from_lengths(holders.map(|r| piece_len(division.rank, r)));
        Self { matrices, pieces, own_matrix }
    }

    /// This rank's piece of each matrix, within `directions`.
    fn split<'a>(&self, directions: &'a Tensor) -> Vec<View<'a>> {
        (0..self.matrices.len()).map(|i| directions.view().rows(self.pieces.range_of(i))).collect()
    }
}

impl State {
    /// Applies one Muon step to the elements that this rank owns. Collective over the data-parallel
    /// ranks, which do not all-gather the weights yet.
    pub(crate) fn update_with_muon(
        &mut self,
        kernels: &dyn Kernels,
        steps: &WeightSteps,
        gradients: &GradAccumulator,
        comm: &mut BucketComm,
        check: Option<&mut Checksums<4>>,
    ) -> Result<(), Error> {
        let Some(mut muon) = self.muon.take() else { return Ok(()) };
        let ranks = self.division.ranks;
        let mut update = MuonUpdate {
            kernels,
            steps,
            gradients,
            state: self,
            scratch: &mut muon.scratch,
            check,
        };
        let outcome = with_label(kernels, MUON_LABEL, || match ranks {
            1 => muon.groups.iter().try_for_each(|group| update.run_alone(group)),
            _ => update.run_pipelined(&muon.groups, comm),
        });
        self.muon = Some(muon);
        outcome
    }
}

/// Everything that one step reads and writes.
struct MuonUpdate<'a> {
    kernels: &'a dyn Kernels,
    steps: &'a WeightSteps,
    gradients: &'a GradAccumulator,
    state: &'a mut State,
    scratch: &'a mut MuonScratch,
    /// Set in a spot check.
    check: Option<&'a mut Checksums<4>>,
}

impl<'a> MuonUpdate<'a> {
    /// On a single rank, whose pieces are whole matrices.
    fn run_alone(&mut self, group: &MatrixGroup) -> Result<(), Error> {
        self.compute_directions(group)?;
        let norms = optim::norms(self.kernels, &group.split(&self.scratch.directions))?;
        for (i, (it, norm)) in group.matrices.iter().zip(norms).enumerate() {
            let lr_factor = self.lr_factor(it);
            let matrix = self.scratch.directions.view_mut().rows(group.pieces.range_of(i));
            let matrix = matrix.reshape(&it.matrix.shape());
            run_checked(self.kernels, self.check.as_deref_mut(), matrix, |matrix| {
                self.scratch.orthogonalizer.orthogonalize(self.kernels, matrix, norm, lr_factor)
            })?;
        }
        self.apply_directions(group)
    }

    /// While one group is orthogonalized, the next travels to its owners and the previous back.
    fn run_pipelined(
        &mut self,
        groups: &[MatrixGroup],
        comm: &mut BucketComm,
    ) -> Result<(), Error> {
        let mut outbound = None;
        let mut returning = None;
        for tick in 0..groups.len() + GROUPS_IN_FLIGHT - 1 {
            let arriving = outbound.take();
            let returned = returning.take();
            if let Some(group) = groups.get(tick) {
                self.compute_directions(group)?;
                outbound = Some((group, self.send_to_owners(group, comm)?));
            }
            if let Some((group, transfer)) = arriving {
                let mut buffers = comm.wait_for_task(transfer)?;
                self.orthogonalize_own_matrix(group, &mut buffers)?;
                returning = Some((group, send_back(group, buffers, comm)?));
            }
            if let Some((group, transfer)) = returned {
                let buffers: TransferBuffers = comm.wait_for_task(transfer)?;
                convert_pieces(self.kernels, group, &mut self.scratch.directions, &buffers.pieces)?;
                self.scratch.buffers.push(buffers);
                self.apply_directions(group)?;
            }
        }
        Ok(())
    }

    /// Updates the momentum, and leaves this rank's pieces in `directions`.
    fn compute_directions(&mut self, group: &MatrixGroup) -> Result<(), Error> {
        let division = self.state.division;
        // Without ZeRO, a rank also keeps the momentum of the other ranks' pieces.
        for it in &group.matrices {
            let updated = division.updated(it.weight_len);
            let owned = division.owned(it.weight_len);
            self.update_momentum(it, it.overlap(updated.start..owned.start), 0)?;
            self.update_momentum(it, it.overlap(owned.end..updated.end), 0)?;
        }
        for (i, it) in group.matrices.iter().enumerate() {
            let piece = it.overlap(division.owned(it.weight_len));
            self.update_momentum(it, piece, group.pieces.range_of(i).start)?;
        }
        Ok(())
    }

    /// Updates the momentum of `range` of a weight, and writes its direction from `offset` on.
    fn update_momentum(
        &mut self,
        it: &LayerMatrix,
        range: Range<usize>,
        offset: usize,
    ) -> Result<(), OpError> {
        if range.is_empty() {
            return Ok(());
        }
        let step = self.step(it);
        let grad = self.gradient(it, &range);
        let State { m, layout, division, checksum, .. } = &mut *self.state;
        let m = weight_of(it, &mut m[layout.block(it.layer)]);
        let m = slice_mut(m, &division.updated(it.weight_len), &range);
        let v = self.scratch.zeros.view_mut().rows(0..range.len());
        let mut direction = self.scratch.directions.view_mut().rows(offset..offset + range.len());
        elementwise::copy(self.kernels, direction.reborrow(), grad)?;
        let is_owned = division.owned(it.weight_len).contains(&range.start);
        let tensors = step.momentum_tensors(direction, m, v, grad);
        step.update_momentum(self.kernels, &mut [tensors], is_owned.then(|| checksum.running()))
    }

    fn send_to_owners(
        &mut self,
        group: &MatrixGroup,
        comm: &BucketComm,
    ) -> Result<PendingResult<TransferBuffers>, Error> {
        let Some(mut buffers) = self.scratch.buffers.pop() else {
            unreachable!("a trainer takes no step after a failed transfer")
        };
        convert_pieces(self.kernels, group, &mut buffers.pieces, &self.scratch.directions)?;
        let pieces = group.pieces.clone();
        let own_matrix = group.own_matrix.clone();
        let mut block_sums = None;
        if buffers.pieces.dtype() != DType::F32 {
            let mut sums = vec![0.0; blocks_of(&pieces).len()];
            norm::block_sums(self.kernels, &mut sums, &group.split(&self.scratch.directions))?;
            block_sums = Some(sums);
        }
        comm.start_task(move |exchange| {
            if let Some(sent) = block_sums {
                let own_blocks = blocks_of(&own_matrix);
                let received = buffers.block_sums.insert(vec![0.0; own_blocks.len()]);
                exchange.comm.all_to_all(
                    bytemuck::cast_slice(&sent),
                    &blocks_of(&pieces).times(size_of::<f32>()),
                    bytemuck::cast_slice_mut(received),
                    &own_blocks.times(size_of::<f32>()),
                )?;
            }
            let send = partitioned(&mut buffers.pieces, pieces);
            exchange.all_to_all(send, partitioned(&mut buffers.own_matrix, own_matrix))?;
            Ok(buffers)
        })
    }

    fn orthogonalize_own_matrix(
        &mut self,
        group: &MatrixGroup,
        buffers: &mut TransferBuffers,
    ) -> Result<(), OpError> {
        // The last group may have fewer matrices than there are ranks.
        let Some(it) = group.matrices.get(self.state.division.rank) else { return Ok(()) };
        let matrix = buffers.own_matrix.view_mut().rows(0..group.own_matrix.len());
        let squares = match &buffers.block_sums {
            Some(sums) => norm::add_in_order(0.0, sums),
            None => norm::sum_squares(self.kernels, 0.0, matrix.as_view())?,
        };
        let matrix = matrix.reshape(&it.matrix.shape());
        let lr_factor = self.lr_factor(it);
        let norm = squares.sqrt();
        run_checked(self.kernels, self.check.as_deref_mut(), matrix, |matrix| {
            self.scratch.orthogonalizer.orthogonalize(self.kernels, matrix, norm, lr_factor)
        })
    }

    /// Moves this rank's pieces of the weights, and of their rounded copies, along `directions`.
    fn apply_directions(&mut self, group: &MatrixGroup) -> Result<(), Error> {
        let division = self.state.division;
        for (i, it) in group.matrices.iter().enumerate() {
            let piece = it.overlap(division.owned(it.weight_len));
            if piece.is_empty() {
                continue;
            }
            let step = self.step(it);
            let grad = self.gradient(it, &piece);
            let b = self.state.layout.block(it.layer);
            let master = weight_of(it, &mut self.state.weights[b]);
            let master = slice_mut(master, &division.weights(it.weight_len), &piece);
            let copy = self.state.rounded.as_mut().map(|rounded| weight_of(it, &mut rounded[b]));
            let copy = copy.map(|copy| slice_mut(copy, &(0..it.weight_len), &piece));
            let direction = self.scratch.directions.view_mut().rows(group.pieces.range_of(i));
            let v = self.scratch.zeros.view_mut().rows(0..piece.len());
            let tensors = step.weight_tensors(master, direction, v, grad, copy);
            step.update_weights(self.kernels, &mut [tensors], Some(self.state.checksum.running()))?;
        }
        Ok(())
    }

    fn step(&self, it: &LayerMatrix) -> &'a MuonStep {
        let Some(step) = self.steps.muon(it.layer) else { unreachable!("the plan has Muon") };
        step
    }

    fn gradient(&self, it: &LayerMatrix, range: &Range<usize>) -> View<'a> {
        let Some(bucket) = &self.gradients.total[self.state.layout.block(it.layer)] else {
            unreachable!("every bucket has been summed")
        };
        let gradient = it.matrix.weight.select(bucket.block().as_ref());
        slice(gradient.view(), &self.state.division.gradient(it.weight_len), range)
    }

    fn lr_factor(&self, it: &LayerMatrix) -> f64 {
        if it.matrix.is_query_or_key { self.scratch.query_key_lr_factor } else { 1.0 }
    }
}

/// Runs `work` on `matrix` in place. With `check`, it runs twice from the same input, and the first
/// two accumulators get the checksums of the results.
fn run_checked(
    kernels: &dyn Kernels,
    check: Option<&mut Checksums<4>>,
    mut matrix: ViewMut<'_>,
    mut work: impl FnMut(ViewMut<'_>) -> Result<(), OpError>,
) -> Result<(), OpError> {
    let Some(check) = check else { return work(matrix) };
    // On the host, because a GPU may have no room.
    let input = elementwise::to_host(kernels, matrix.as_view())?;
    work(matrix.reborrow())?;
    check.add(kernels, 0, matrix.as_view())?;
    elementwise::copy(kernels, matrix.reborrow(), input.view())?;
    work(matrix.reborrow())?;
    check.add(kernels, 1, matrix.as_view())
}

fn send_back(
    group: &MatrixGroup,
    mut buffers: TransferBuffers,
    comm: &BucketComm,
) -> Result<PendingResult<TransferBuffers>, Error> {
    let pieces = group.pieces.clone();
    let own_matrix = group.own_matrix.clone();
    comm.start_task(move |exchange| {
        let send = partitioned(&mut buffers.own_matrix, own_matrix);
        exchange.all_to_all(send, partitioned(&mut buffers.pieces, pieces))?;
        Ok(buffers)
    })
}

fn convert_pieces(
    kernels: &dyn Kernels,
    group: &MatrixGroup,
    out: &mut Tensor,
    inp: &Tensor,
) -> Result<(), OpError> {
    let len = group.pieces.len();
    elementwise::convert(kernels, out.view_mut().rows(0..len), inp.view().rows(0..len))
}

/// The tensor of `bucket` that contains the matrix.
fn weight_of<'a>(it: &LayerMatrix, bucket: &'a mut Bucket<Tensor>) -> ViewMut<'a> {
    it.matrix.weight.select(bucket.block_mut().as_mut()).view_mut()
}

/// As much of `buffer` as `parts` covers.
fn partitioned(buffer: &mut Tensor, parts: Partition) -> PartitionedTensor<'_> {
    PartitionedTensor { data: buffer.view_mut().rows(0..parts.len()), parts }
}

/// The partition of the block sums of `parts`.
fn blocks_of(parts: &Partition) -> Partition {
    Partition::from_lengths((0..parts.ranks()).map(|r| norm::block_count(parts.range_of(r).len())))
}
