//! Byzantine fault tolerant consensus on the next block, while less than a third of the stake is
//! Byzantine or offline.
//!
//! A [`Consensus`] is a pure state machine: no clock, no socket, no file. The node gives it messages
//! and elapsed timers, and carries out the [`Effect`]s that it returns. [`Tendermint`] drives an
//! existing consensus engine. `docs/protocol/ORDERING.md` has
//! the rules that a node must keep.

#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::unreachable)]

mod certificate;
mod context;
mod early;
mod evidence;
mod host;
mod log;
mod message;
mod proposal;
mod tendermint;
mod vote;

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use thiserror::Error;

use super::{Block, Member};
use crate::crypto::PeerId;

pub(super) use certificate::signers;
pub use certificate::{CertificateError, verify_certificate};
pub use evidence::convict;
pub use message::{MAX_MESSAGE_BYTES, vote_of};
pub use tendermint::Tendermint;
pub use vote::{SignedVote, Vote, VoteStep};

/// Agreement on the next block.
///
/// Every call returns what the node must do, in this order. After an error the node must stop, and
/// must carry out nothing of that call. It must keep the log: without it, the node could sign a
/// second vote where it has already signed one, and lose its stake.
pub trait Consensus {
    /// Begins a height, which must be above the last one. `validators` are those of this height.
    /// After a crash, `log` is what was appended for this height and has survived.
    fn start_height(
        &mut self,
        height: u64,
        validators: &[Member],
        log: &[Vec<u8>],
        application: &mut dyn Application,
    ) -> Result<Vec<Effect>, ConsensusError>;

    /// Whether this validator votes from now on. Without its log it must not at first, because it does not
    /// know what it has signed.
    fn set_voting(&mut self, votes: bool);

    /// Takes a message that another member sent. Any bytes are allowed. Messages for the next two
    /// heights are kept.
    fn receive(
        &mut self,
        from: PeerId,
        message: &[u8],
        application: &mut dyn Application,
    ) -> Result<Vec<Effect>, ConsensusError>;

    /// A timer has elapsed.
    fn timer(
        &mut self,
        timer: Timer,
        application: &mut dyn Application,
    ) -> Result<Vec<Effect>, ConsensusError>;

    /// Takes a decided block of the current height that another node has sent, and its certificate.
    /// If they are not valid, nothing happens.
    fn receive_decided(
        &mut self,
        block: Block,
        certificate: &[u8],
        application: &mut dyn Application,
    ) -> Result<Vec<Effect>, ConsensusError>;
}

/// The content of the blocks.
pub trait Application {
    /// Builds a block for the current height, to propose it.
    fn build(&mut self) -> Block;

    /// Whether `block` may follow the last one. The answer must depend on nothing but the chain, so
    /// that all honest nodes give the same.
    fn check(&self, block: &Block) -> bool;
}

/// What the node must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send a message to all other validators.
    Broadcast(Vec<u8>),
    /// Send a message to one validator.
    Send(PeerId, Vec<u8>),
    /// Call [`Consensus::timer`] after this time. A timer that is set again starts again.
    SetTimer(Timer, Duration),
    /// Forget a timer.
    CancelTimer(Timer),
    /// Forget all timers.
    CancelAllTimers,
    /// Append an entry to the log of this height. If that fails, the node must stop.
    Append(Vec<u8>),
    /// Wait until all appended entries are on the disk. If that fails, the node must stop.
    Sync,
    /// The block of this height is decided. The node stores it with its certificate on the disk.
    /// Only then may it delete the log, and it must not start this height again. Nothing follows
    /// until the next height starts.
    Decided {
        /// The block.
        block: Block,
        /// The proof for other nodes; see [`verify_certificate`].
        certificate: Vec<u8>,
    },
    /// A validator has signed two contradicting votes; see [`convict`].
    Evidence(Vec<u8>),
}

/// A timer of one height.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize,
)]
pub struct Timer {
    height: u64,
    round: u32,
    kind: TimerKind,
}

/// What a validator waits for.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize,
)]
enum TimerKind {
    Propose,
    Prevote,
    Precommit,
    Rebroadcast,
}

/// Why a node must stop. Its log must be kept.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ConsensusError {
    /// The node started a height a second time, or went back.
    #[error("height {height} cannot start after height {last}")]
    Height {
        /// The height to start.
        height: u64,
        /// The height before.
        last: u64,
    },
    /// There is no validator with stake, one occurs twice, or all stake is 2^62 or more.
    #[error("the validators of height {height} are not valid")]
    Validators {
        /// The height.
        height: u64,
    },
    /// An entry of the log cannot be read.
    #[error("entry {index} of the consensus log at height {height} is corrupt; restore the log")]
    Log {
        /// The height.
        height: u64,
        /// The entry, from 0.
        index: usize,
    },
    /// The consensus engine stopped. For example, it would vote differently than the log says.
    #[error("the consensus engine stopped at height {height}: {reason}")]
    Engine {
        /// The height.
        height: u64,
        /// The engine's words.
        reason: String,
    },
    /// This node does not vote yet, but a new block has a vote with its key.
    #[error(
        "another node uses this node's key: it voted for block {height}; stop both, and restart \
         only one"
    )]
    KeyInUse {
        /// The height.
        height: u64,
    },
    /// The other validators have decided a block that this node refuses.
    #[error(
        "the validators committed a block at height {height} that this program rejects; install \
         the program version that they run"
    )]
    DecisionRefused {
        /// The height.
        height: u64,
    },
}
