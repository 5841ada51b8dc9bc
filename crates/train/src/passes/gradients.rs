//! Gradient accumulation, bucket by bucket: sequentially within a batch shard, then in a binary
//! tree over this rank's shards (docs/internals/arithmetic.md, section 15), and finally in the rest
//! of that tree over all ranks.

use std::sync::Arc;

use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::{Kernels, elementwise, norm};
use neuroshard_kernels::tensor::{DType, Mem, Tensor, ViewMut};
use neuroshard_model::{Bucket, Dims, TiedHead};

use crate::communication::bucket_comm::{BucketComm, PendingBucket};
use crate::communication::pipeline_peers::{MessageKind, PipelinePeers};
use crate::optimizer::state::{State, held_shape, slice, slice_mut};
use crate::parallel::{Mesh, TreeSum, Wave, Zero, ZeroLayout, tree_values};
use crate::private::Clipping;
use crate::{Checksums, Error, Plan};

/// Accumulates the gradients of this rank's micro-batches, and starts reducing finished buckets.
#[derive(Debug)]
pub(crate) struct GradAccumulator {
    pub(crate) kernels: Arc<dyn Kernels>,
    pub(crate) division: ZeroLayout,
    /// May change between steps, but not the number of shards.
    pub micro_batches: MicroBatches,
    pub(crate) shapes: Vec<Bucket<Vec<usize>>>,
    /// Which pool a bucket's buffers come from and go back to.
    pub(crate) pool_of: Vec<usize>,
    pub(crate) pools: Vec<Vec<Bucket<Tensor>>>,
    /// The addresses of the buffers, in the order in which they were allocated.
    first_order: Vec<usize>,
    /// Running sums of the current batch shard; in a private step, the gradient of one sequence.
    pub(crate) current: Vec<Option<Bucket<Tensor>>>,
    /// In a private step: what is done with the gradient of each sequence, ...
    pub(crate) clipping: Option<Clipping>,
    /// ... and their sums over the shard in flight.
    pub(crate) shard_sums: Vec<Option<Bucket<Tensor>>>,
    /// Tree sums of the earlier batch shards.
    trees: Vec<TreeSum<Bucket<Tensor>>>,
    /// Sums over this rank's shards, while they are being reduced across ranks.
    in_flight: Vec<(usize, PendingBucket)>,
    /// Sums over all shards: full tensors, or this rank's partitions.
    pub total: Vec<Option<Bucket<Tensor>>>,
    /// The sum of `total` over the step's earlier batches. Empty until a step has several.
    earlier: Vec<Bucket<Tensor>>,
    /// Of this rank's sums, before their reduction.
    pub checksum: Checksums<1>,
}

/// How a step is divided into micro-batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MicroBatches {
    /// Micro-batches per batch shard.
    pub per_shard: usize,
    /// Micro-batches of this rank, over all its shards.
    pub count: usize,
    /// Gradients are those of the summed loss, divided by this many tokens.
    pub tokens_per_gradient: u64,
}

impl MicroBatches {
    /// For each batch of a step that accumulates `batches` sub-batches of the plan.
    pub fn new(plan: &Plan, mesh: &Mesh, batches: u64) -> Self {
        let sequences = plan.train.sub_batch_sequences() / mesh.shards();
        let per_shard = sequences / plan.train.micro_batch_sequences;
        Self {
            per_shard,
            count: per_shard * mesh.local_shards().len(),
            tokens_per_gradient: batches
                * (plan.train.sub_batch_sequences() * plan.train.seq_len) as u64,
        }
    }

    /// The rank's shards.
    pub fn shards(self) -> usize {
        self.count / self.per_shard
    }
}

impl GradAccumulator {
    /// Allocates gradient buffers for the stage whose weights `state` holds. The blocks share
    /// those of `wave`.
    pub fn new(
        kernels: Arc<dyn Kernels>,
        dims: &Dims,
        state: &State,
        micro_batches: MicroBatches,
        wave: Wave,
    ) -> Result<Self, Error> {
        let k = kernels.as_ref();
        let layout = state.layout;
        let division = state.division;
        let keeps_slices = division.zero >= Zero::Gradients;
        let shapes = Bucket::shapes(dims, layout.layers(), TiedHead::Separate);
        let first_block = layout.block(layout.layers().start);
        let shared =
            |b: usize, shape: &Bucket<Vec<usize>>| shape.layer().map_or(b, |_| first_block);
        let pool_of: Vec<_> = shapes.iter().enumerate().map(|(b, s)| shared(b, s)).collect();
        let zeros = |shape: &Bucket<Vec<usize>>| Bucket::zeros(k, shape.clone());
        let mut pools: Vec<Vec<_>> = Vec::new();
        for (b, shape) in shapes.iter().enumerate() {
            let count = match shape.layer() {
                Some(_) if b == first_block => wave.block_buffers,
                Some(_) => 0,
                None => tree_values(micro_batches.shards()),
            };
            pools.push((0..count).map(|_| zeros(shape)).collect::<Result<_, _>>()?);
        }
        let slices = |shape: &Bucket<Vec<usize>>| {
            shape.clone().try_map(|_, shape| {
                let range = division.gradient(shape.iter().product());
                k.zeros(DType::F32, &held_shape(&shape, &range))
            })
        };
        let total = shapes
            .iter()
            .map(|shape| if keeps_slices { slices(shape).map(Some) } else { Ok(None) });
        Ok(Self {
            current: shapes.iter().map(|_| None).collect(),
            clipping: None,
            shard_sums: shapes.iter().map(|_| None).collect(),
            trees: shapes.iter().map(|_| TreeSum::default()).collect(),
            in_flight: Vec::new(),
            earlier: Vec::new(),
            checksum: Checksums::new(k)?,
            total: total.collect::<Result<_, _>>()?,
            first_order: pools.iter().flatten().map(address).collect(),
            pool_of,
            pools,
            shapes,
            micro_batches,
            division,
            kernels,
        })
    }

    /// The running sum of bucket `b` for the current shard, and whether matrix gradients accumulate
    /// into it or overwrite it (at the start of a shard, when all other tensors have been cleared).
    pub fn current(&mut self, b: usize) -> Result<(&mut Bucket<Tensor>, AccumulatorInit), Error> {
        let kernels = self.kernels.as_ref();
        let mut start = AccumulatorInit::Existing;
        if self.current[b].is_none() {
            let mut bucket = match self.pools[self.pool_of[b]].pop() {
                Some(bucket) => bucket,
                // A failed step has kept some buffers.
                None => Bucket::zeros(kernels, self.shapes[b].clone())?,
            };
            if let (Bucket::Block { layer, .. } | Bucket::Adapter { layer, .. }, Some(here)) =
                (&mut bucket, self.shapes[b].layer())
            {
                *layer = here;
            }
            bucket.start_accumulation(kernels)?;
            start = AccumulatorInit::Zero;
            self.current[b] = Some(bucket);
        }
        match &mut self.current[b] {
            Some(bucket) => Ok((bucket, start)),
            None => unreachable!("just opened"),
        }
    }

    /// Called when a micro-batch has added its gradients to bucket `b`. After a shard's last
    /// micro-batch, the running sum becomes a leaf of the tree. After the rank's last, the
    /// reduction across ranks starts, while this rank continues with other buckets.
    pub fn finish_micro_batch(
        &mut self,
        b: usize,
        micro: usize,
        buckets: &mut BucketComm,
    ) -> Result<(), Error> {
        if let Some(mut clipping) = self.clipping.take() {
            let finished = self.finish_sequence(&mut clipping, b, micro, buckets);
            self.clipping = Some(clipping);
            return finished;
        }
        if !(micro + 1).is_multiple_of(self.micro_batches.per_shard) {
            return Ok(());
        }
        // An interrupted step computes nothing, but the other ranks still wait for its sums.
        let chain = self.current[b].take().map_or_else(|| self.zero_gradient(b), Ok)?;
        self.finish_shard(b, micro, chain, buckets)
    }

    /// The shard whose last micro-batch is `micro` has the gradient `leaf` in bucket `b`.
    pub(crate) fn finish_shard(
        &mut self,
        b: usize,
        micro: usize,
        leaf: Bucket<Tensor>,
        buckets: &mut BucketComm,
    ) -> Result<(), Error> {
        let kernels = self.kernels.as_ref();
        let used = &mut self.pools[self.pool_of[b]];
        self.trees[b].push(leaf, used, |left, right| left.add(kernels, right))?;
        if micro + 1 < self.micro_batches.count {
            return Ok(());
        }
        let sum = self.trees[b].finish(used, |left, right| left.add(kernels, right))?;
        let Some(sum) = sum else { return Ok(()) };
        sum.as_ref().try_map(|_, gradient| self.checksum.add(kernels, 0, gradient.view()))?;
        let pending = buckets.reduce(sum);
        if self.keeps_slices() {
            // There is memory for one bucket in flight, and for none on a single rank.
            self.wait_for_sums(buckets)?;
            self.in_flight.push((b, pending));
            if self.division.ranks == 1 {
                self.wait_for_sums(buckets)?;
            }
        } else {
            self.in_flight.push((b, pending));
        }
        Ok(())
    }

    /// Waits for the reductions in flight, and stores their results in `total`.
    pub fn wait_for_sums(&mut self, buckets: &mut BucketComm) -> Result<(), Error> {
        for (b, pending) in std::mem::take(&mut self.in_flight) {
            let sum = buckets.wait(pending)?;
            match &mut self.total[b] {
                Some(slices) => {
                    copy_slices(self.kernels.as_ref(), &self.division, &sum, slices)?;
                    self.pools[self.pool_of[b]].push(sum);
                }
                total => *total = Some(sum),
            }
        }
        Ok(())
    }

    /// Adds batch `index` of `batches` to the step's gradient. After the last, `total` is the sum
    /// of all, in their order.
    pub fn accumulate(&mut self, index: u64, batches: u64) -> Result<(), Error> {
        let kernels = self.kernels.as_ref();
        for (b, total) in self.total.iter_mut().enumerate().filter(|_| batches > 1) {
            let Some(total) = total else { unreachable!("every bucket has been summed") };
            if self.earlier.len() == b {
                let zeros = total.as_ref().try_map(|_, t| kernels.zeros(DType::F32, &t.shape()));
                self.earlier.push(zeros?);
            }
            let earlier = &mut self.earlier[b];
            if index == 0 {
                let pairs = earlier.as_mut().zip(total.as_ref());
                pairs.try_map(|_, (to, t)| elementwise::copy(kernels, to.view_mut(), t.view()))?;
            } else if index + 1 < batches {
                earlier.add(kernels, total)?;
            } else {
                total.add(kernels, earlier)?;
            }
        }
        Ok(())
    }

    /// Adds the gradient of a tied head to that of the embedding, which may be in another stage.
    pub fn add_tied_head(&mut self, state: &State, peers: &mut PipelinePeers) -> Result<(), Error> {
        let layout = state.layout;
        let division = self.division;
        if !layout.is_tied {
            return Ok(());
        }
        let last_stage = peers.stage().1 - 1;
        let head = layout.head();
        let len = state.table_shape.iter().product();
        let gradient = |bucket| updated_elements(bucket, &division, len);
        let kernels = self.kernels.as_ref();
        let empty = division.updated(len).is_empty();
        match (layout.has_embedding(), layout.has_head()) {
            (true, true) => {
                let [table, .., head] = self.total.as_mut_slice() else {
                    unreachable!("a bucket for the embedding and one for the head")
                };
                if !empty {
                    elementwise::add(kernels, gradient(table), gradient(head).as_view())?;
                }
            }
            (true, false) => {
                let mut received = kernels.zeros(DType::F32, &[division.updated(len).len()])?;
                peers.receive(last_stage, MessageKind::HeadGradient, received.view_mut())?;
                if !empty {
                    elementwise::add(kernels, gradient(&mut self.total[0]), received.view())?;
                }
            }
            (false, true) => {
                let gradient = gradient(&mut self.total[head]);
                peers.send(0, MessageKind::HeadGradient, gradient.as_view())?;
            }
            (false, false) => {}
        }
        Ok(())
    }

    /// Sums of squares of every block of gradient that this rank owns, in canonical order.
    pub fn block_sums(&self, state: &State) -> Result<Vec<f32>, Error> {
        let division = self.division;
        let mut owned = Vec::new();
        for (grads, shapes) in self.total.iter().zip(&state.shapes) {
            let Some(grads) = grads else { unreachable!("every bucket has been summed") };
            for (_, (shape, grad)) in shapes.as_ref().zip(grads.as_ref()).into_named() {
                let len = shape.iter().product();
                let held = division.gradient(len);
                owned.push(slice(grad.view(), &held, &division.owned(len)));
            }
        }
        let blocks = owned.iter().map(|grad| norm::block_count(grad.shape().len())).sum();
        let mut sums = vec![0.0; blocks];
        norm::block_sums(self.kernels.as_ref(), &mut sums, &owned)?;
        Ok(sums)
    }

    /// Reclaims all buffers of the previous step, whether it finished or failed.
    pub fn reset(&mut self) {
        self.in_flight.clear();
        let keeps_slices = self.keeps_slices();
        for b in 0..self.shapes.len() {
            let pool = &mut self.pools[self.pool_of[b]];
            pool.extend(self.current[b].take());
            pool.extend(self.shard_sums[b].take());
            pool.extend(self.trees[b].take_partial_sums());
            if !keeps_slices {
                pool.extend(self.total[b].take());
            }
        }
        // Every step must use the same buffers in the same order, or no CUDA graph would repeat.
        for pool in &mut self.pools {
            pool.sort_by_cached_key(|bucket| {
                let address = address(bucket);
                self.first_order.iter().position(|first| *first == address)
            });
        }
    }

    /// Whether this rank keeps only its slices of the sums.
    fn keeps_slices(&self) -> bool {
        self.division.zero >= Zero::Gradients
    }
}

/// Identifies the memory of a bucket.
fn address(bucket: &Bucket<Tensor>) -> usize {
    let Some(&first) = bucket.as_ref().into_vec().first() else { return 0 };
    match first.view().mem() {
        Mem::Host(bytes) => bytes.as_ptr().addr(),
        Mem::Device { buffer, .. } => std::ptr::from_ref(buffer).addr(),
    }
}

/// Copies this rank's partition of the sum `whole`.
fn copy_slices(
    kernels: &dyn Kernels,
    division: &ZeroLayout,
    whole: &Bucket<Tensor>,
    slices: &mut Bucket<Tensor>,
) -> Result<(), Error> {
    slices.as_mut().zip(whole.as_ref()).try_map(|_, (slice, whole)| {
        let len = whole.shape().len();
        let range = division.gradient(len);
        let from = whole.view().reshape(&[len]).rows(range.clone());
        elementwise::copy(kernels, slice.view_mut().reshape(&[range.len()]), from)
    })?;
    Ok(())
}

/// The elements that this rank updates of the gradient (`len` elements) of the embedding table or a
/// tied head.
fn updated_elements<'a>(
    bucket: &'a mut Option<Bucket<Tensor>>,
    division: &ZeroLayout,
    len: usize,
) -> ViewMut<'a> {
    match bucket {
        Some(Bucket::Embedding(table) | Bucket::Head { lm_head: Some(table), .. }) => {
            slice_mut(table.view_mut(), &division.gradient(len), &division.updated(len))
        }
        _ => unreachable!("a tied head has a gradient of its own"),
    }
}
