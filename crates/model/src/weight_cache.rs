//! Weights that a GPU has rounded to the grid, kept for all micro-batches of a batch.
//!
//! Without the cache, every matmul rounds its weight again. The cache holds both forms of a
//! matrix, so it covers only as many layers as spare memory allows. It never affects results.
//!
//! A copy cannot become stale, because none outlives the passes of one batch, during which the
//! weights do not change: the schedule clears the cache before it starts. So the code that updates,
//! loads or rolls back weights need not know of it. Evaluation has no cache.

use std::ops::Range;

use neuroshard_kernels::gpu_memory;
use neuroshard_kernels::ops::operand::{Operand, Rounding, prepare_both};
use neuroshard_kernels::ops::{Kernels, OpError, Profile};
use neuroshard_kernels::tensor::Tensor;

use super::config::Dims;
use super::params::BlockParams;

/// Which weights of a pipeline stage are cached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CachedLayers {
    /// How many blocks have memory of their own, from the stage's first.
    blocks: usize,
    /// Whether all blocks take turns in the memory of the first.
    is_shared: bool,
    has_head: bool,
    precision: Profile,
}

/// The order in which the passes visit the blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockOrder {
    /// Each micro-batch goes through all blocks.
    DepthFirst,
    /// Each block runs all micro-batches, so the memory for one block serves them all.
    BreadthFirst,
}

impl CachedLayers {
    /// As much of the stage with the blocks `layers` as fits into `room_bytes`. The head comes
    /// first, because each chunk of logits reads it. LoRA caches nothing, since its purpose is to
    /// save memory.
    pub fn within(
        dims: &Dims,
        precision: Profile,
        layers: Range<usize>,
        order: BlockOrder,
        room_bytes: u64,
    ) -> Self {
        if dims.lora.is_some() {
            return Self::default();
        }
        let room = u128::from(room_bytes);
        let has_head = layers.end == dims.layers && head_bytes(dims, precision) <= room;
        let room = room - u128::from(has_head) * head_bytes(dims, precision);
        let is_shared = order == BlockOrder::BreadthFirst;
        let wanted = if is_shared { 1 } else { layers.len() };
        let blocks = (room / block_bytes(dims, precision).max(1)).min(wanted as u128) as usize;
        Self { blocks, is_shared, has_head, precision }
    }

    /// The device memory of their cache.
    pub fn size_bytes(self, dims: &Dims) -> u128 {
        let Self { blocks, has_head, precision, .. } = self;
        blocks as u128 * block_bytes(dims, precision)
            + u128::from(has_head) * head_bytes(dims, precision)
    }
}

/// The rounded copies. The default holds none.
#[derive(Debug, Default)]
pub struct WeightCache {
    pub(super) blocks: BlockCache,
    pub(super) head: Option<CacheEntry>,
}

/// The part of the cache for the blocks.
#[derive(Debug, Default)]
pub(super) struct BlockCache {
    first_layer: usize,
    is_shared: bool,
    /// For each cached block, an entry per weight in canonical order. Vectors have none.
    entries: Vec<Vec<Option<CacheEntry>>>,
}

/// The memory for the copies of one matrix.
#[derive(Debug)]
pub(super) struct CacheEntry {
    /// By rows, and by columns.
    forms: [Tensor; 2],
    /// The layer whose matrix it holds, if any.
    layer: Option<usize>,
}

impl WeightCache {
    /// An empty cache on a GPU, for a stage that begins with block `first_layer`.
    pub fn new(
        kernels: &dyn Kernels,
        dims: &Dims,
        first_layer: usize,
        cached: CachedLayers,
    ) -> Result<Self, OpError> {
        let entry = |shape: [usize; 2]| {
            let len = kernels.operand_len(cached.precision, shape);
            let form = || kernels.zeros(cached.precision.activation_dtype(), &[len]);
            Ok::<_, OpError>(CacheEntry { forms: [form()?, form()?], layer: None })
        };
        let block = |_| block_matrices(dims).map(|shape| shape.map(entry).transpose()).collect();
        let entries = (0..cached.blocks).map(block).collect::<Result<_, _>>()?;
        Ok(Self {
            blocks: BlockCache { first_layer, is_shared: cached.is_shared, entries },
            head: cached.has_head.then(|| entry([dims.vocab, dims.width])).transpose()?,
        })
    }

    /// Forgets all copies.
    pub fn clear(&mut self) {
        for entry in self.blocks.entries.iter_mut().flatten().flatten().chain(&mut self.head) {
            entry.layer = None;
        }
    }
}

impl BlockCache {
    /// The entry for weight number `index` of block `layer`, if that is cached.
    pub fn entry(&mut self, layer: usize, index: usize) -> Option<&mut CacheEntry> {
        let position = if self.is_shared { 0 } else { layer - self.first_layer };
        self.entries.get_mut(position)?[index].as_mut()
    }
}

/// The matrix `values` of `layer`, for the forward pass and for the input gradient. An `entry` has
/// both prepared, from their first use on.
pub(super) fn cached_weight<'a>(
    kernels: &dyn Kernels,
    entry: Option<&'a mut CacheEntry>,
    layer: usize,
    values: &'a Tensor,
    precision: Profile,
) -> Result<[Operand<'a>; 2], OpError> {
    let Some(entry) = entry else { return Ok([values.view().into(); 2]) };
    if entry.layer != Some(layer) {
        prepare_both(kernels, entry.forms.each_mut(), values.view(), Rounding::Nearest, precision)?;
        entry.layer = Some(layer);
    }
    Ok(Operand::both(entry.forms.each_ref(), &values.shape(), Rounding::Nearest))
}

/// The shape of each weight of a block, or `None` for a vector.
fn block_matrices(dims: &Dims) -> impl Iterator<Item = Option<[usize; 2]>> {
    BlockParams::shapes(dims).into_vec().into_iter().map(|shape| shape.try_into().ok())
}

fn block_bytes(dims: &Dims, precision: Profile) -> u128 {
    block_matrices(dims).flatten().map(|shape| entry_bytes(shape, precision)).sum()
}

fn head_bytes(dims: &Dims, precision: Profile) -> u128 {
    entry_bytes([dims.vocab, dims.width], precision)
}

fn entry_bytes([rows, columns]: [usize; 2], precision: Profile) -> u128 {
    2 * gpu_memory::operand_bytes(precision, rows as u128, columns)
}
