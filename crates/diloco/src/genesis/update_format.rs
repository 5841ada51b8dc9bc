//! The layout and codec of a federation's updates, for each model size.

use std::io::Read;
use std::ops::Range;
use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash, Hasher, PeerId};
use neuroshard_base::validation::ValidationErrors;
use neuroshard_model::{Dims, Initialization, fill_initial_weight};

use super::Genesis;
use crate::aggregate::{DriftSampler, UpdateSample};
use crate::codec;
use crate::codec::{Codec, Layout, UpdateId, UpdateReader};
use crate::outer::SlabPartition;

/// The format of updates. A model's *size* is the number of times it has grown.
#[derive(Clone, Debug)]
pub struct UpdateFormat {
    /// The federation's identity.
    pub job: Hash,
    /// Encodes and decodes its updates.
    pub codec: Arc<dyn Codec>,
    /// Bytes of the outer state per weight.
    pub(crate) state_bytes: u64,
    /// By size.
    sizes: Vec<(Dims, SlabPartition)>,
}

impl UpdateFormat {
    pub fn new(genesis: &Genesis) -> Result<Self, ValidationErrors> {
        let settings = genesis.outer_settings()?;
        let codec = genesis.codec.codec();
        let with_partition = |dims: Dims| (dims, SlabPartition::new(&dims));
        let sizes = genesis.model_sizes()?.into_iter().map(with_partition).collect();
        let state_bytes = if settings.has_momentum() { 8 } else { 4 };
        Ok(Self { job: genesis.hash(), codec: codec.into(), state_bytes, sizes })
    }

    /// The hash by which receipts name the state before the first round. It covers the genesis
    /// file and only some of the initial weights, so that a node can start without computing them
    /// all, but a program that initializes differently is refused before it can be slashed.
    pub fn initial_state(&self) -> Hash {
        let mut hasher = Hasher::new(Domain::OuterState);
        let mut values = [0.0; 256];
        let init = Initialization { seed: 0, embedding_scale: 1.0 };
        for name in ["embedding", "blocks.0.qkv", "blocks.0.ffn_out"] {
            fill_initial_weight(self.dims(0), init, name, 0, &mut values);
            hasher.update(bytemuck::cast_slice(&values));
        }
        hasher.update(self.job.as_bytes()).finish()
    }

    pub fn sizes(&self) -> usize {
        self.sizes.len()
    }

    /// The identity that `author`'s update for a round must carry.
    pub fn id(&self, round: u64, author: PeerId) -> UpdateId {
        UpdateId { job: self.job, round, author }
    }

    pub fn dims(&self, size: usize) -> &Dims {
        &self.of(size).0
    }

    /// The tensors of the model that has grown `size` times.
    pub fn layout(&self, size: usize) -> &Layout {
        &self.partition(size).layout
    }

    /// How the ranks divide that model.
    pub fn partition(&self, size: usize) -> &SlabPartition {
        &self.of(size).1
    }

    /// See [`SlabPartition::align_with_stages`].
    pub(crate) fn align_with_stages(&mut self, size: usize, stages: &[Range<usize>]) {
        let (dims, partition) = &mut self.sizes[size];
        partition.align_with_stages(dims, stages);
    }

    /// The largest update for each size, in bytes.
    pub fn max_update_bytes(&self) -> Vec<u64> {
        let bytes = |layout: &Layout| {
            let blocks = layout.blocks().iter();
            blocks.map(|block| 4 + self.codec.max_bytes(block.len()) as u64).sum::<u64>()
        };
        self.sizes.iter().map(|(_, partition)| HEADER_BYTES + bytes(&partition.layout)).collect()
    }

    /// Checks that `bytes` are `author`'s update for this round and model `size`, one block at a
    /// time. Returns its sample for the drift limit.
    pub fn check(
        &self,
        round: u64,
        size: usize,
        author: PeerId,
        bytes: impl Read,
        sampler: DriftSampler,
    ) -> Result<UpdateSample, codec::Error> {
        let id = self.id(round, author);
        sampler.read(UpdateReader::open(bytes, self.codec.as_ref(), self.layout(size), &id)?)
    }

    /// Clamps to the largest size.
    fn of(&self, size: usize) -> &(Dims, SlabPartition) {
        &self.sizes[size.min(self.sizes.len() - 1)]
    }
}

/// An upper bound on an update's header.
const HEADER_BYTES: u64 = 256;
