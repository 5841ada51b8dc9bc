//! The one small all-gather of a step before any weight is updated.
//!
//! Every rank sends its stop request, its number of unmasked targets, the losses of its batch
//! shards, and the sums of squares of the gradient blocks that it owns. Every rank then adds them
//! in canonical order (docs/internals/arithmetic.md, sections 11 and 15), so all make the same
//! decisions.

use std::ops::Range;

use bytemuck::{cast_slice, cast_slice_mut, pod_collect_to_vec, pod_read_unaligned};
use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_collective::Communicator;
use neuroshard_model::optim::GradNorm;
use neuroshard_model::{Bucket, Dims, TiedHead};

use crate::integrity::spot_check::RankReport;
use crate::parallel::{BLOCK_ELEMENTS, parts_of, tree_sum};
use crate::{Error, StopReasons};

/// Which rank contributes what.
#[derive(Debug)]
pub(crate) struct StepReduction {
    /// In canonical order: a world rank, and how many blocks it has of the next tensor.
    order: Vec<(usize, usize)>,
    /// The name of each layer with trained weights, and its part of `order`.
    layers: Vec<(String, Range<usize>)>,
    /// Blocks of each world rank.
    blocks: Vec<usize>,
    /// Shards of each rank.
    shards: usize,
    /// World ranks of the last stage, which have the losses.
    last_stage: Range<usize>,
}

/// Sums over all ranks.
#[derive(Clone, Debug)]
pub(crate) struct StepTotals {
    /// The stop requests of all ranks.
    pub stop: StopReasons,
    /// The number of unmasked targets.
    pub targets: u64,
    /// Sum of the losses of all tokens.
    pub loss: f64,
    /// Global norm of the gradient.
    pub norm: GradNorm,
    /// Hash of the sums of squares of all its blocks, in canonical order.
    pub digest: Hash,
    /// The checksums and the compute time of each rank.
    pub reports: Vec<RankReport>,
}

impl StepReduction {
    /// For stages of the blocks `stages`, each with `dp_size` ranks of `shards` shards.
    pub fn new(dims: &Dims, stages: &[Range<usize>], dp_size: usize, shards: usize) -> Self {
        let mut order = Vec::new();
        let mut names = Vec::new();
        let mut blocks = vec![0; stages.len() * dp_size];
        for (stage, layers) in stages.iter().enumerate() {
            for bucket in Bucket::shapes(dims, layers.clone(), TiedHead::Shared) {
                let name = match &bucket {
                    Bucket::Block { layer, .. } | Bucket::Adapter { layer, .. } => {
                        format!("blocks.{layer}")
                    }
                    Bucket::Embedding(_) => "embedding".to_owned(),
                    Bucket::Head { .. } | Bucket::Empty => "head".to_owned(),
                };
                let first = order.len();
                for (_, shape) in bucket.into_named() {
                    let parts = parts_of(shape.iter().product(), dp_size);
                    for rank in 0..dp_size {
                        let count = parts.range_of(rank).len().div_ceil(BLOCK_ELEMENTS);
                        let rank = stage * dp_size + rank;
                        order.push((rank, count));
                        blocks[rank] += count;
                    }
                }
                if order.len() > first {
                    names.push((name, first..order.len()));
                }
            }
        }
        let last_stage = (stages.len() - 1) * dp_size..stages.len() * dp_size;
        Self { order, layers: names, blocks, shards, last_stage }
    }

    /// All-gathers every rank's numbers and sums them. Collective over the world.
    pub fn reduce(
        &self,
        world: &dyn Communicator,
        stop: StopReasons,
        targets: u64,
        report: RankReport,
        losses: &[f64],
        sums: &[f32],
    ) -> Result<StepTotals, Error> {
        let most = self.blocks.iter().max().copied().unwrap_or(0);
        let losses_at = 16 + size_of::<RankReport>();
        let sums_at = losses_at + 8 * self.shards;
        let mut mine = vec![0u8; sums_at + 4 * most];
        mine[..16].copy_from_slice(cast_slice(&[stop.0, targets]));
        mine[16..losses_at].copy_from_slice(bytemuck::bytes_of(&report));
        mine[losses_at..][..size_of_val(losses)].copy_from_slice(cast_slice(losses));
        mine[sums_at..][..size_of_val(sums)].copy_from_slice(cast_slice(sums));
        let mut all = vec![0u8; mine.len() * self.blocks.len()];
        world.all_gather(&mine, &mut all)?;
        let messages: Vec<&[u8]> = all.chunks_exact(mine.len()).collect();
        let word = |message: &[u8], at: usize| pod_read_unaligned::<u64>(&message[at..at + 8]);
        let stop = StopReasons(messages.iter().fold(0, |all, m| all | word(m, 0)));
        let last_stage = &messages[self.last_stage.clone()];
        let targets = last_stage.iter().map(|m| word(m, 8)).sum();
        let losses: Vec<f64> =
            last_stage.iter().flat_map(|m| pod_collect_to_vec(&m[losses_at..sums_at])).collect();
        let sums: Vec<Vec<f32>> =
            messages.iter().map(|m| pod_collect_to_vec(&m[sums_at..])).collect();
        let mut hasher = Hasher::new(Domain::ExecutionKey);
        let norm = GradNorm::from_block_sums(self.in_order(&sums).inspect(|sums| {
            hasher.update(cast_slice(sums));
        }));
        let report = |message: &&[u8]| pod_read_unaligned(&message[16..losses_at]);
        let reports = messages.iter().map(report).collect();
        Ok(StepTotals {
            stop,
            reports,
            targets,
            norm,
            digest: hasher.finish(),
            loss: tree_sum(&losses),
        })
    }

    /// The names of the layers that have trained weights.
    pub fn layers(&self) -> impl Iterator<Item = &str> {
        self.layers.iter().map(|(name, _)| name.as_str())
    }

    /// The norm of each of [`Self::layers`], from the sums of squares of the blocks that each rank
    /// owns. Collective over the world.
    pub fn layer_norms(&self, world: &dyn Communicator, sums: &[f32]) -> Result<Vec<f64>, Error> {
        let most = self.blocks.iter().max().copied().unwrap_or(0).max(1);
        let mut mine = sums.to_vec();
        mine.resize(most, 0.0);
        let mut all = vec![0f32; most * self.blocks.len()];
        world.all_gather(cast_slice(&mine), cast_slice_mut(&mut all))?;
        let by_rank = Vec::from_iter(all.chunks_exact(most));
        let in_order = Vec::from_iter(self.in_order(&by_rank));
        let norm = |part: &Range<usize>| GradNorm::from_block_sums(in_order[part.clone()].to_vec());
        Ok(self.layers.iter().map(|(_, part)| norm(part).0).collect())
    }

    /// The block sums of all ranks in canonical order.
    fn in_order<'a>(&'a self, by_rank: &'a [impl AsRef<[f32]>]) -> impl Iterator<Item = &'a [f32]> {
        let mut next = vec![0; by_rank.len()];
        self.order.iter().map(move |&(rank, count)| {
            let first = next[rank];
            next[rank] += count;
            &by_rank[rank].as_ref()[first..first + count]
        })
    }
}
