//! The write-ahead log of a height, from which a validator recovers its votes after a crash.

use borsh::{BorshDeserialize, BorshSerialize};
use core_consensus::{Input, ProposedValue};
use core_types::{PolkaCertificate, Round, Timeout, TimeoutKind, ValueOrigin};
use neuroshard_base::crypto::PeerId;

use super::context::{Context, round_number};
use super::proposal::{SignedEngineProposal, SignedEngineVote};
use super::{Timer, TimerKind};
use crate::transaction::encode;

/// An input of the engine that must survive a crash.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub(super) enum LogEntry {
    Proposal(SignedEngineProposal),
    Vote(SignedEngineVote),
    /// A block, and whether it is valid.
    Block(ProposedValue<Context>),
    PolkaCertificate(PolkaCertificate<Context>),
    Timer(Timer),
}

impl LogEntry {
    /// `None` if the input is not one that the engine logs.
    pub fn new(height: u64, input: Input<Context>) -> Option<Self> {
        match input {
            Input::Proposal(proposal) => Some(Self::Proposal(proposal)),
            Input::Vote(vote) => Some(Self::Vote(vote)),
            Input::ProposedValue(value, _) => Some(Self::Block(value)),
            Input::PolkaCertificate(certificate) => Some(Self::PolkaCertificate(certificate)),
            Input::TimeoutElapsed(timeout) => Timer::new(height, timeout).map(Self::Timer),
            _ => None,
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        Self::try_from_slice(bytes).ok()
    }

    pub fn height(&self) -> u64 {
        match self {
            Self::Proposal(proposal) => proposal.message.height.0,
            Self::Vote(vote) => vote.message.height.0,
            Self::Block(value) => value.height.0,
            Self::PolkaCertificate(certificate) => certificate.height.0,
            Self::Timer(timer) => timer.height,
        }
    }

    /// Whether `validator` signed this.
    pub fn is_signed_by(&self, validator: PeerId) -> bool {
        match self {
            Self::Proposal(proposal) => proposal.message.proposer.0 == validator,
            Self::Vote(vote) => vote.message.validator.0 == validator,
            _ => false,
        }
    }

    pub fn into_input(self) -> Input<Context> {
        match self {
            Self::Proposal(proposal) => Input::Proposal(proposal),
            Self::Vote(vote) => Input::Vote(vote),
            Self::Block(value) => Input::ProposedValue(value, ValueOrigin::Consensus),
            Self::PolkaCertificate(certificate) => Input::PolkaCertificate(certificate),
            Self::Timer(timer) => Input::TimeoutElapsed(timer.timeout()),
        }
    }
}

impl Timer {
    /// Whether the validator gives up on a step when it elapses. Otherwise it only retransmits.
    pub(crate) fn is_timeout(self) -> bool {
        self.kind != TimerKind::Rebroadcast
    }

    /// `None` for the one kind that is not used: the node itself decides when a height begins.
    pub(super) fn new(height: u64, timeout: Timeout) -> Option<Self> {
        let kind = match timeout.kind {
            TimeoutKind::Propose => TimerKind::Propose,
            TimeoutKind::Prevote => TimerKind::Prevote,
            TimeoutKind::Precommit => TimerKind::Precommit,
            TimeoutKind::Rebroadcast => TimerKind::Rebroadcast,
            TimeoutKind::FinalizeHeight(_) => return None,
        };
        Some(Self { height, round: round_number(timeout.round), kind })
    }

    pub(super) fn timeout(self) -> Timeout {
        let kind = match self.kind {
            TimerKind::Propose => TimeoutKind::Propose,
            TimerKind::Prevote => TimeoutKind::Prevote,
            TimerKind::Precommit => TimeoutKind::Precommit,
            TimerKind::Rebroadcast => TimeoutKind::Rebroadcast,
        };
        Timeout::new(Round::new(self.round), kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// tests/golden/consensus-log.txt has the entries of a height without timeouts.
    #[test]
    fn timers_keep_their_encoding() {
        let kinds = [TimerKind::Propose, TimerKind::Prevote, TimerKind::Precommit];
        for (tag, kind) in (0..).zip(kinds) {
            let entry = LogEntry::Timer(Timer { height: 7, round: 9, kind });
            assert_eq!(entry.encode(), [4, 7, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, tag]);
        }
    }
}
