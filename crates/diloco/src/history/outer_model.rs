//! One rank's slice of the DiLoCo outer state, in memory.

use std::sync::{Mutex, PoisonError};

use neuroshard_base::crypto::Hash;
use neuroshard_model::Dims;
use neuroshard_protocol::ClosedRound;
use neuroshard_train::parallel::available_bytes;
use rayon::prelude::*;
use serde::{Deserialize, Serialize};
use tracing::trace_span;

use super::replay::Replay;
use super::round::{Locator, OpenRound};
use super::setup::{combine_hashes, slab_hash};
use super::{Error, OuterSetup, OuterSource};
use crate::outer::{OuterPart, OuterState, RankPlace, SlabPartition};

/// A rank's slice of the outer weights and momentum, before a round. Nothing here
/// communicates: the ranks only have to combine their `SlabHashes`.
#[derive(Clone, Debug)]
pub struct OuterModel {
    setup: OuterSetup,
    source: OuterSource,
    place: RankPlace,
    next: u64,
    size: usize,
    slice: OuterState,
    hashes: SlabHashes,
    /// The running checksum of `slice`. A bit flip leaves a lasting difference.
    checksum: u64,
}

/// The hashes of consecutive slabs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SlabHashes {
    slabs: Vec<Hash>,
    /// Whether they belong to the initial state, which has a hash of its own.
    is_initial: bool,
}

impl OuterModel {
    /// This rank's slice of the state that follows from `replay`. `None` if `proceed` returns
    /// `false` before it is complete.
    pub(super) fn load(
        mut replay: Replay,
        place: RankPlace,
        proceed: &dyn Fn() -> bool,
    ) -> Result<Option<Self>, Error> {
        let setup = replay.setup.clone();
        let next = replay.next();
        let size = replay.size;
        let mut slab = OuterState::default();
        let source = replay.source;
        let partition = setup.format.partition(size);
        let owned = partition.owned_elements(place).len();
        let moments = if replay.has_momentum() { owned } else { 0 };
        check_memory(setup.format.dims(size), 4 * (owned + moments) as u64)?;
        let mut slice = OuterState { weights: vec![0.0; owned], momentum: vec![0.0; moments] };
        let mut hashes = Vec::new();
        let mut checksum = 0u64;
        for (index, range) in partition.owned_slabs(place) {
            if !proceed() {
                return Ok(None);
            }
            replay.slab(index, &mut slab, |_, _| ())?;
            hashes.push(slab_hash(&slab.weights));
            checksum = checksum.wrapping_add(slab.checksum(0..range.len()));
            slice.weights[range.clone()].copy_from_slice(&slab.weights);
            if let Some(momentum) = slice.momentum.get_mut(range) {
                momentum.copy_from_slice(&slab.momentum);
            }
        }
        Ok(Some(Self {
            setup,
            source,
            place,
            next,
            size,
            slice,
            hashes: SlabHashes { slabs: hashes, is_initial: replay.is_initial() },
            checksum,
        }))
    }

    /// Applies the next round, which must not grow the model.
    pub(super) fn apply(mut self, closed: &ClosedRound, locator: Locator) -> Result<Self, Error> {
        let Self { setup, place, next, size, slice, hashes, checksum, .. } = &mut self;
        if (closed.plan.round, usize::from(closed.plan.size)) != (*next, *size) {
            return Err(Error::OutOfOrder { round: closed.plan.round, next: *next });
        }
        let round = OpenRound::new(setup, closed, locator, *place)?;
        let mut rest = slice.part(0..slice.weights.len());
        let slabs = setup.format.partition(*size).owned_slabs(*place).zip(&mut hashes.slabs);
        let slabs =
            slabs.map(|((index, range), hash)| (index, rest.split_off_first(range.len()), hash));
        let slabs = Mutex::new(slabs.collect::<Vec<_>>().into_iter());
        let next_slab = || slabs.lock().unwrap_or_else(PoisonError::into_inner).next();
        // A remote file has one read-ahead buffer, so it is read in order.
        let threads = if setup.storage.is_remote() { 1 } else { rayon::current_num_threads() };
        let _region = trace_span!("parallel_region", threads_per_task = THREADS_PER_SLAB).entered();
        let workers = (0..threads.div_ceil(THREADS_PER_SLAB)).into_par_iter().with_max_len(1);
        let changes = workers.map(|_| apply_to_slabs(round.fork(), std::iter::from_fn(next_slab)));
        for change in changes.collect::<Vec<_>>() {
            *checksum = checksum.wrapping_add(change?);
        }
        self.next += 1;
        self.hashes.is_initial = false;
        Ok(self)
    }

    /// Whether no bit has flipped in the slice since it was loaded. Reads all of it.
    pub fn is_intact(&self) -> bool {
        self.slice.checksum(0..self.slice.weights.len()) == self.checksum
    }

    /// What it is computed from.
    pub(super) fn source(&self) -> OuterSource {
        self.source
    }

    /// The first round that has not been applied.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// How often it has grown.
    pub fn size(&self) -> usize {
        self.size
    }

    pub fn dims(&self) -> &Dims {
        self.setup.format.dims(self.size)
    }

    /// The layout of its weights, and the slice of each rank.
    pub fn partition(&self) -> &SlabPartition {
        self.setup.format.partition(self.size)
    }

    /// This rank's slice of the outer state.
    pub fn slice(&self) -> &OuterState {
        &self.slice
    }

    /// The hashes of this rank's slabs.
    pub fn hashes(&self) -> &SlabHashes {
        &self.hashes
    }

    /// The hash that receipts name as their outer state, if this rank is the only one.
    pub fn hash(&self) -> Hash {
        assert_eq!(self.place, RankPlace::SINGLE, "one rank has all slabs");
        self.hashes.state(&self.setup)
    }
}

impl SlabHashes {
    /// Appends those of the following ranks.
    #[must_use]
    pub fn followed_by(mut self, others: Self) -> Self {
        self.slabs.extend(others.slabs);
        self
    }

    /// The hash of the state, if these are the hashes of all its slabs.
    pub fn state(&self, setup: &OuterSetup) -> Hash {
        setup.state_hash(self.is_initial, combine_hashes(&self.slabs))
    }
}

/// Applies `round` to `slabs`, each with its number and its hash. Returns the change of their
/// checksum.
fn apply_to_slabs<'a>(
    mut round: OpenRound,
    slabs: impl Iterator<Item = (usize, OuterPart<'a>, &'a mut Hash)>,
) -> Result<u64, Error> {
    let mut aggregate = Vec::new();
    let mut change = 0u64;
    for (index, mut slab, hash) in slabs {
        let _task = trace_span!("task").entered();
        let before = slab.checksum();
        if round.apply(index, &mut slab, &mut aggregate)? {
            change = change.wrapping_sub(before).wrapping_add(slab.checksum());
            *hash = slab_hash(slab.weights);
        }
    }
    Ok(change)
}

fn check_memory(dims: &Dims, needed: u64) -> Result<(), Error> {
    let Some(free) = available_bytes().filter(|&free| free < needed) else { return Ok(()) };
    let parameters = dims.trainable_parameters();
    Err(Error::LittleMemory { parameters, needed_mib: needed >> 20, free_mib: free >> 20 })
}

/// A slab has at most 16 blocks to divide among threads, so many threads take several slabs at a
/// time. Each of those needs up to 16 MiB for its aggregate.
const THREADS_PER_SLAB: usize = 4;
