//! Aggregation errors.

use thiserror::Error;

use super::MAX_PEERS;
use crate::codec;
use crate::crypto::PeerId;
use crate::validation::ValidationErrors;

/// Why updates cannot be aggregated.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum Error {
    /// There are no updates.
    #[error("there is no update to aggregate")]
    NoUpdates,
    /// More peers than [`MAX_PEERS`].
    #[error("there are {peers} updates; at most {MAX_PEERS} are aggregated")]
    TooMany { peers: usize },
    /// Two updates of the same peer.
    #[error("there are two updates of peer {peer}")]
    Duplicate { peer: PeerId },
    /// A peer's update cannot be decoded.
    #[error("cannot decode the update of peer {peer}")]
    Update {
        peer: PeerId,
        #[source]
        source: codec::Error,
    },
    /// A peer's update has chunks of another layout.
    #[error("block {block} of the update of peer {peer} does not have the chunks of the layout")]
    Shape { peer: PeerId, block: usize },
    /// A sparse update, but the rule needs dense ones.
    #[error(
        "peer {peer} sent a sparse update, but {rule} with aggregate.mix = \"nearest\" needs \
         dense ones: set aggregate.mix = \"none\", or aggregate.rule = \"geometric_median\""
    )]
    Sparse { peer: PeerId, rule: &'static str },
    /// The rule needs more updates.
    #[error("{rule} with f = {faulty} needs {needs}, and {found}: {remedy}")]
    Condition {
        /// The name of the rule, or of the step before it.
        rule: &'static str,
        /// How many updates may come from attackers.
        faulty: usize,
        /// The condition, with its numbers.
        needs: String,
        /// The actual number.
        found: String,
        /// How to meet the condition.
        remedy: String,
    },
    /// Attackers may hold more weight than the rule tolerates.
    #[error("{rule} cannot tolerate attackers with {percent}% of the weight: {remedy}")]
    FaultyWeight {
        /// The name of the rule, or of the step before it.
        rule: &'static str,
        /// How much of it they may have.
        percent: u32,
        /// How to meet the condition.
        remedy: String,
    },
    /// Bucketing was requested for updates of unequal weight.
    #[error(
        "aggregate.mix = \"buckets\" needs updates of equal weight, because many light updates \
         could reach every bucket: set aggregate.mix = \"nearest\""
    )]
    UnequalBuckets,
    /// The sum of the weights is too large for exact sums.
    #[error("the weights of the updates sum to more than 2^53 units: use a larger unit")]
    WeightSum,
    /// Invalid parameters.
    #[error(transparent)]
    Config(#[from] ValidationErrors),
    /// An element of the aggregate is too large for f32.
    #[error("element {element} of the aggregate does not fit f32")]
    Overflow {
        /// Index in the flat vector of the requested blocks.
        element: usize,
    },
    /// Invalid bytes of a state or a Gram matrix.
    #[error("invalid aggregation data: {what}")]
    Bytes { what: &'static str },
}
