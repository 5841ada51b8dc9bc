//! Events that applying a block emits.

use super::{Conviction, MemberStanding, PayReason, RulesUpgrade};
use crate::crypto::{Hash, PeerId};
use crate::protocol::{BlobRef, DisputeId, Party, SpanId};

/// An event for the node or its dashboard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LedgerEvent {
    /// A member has published an update.
    ReceiptAdded {
        /// The round.
        round: u64,
        /// The update's author.
        member: PeerId,
    },
    /// The updates of a round are fixed, and with them the next outer state.
    RoundClosed {
        /// The round.
        round: u64,
    },
    /// The run has used its token budget.
    Finished,
    /// A member has trained from an outer state other than the agreed one.
    OuterStateDiffers {
        /// The round.
        round: u64,
        /// The member.
        member: PeerId,
    },
    /// An auditor has posted its draw.
    SpanDrawn {
        /// The span.
        span: SpanId,
        /// The auditor.
        auditor: PeerId,
    },
    /// A replay has reproduced a span.
    SpanAttested {
        /// The span.
        span: SpanId,
        /// The auditor.
        auditor: PeerId,
    },
    /// A replay differs from a span. Unless the span is private, this opens a dispute.
    SpanChallenged {
        /// The span.
        span: SpanId,
        /// The auditor.
        auditor: PeerId,
        /// The first round that differs.
        round: u64,
    },
    /// A party has answered or selected.
    DisputeMoved {
        /// The dispute.
        dispute: DisputeId,
        /// Who has moved.
        party: Party,
        /// The moves of both parties so far.
        moves: usize,
    },
    /// A challenger has published its fraud proof.
    ProofPublished {
        /// The dispute.
        dispute: DisputeId,
        /// The proof.
        proof: BlobRef,
    },
    /// The members have found a fraud proof valid. The author's conviction follows.
    FraudProved {
        /// The dispute.
        dispute: DisputeId,
        /// The proof.
        proof: BlobRef,
    },
    /// The members have found a fraud proof invalid, so the author has won this dispute.
    ProofRejected {
        /// The dispute.
        dispute: DisputeId,
        /// The proof.
        proof: BlobRef,
    },
    /// A party has used up its time. Its bond is locked; an author's whole stake, and it is
    /// suspended.
    Defaulted {
        /// The dispute.
        dispute: DisputeId,
        /// Its side.
        party: Party,
        /// Its current key.
        member: PeerId,
    },
    /// A private member's auditors have found its challenged span correct.
    SpanAcquitted {
        /// The span.
        span: SpanId,
    },
    /// An auditor has not finished within the audit window.
    DrawExpired {
        /// The span.
        span: SpanId,
        /// The auditor.
        auditor: PeerId,
    },
    /// A member was convicted.
    Convicted(Conviction),
    /// A member was admitted, became a validator, or is leaving.
    StandingChanged {
        /// The member.
        member: PeerId,
        /// Its new standing.
        standing: MemberStanding,
    },
    /// A member has left.
    MemberLeft {
        /// The former member.
        member: PeerId,
    },
    /// The members have agreed on newer rules for a later block.
    UpgradeAgreed(RulesUpgrade),
    /// The ledger follows newer rules from this block on.
    RulesChanged {
        /// Their version.
        version: u32,
    },
    /// Enough members can train a larger model. It will grow after this round.
    GrowthAgreed {
        /// The round.
        round: u64,
        /// The number of the size.
        size: u8,
    },
    /// The model has grown after this round.
    ModelGrown {
        /// The round.
        round: u64,
        /// Its new size index.
        size: u8,
    },
    /// A member backs an amendment, or withdraws its vote with the default one.
    Proposed {
        /// The member.
        member: PeerId,
        /// The amendment's ID.
        id: Hash,
    },
    /// An amendment was accepted; `Ledger::last_amendment` has it.
    Amended {
        /// Its ID.
        id: Hash,
        /// The first round whose plan follows it.
        from: u64,
    },
    /// The open round was cancelled, and the next one starts from an earlier outer state.
    RolledBack {
        /// The cancelled round.
        cancelled: u64,
        /// The round before which the federation had that state.
        to: u64,
    },
    /// A member's reward was paid to its owner.
    Paid {
        /// The member.
        member: PeerId,
        /// The owner of the member.
        owner: PeerId,
        /// The reason.
        reason: PayReason,
        /// In atoms.
        amount: u64,
        /// The part of it that went into the member's deposit.
        staked: u64,
    },
    /// Funds of a member were burnt: slashed stake, a bond, or the pay of a void span.
    Burnt {
        /// The member.
        member: PeerId,
        /// In atoms.
        amount: u64,
    },
}
