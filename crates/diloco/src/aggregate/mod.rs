//! Byzantine-robust aggregation of the peers' updates.
//!
//! All peers apply the same rule to the same updates, and get bitwise identical results. Dot
//! products are exact integer sums over the updates' codes. The rules use IEEE f64 in a fixed
//! order, with peers sorted by ID, and each output element is one sequential accumulation. The
//! result therefore does not depend on threads, partitioning or arrival order.
//! docs/internals/aggregation.md describes the rules, their assumptions and our variants.
//!
//! Each slab (a tensor, or 4M elements of one) is aggregated on its own, in two passes. `block`
//! decodes updates to integers times powers of two. In the first pass, `gram` accumulates their dot
//! products exactly. `points` clips and, for Krum, mixes, `space` computes distances, and `rules`
//! chooses a coefficient per update; these see only the Gram matrix. In the second pass, `combine`
//! applies the `caps` and computes the weighted sum, or one of the two rules in `coordinate`.
//! `int2` and `signs` do both passes on packed bits.

mod aggregator;
mod block;
mod caps;
mod combine;
mod config;
mod coordinate;
mod drift;
mod error;
mod exact_sum;
mod gram;
mod int2;
mod points;
mod products;
mod rules;
mod signs;
mod sorting_network;
mod space;
mod weights;

pub use aggregator::Aggregator;
pub use caps::{CHUNK_CAP, STEP_CAP};
pub use config::{Clip, Config, RoundLimits, Rule};
pub use drift::{DriftMonitor, DriftSampler, UpdateSample};
pub use error::Error;
use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::UpdateScale;

use crate::codec;
use crate::codec::{Codes, PackedBlock, Update};

/// Maximum number of updates in one aggregate. Each thread's Gram matrix then takes 5 MB.
pub const MAX_PEERS: usize = 256;

/// The update of a peer.
pub trait Contribution: Sync {
    /// Writes the codes of block `index` of the layout to `codes`.
    fn block(&self, index: usize, codes: &mut Codes) -> Result<(), codec::Error>;

    /// The same without unpacking, if the codec of the update has a packed form.
    fn packed(&self, _index: usize, _block: &mut PackedBlock) -> Option<Result<(), codec::Error>> {
        None
    }
}

impl Contribution for Update<'_> {
    fn block(&self, index: usize, codes: &mut Codes) -> Result<(), codec::Error> {
        Update::block(self, index, codes)
    }

    fn packed(&self, index: usize, block: &mut PackedBlock) -> Option<Result<(), codec::Error>> {
        Update::packed(self, index, block)
    }
}

/// An update and its sender.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    pub peer: PeerId,
    /// Its aggregation weight, in the unit of [`RoundLimits::byzantine_weight`]. Updates of weight
    /// 0 are ignored. docs/internals/aggregation.md describes how each rule uses weights.
    pub weight: u64,
    /// Its agreed scale, which multiplies it after the rule has chosen the coefficients.
    pub scale: UpdateScale,
    /// Whether it skips the filter for agreement, as the ledger has
    /// [decided](neuroshard_protocol::ClosedRound::exempts).
    pub is_exempt: bool,
    pub update: &'a dyn Contribution,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct AggregationStats {
    /// One entry per peer, ascending by identity.
    pub peers: Vec<UpdateStats>,
    /// Number of elements that were aggregated.
    pub elements: u64,
    /// Chunks of the aggregate that exceeded the cap of [`RoundLimits::lr_sum`].
    pub capped_chunks: u64,
}

/// Statistics of one update, for logs. `clip`, `weight` and `kept` are means over the elements.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct UpdateStats {
    pub peer: PeerId,
    /// Its Euclidean norm, before clipping.
    pub norm: f64,
    /// Its clip factor; 1 if it was not clipped.
    pub clip: f64,
    /// Its coefficient, including the clip factor but not its scale, if the rule is a weighted sum.
    pub weight: Option<f64>,
    /// The part of its weight with which it has entered the aggregate, after clipping and with its
    /// scale: about 1 if it counts in full, and 0 if it is left out. A coordinate-wise rule has no
    /// weights, so only clipping to zero and the scale lower it there.
    pub kept: f64,
    /// How many of its chunks were capped.
    pub capped_chunks: u64,
}

/// An update that keeps at most this part of its weight is reported as down-weighted.
const LITTLE_WEIGHT: f64 = 0.25;

impl AggregationStats {
    /// The peers whose updates have entered the aggregate with at most a quarter of their weight.
    pub fn down_weighted(&self) -> Vec<PeerId> {
        let little = self.peers.iter().filter(|update| update.kept <= LITTLE_WEIGHT);
        little.map(|update| update.peer).collect()
    }

    /// Adds the statistics of other slabs of the same updates.
    pub fn merge(&mut self, other: &Self) {
        if self.elements == 0 {
            return self.clone_from(other);
        }
        self.elements += other.elements;
        self.capped_chunks += other.capped_chunks;
        let part = other.elements as f64 / self.elements as f64;
        let mean = |a: f64, b: f64| a + (b - a) * part;
        let length = |a: f64, b: f64| (a * a + b * b).sqrt();
        for (update, more) in self.peers.iter_mut().zip(&other.peers) {
            update.norm = length(update.norm, more.norm);
            update.clip = mean(update.clip, more.clip);
            update.weight = update.weight.zip(more.weight).map(|(a, b)| mean(a, b));
            update.kept = mean(update.kept, more.kept);
            update.capped_chunks += more.capped_chunks;
        }
    }
}
