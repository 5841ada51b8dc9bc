//! Byzantine-robust aggregation of the peers' updates.
//!
//! All peers apply the same rule to the same updates, and get bitwise identical results. Dot
//! products are exact integer sums over the updates' codes. The rules use IEEE f64 in a fixed
//! order, with peers sorted by ID, and each output element is one sequential accumulation. The
//! result therefore does not depend on threads, partitioning or arrival order. docs/AGGREGATION.md
//! describes the rules, their assumptions and our variants.
//!
//! The pipeline: `block` decodes updates to integers times powers of two. `gram` accumulates their
//! dot products exactly (`ExactSum`), on any number of threads or ranks. `points` clips and mixes,
//! `space` computes distances, and `rules` chooses a coefficient per update; these three see only
//! the Gram matrix. `combine` makes a second pass over the updates to compute the weighted sum.
//! `coordinate` implements the two coordinate-wise rules.

mod aggregator;
mod block;
mod combine;
mod config;
mod coordinate;
mod error;
mod exact_sum;
mod gram;
mod points;
mod products;
mod rules;
mod sorting_network;
mod space;
mod state;
mod weights;

pub use aggregator::{Aggregator, Solution};
pub use config::{Clip, Config, Mix, Rule};
pub use coordinate::SupportCounts;
pub use error::Error;
pub use exact_sum::ExactSum;
pub use gram::Gram;
pub use state::AggregatorState;

use crate::codec;
use crate::codec::{Codes, Update};
use crate::crypto::PeerId;

/// Maximum number of updates in one aggregate. Each thread's Gram matrix then takes 5 MB.
pub const MAX_PEERS: usize = 256;

/// The update of a peer, or the previous aggregate.
pub trait Contribution: Sync {
    /// Writes the codes of block `index` of the layout to `codes`.
    fn block(&self, index: usize, codes: &mut Codes) -> Result<(), codec::Error>;
}

impl Contribution for Update<'_> {
    fn block(&self, index: usize, codes: &mut Codes) -> Result<(), codec::Error> {
        Update::block(self, index, codes)
    }
}

/// An update and its sender.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// The sender.
    pub peer: PeerId,
    /// Its aggregation weight, in any unit, since only proportions matter. Updates of weight 0 are
    /// ignored. docs/AGGREGATION.md describes how each rule uses weights.
    pub weight: u64,
    /// The update.
    pub update: &'a dyn Contribution,
}

/// Statistics of one aggregation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AggregationStats {
    /// One entry per peer, ascending by identity.
    pub peers: Vec<UpdateStats>,
    /// The part of the weight of all updates that attackers may have (f / n).
    pub faulty: f64,
    /// For coordinate-wise rules: how many coordinates had any support, and how many had enough.
    pub support: Option<SupportCounts>,
}

/// Statistics of one update.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct UpdateStats {
    /// The sender.
    pub peer: PeerId,
    /// Its part of the weight of all updates.
    pub share: f64,
    /// Its Euclidean norm, before clipping.
    pub norm: f64,
    /// Its clip factor; 1 if it was not clipped.
    pub clip: f64,
    /// Its coefficient, including the clip factor, if the rule is a weighted sum.
    pub weight: Option<f64>,
    /// Distance of the update (before clipping) to the aggregate. For weighted sums, to the
    /// aggregate before it is rounded to f32. Use it for logs only: for coordinate-wise rules its
    /// last bits depend on how blocks are partitioned.
    pub distance: f64,
}
