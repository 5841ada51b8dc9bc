//! Aggregation errors.

use neuroshard_base::crypto::PeerId;
use thiserror::Error;

use super::MAX_PEERS;
use crate::codec;

#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum Error {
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
    /// Cheaters may hold half of the weight of the updates, or more.
    #[error(
        "the updates weigh {total}, which is not more than twice the {byzantine} that may be \
         from cheaters: wait for more members"
    )]
    NoQuorum { total: u128, byzantine: u64 },
    /// An element of the aggregate is too large for f32.
    #[error("the aggregate of tensor {tensor} does not fit f32")]
    Overflow { tensor: String },
}
