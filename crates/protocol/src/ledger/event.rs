//! Events that applying a block emits.

use neuroshard_base::crypto::{Hash, PeerId};

use super::Conviction;
use crate::{BlobRef, DisputeId, Party, Seat, SpanId};

/// An event for the node or its dashboard. Members are named by their keys at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LedgerEvent {
    /// A member has published an update.
    ReceiptAdded {
        round: u64,
        /// The update's author.
        member: PeerId,
    },
    /// The updates of a round are fixed, and with them the next outer state. After an amendment
    /// there are none.
    RoundClosed { round: u64 },
    /// The run has used its token budget.
    Finished,
    /// A round has closed without an update, because that names another outer state.
    OuterStateDiffers { round: u64, member: PeerId },
    /// An auditor has posted its draw.
    SpanDrawn { span: SpanId, auditor: PeerId },
    /// A replay has reproduced a span.
    SpanAttested { span: SpanId, auditor: PeerId },
    /// A replay differs from a span. This opens a dispute.
    SpanChallenged {
        span: SpanId,
        auditor: PeerId,
        /// The first round that differs.
        round: u64,
    },
    /// A party has answered or selected.
    DisputeMoved {
        dispute: DisputeId,
        /// Who has moved.
        party: Party,
        /// The moves of both parties so far.
        moves: usize,
    },
    /// A challenger has published its fraud proof.
    ProofPublished { dispute: DisputeId, proof: BlobRef },
    /// The members have found a fraud proof valid. The author's conviction follows.
    FraudProved { dispute: DisputeId, proof: BlobRef },
    /// The members have found a fraud proof invalid, so the author has won this dispute.
    ProofRejected { dispute: DisputeId, proof: BlobRef },
    /// An auditor has not finished within the audit window.
    DrawExpired { span: SpanId, auditor: PeerId },
    /// A span can no longer be drawn or disputed.
    SpanSettled { span: SpanId },
    /// A member was slashed. Its unsettled spans are gone, and so are all its draws and disputes.
    Convicted(Conviction),
    /// A member backs the amendment with this ID.
    Backed { member: PeerId, id: Hash },
    /// An amendment was accepted. The events of its effects follow.
    Amended {
        id: Hash,
        /// The first round of the new charter.
        from: u64,
    },
    /// An amendment has seated a member, or a host a volunteer.
    MemberJoined { seat: Seat, member: PeerId },
    /// An amendment has given a member a new key.
    KeyReplaced { old_key: PeerId, member: PeerId },
    /// An amendment has ended a suspension.
    Reinstated { member: PeerId },
    /// A member's grant has become zero: by an amendment, unless it is a volunteer.
    MemberRemoved { member: PeerId },
    /// The record of a removed member is deleted. Its deposit, if it had one, is paid out.
    MemberLeft { member: PeerId },
    /// An amendment has made the model grow after this round.
    ModelGrown {
        round: u64,
        /// Its new size index.
        size: u8,
    },
    /// The open round was cancelled, and the next one starts from an earlier outer state.
    RolledBack {
        /// The cancelled round.
        cancelled: u64,
        /// The round before which the federation had that state.
        to: u64,
    },
    /// Pay has gone into a member's deposit.
    Paid {
        member: PeerId,
        reason: PayReason,
        /// In atoms.
        amount: u64,
    },
    /// The account of a host's node key has received the pay for a volunteer's update.
    HostPaid {
        host: PeerId,
        volunteer: PeerId,
        /// The round that has counted the update.
        round: u64,
        /// In atoms.
        amount: u64,
    },
    /// Funds have flowed from a member's deposit to the account of its owner.
    Released {
        member: PeerId,
        owner: PeerId,
        /// In atoms.
        amount: u64,
    },
}

/// What a member is paid for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayReason {
    /// Its update in a round.
    Training { round: u64 },
    /// Confirming a snapshot of the outer state.
    Uptime {
        /// The round before which it was taken.
        round: u64,
    },
    /// Contributing a dataset on which a span has trained.
    Dataset { span: SpanId },
    /// An attestation of another member's span, or a won challenge.
    Audit { span: SpanId },
    /// Its share of a forfeited deposit.
    Reward {
        /// The slashed member.
        offender: PeerId,
    },
}

impl PayReason {
    /// A description for display.
    pub fn words(self) -> String {
        match self {
            Self::Training { round } => format!("training in round {round}"),
            Self::Uptime { round } => format!("confirming the weights before round {round}"),
            Self::Dataset { span } => format!("its data in a span from round {}", span.first),
            Self::Audit { span } => format!("an audit of the span from round {}", span.first),
            Self::Reward { offender } => format!("the slashing of {offender:.8}"),
        }
    }
}
