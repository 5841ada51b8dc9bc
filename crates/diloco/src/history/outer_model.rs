//! One rank's slice of the DiLoCo outer state, in memory.

use serde::{Deserialize, Serialize};

use super::exchange::{Locate, OpenExchange};
use super::replay::Replay;
use super::setup::{combine_hashes, slab_hash};
use super::{Error, OuterSetup};
use crate::crypto::Hash;
use crate::diloco::{Fragment, OuterState, RankPlace};
use crate::model::Dims;
use crate::parallel::available_bytes;
use crate::protocol::ClosedExchange;

/// A rank's slice of every fragment's outer weights and momentum, before an exchange. Nothing here
/// communicates: the ranks only have to combine their [`SlabHashes`].
#[derive(Clone, Debug)]
pub struct OuterModel {
    setup: OuterSetup,
    place: RankPlace,
    next: u64,
    size: usize,
    parts: Vec<OuterState>,
    hashes: SlabHashes,
}

/// The hashes of consecutive slabs, by fragment.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SlabHashes(Vec<Vec<Hash>>);

impl OuterModel {
    /// This rank's slice of the state that follows from `replay`. `None` if `proceed` returns
    /// `false` before it is complete.
    pub(super) fn load(
        mut replay: Replay,
        place: RankPlace,
        proceed: &dyn Fn() -> bool,
    ) -> Result<Option<Self>, Error> {
        let (setup, next) = (replay.setup.clone(), replay.next());
        let (size, mut slab) = (replay.size, OuterState::default());
        check_memory(&setup, size, place)?;
        let (mut parts, mut hashes) = (Vec::new(), Vec::new());
        for fragment in setup.format.fragments_of(size) {
            let weights = vec![0.0; fragment.owned_elements(place).len()];
            let (mut part, mut own) = (OuterState::new(&setup.settings, weights), Vec::new());
            for (index, range) in fragment.owned_slabs(place) {
                if !proceed() {
                    return Ok(None);
                }
                replay.slab(fragment.index, index, &mut slab, |_, _| ())?;
                own.push(slab_hash(&slab.weights));
                part.weights[range.clone()].copy_from_slice(&slab.weights);
                if let Some(momentum) = part.momentum.get_mut(range) {
                    momentum.copy_from_slice(&slab.momentum);
                }
            }
            parts.push(part);
            hashes.push(own);
        }
        Ok(Some(Self { setup, place, next, size, parts, hashes: SlabHashes(hashes) }))
    }

    /// Applies the next exchange, which must not grow the model: aggregation and outer step.
    pub(super) fn apply(mut self, closed: &ClosedExchange, locate: Locate) -> Result<Self, Error> {
        let Self { setup, place, next, size, parts, hashes } = &mut self;
        if (closed.plan.exchange, usize::from(closed.plan.size)) != (*next, *size) {
            return Err(Error::OutOfOrder { exchange: closed.plan.exchange, next: *next });
        }
        let mut exchange = OpenExchange::new(setup, closed, locate, *place)?;
        let fragment = &setup.format.fragments_of(*size)[exchange.fragment];
        let (part, mut aggregate) = (&mut parts[fragment.index], Vec::new());
        let hashes = &mut hashes.0[fragment.index];
        for ((index, range), hash) in fragment.owned_slabs(*place).zip(hashes) {
            if exchange.aggregate(&fragment.layout.slabs()[index], &mut aggregate)? {
                part.step(&setup.settings, range.start, &aggregate);
                *hash = slab_hash(&part.weights[range]);
            }
        }
        self.next += 1;
        Ok(self)
    }

    /// The first exchange that has not been applied.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// How often it has grown.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Its dimensions.
    pub fn dims(&self) -> &Dims {
        self.setup.format.dims(self.size)
    }

    /// Its fragments.
    pub fn fragments(&self) -> &[Fragment] {
        self.setup.format.fragments_of(self.size)
    }

    /// This rank's slice of each fragment.
    pub fn parts(&self) -> &[OuterState] {
        &self.parts
    }

    /// The hashes of this rank's slabs.
    pub fn hashes(&self) -> &SlabHashes {
        &self.hashes
    }

    /// The hash that receipts name as their outer state, if this rank is the only one.
    pub fn hash(&self) -> Hash {
        assert_eq!(self.place, RankPlace::SINGLE, "one rank has all slabs");
        self.hashes.state(&self.setup, self.next)
    }
}

impl SlabHashes {
    /// Appends those of the following ranks.
    #[must_use]
    pub fn followed_by(mut self, others: Self) -> Self {
        self.0.iter_mut().zip(others.0).for_each(|(own, more)| own.extend(more));
        self
    }

    /// The hash of the state before exchange `next`, if these are the hashes of all its slabs.
    pub fn state(&self, setup: &OuterSetup, next: u64) -> Hash {
        setup.state_hash(next, &Vec::from_iter(self.0.iter().map(|slabs| combine_hashes(slabs))))
    }
}

fn check_memory(setup: &OuterSetup, size: usize, place: RankPlace) -> Result<(), Error> {
    let owned = setup.format.fragments_of(size).iter().map(|it| it.owned_elements(place).len());
    let needed = owned.sum::<usize>() as u64 * setup.format.state_bytes;
    let Some(free) = available_bytes().filter(|&free| free < needed) else { return Ok(()) };
    let parameters = setup.format.dims(size).parameters();
    Err(Error::LittleMemory { parameters, needed_mib: needed >> 20, free_mib: free >> 20 })
}
