//! Events that applying a block emits.

use super::{Conviction, MemberStanding, PassReason, PayReason, RulesUpgrade};
use crate::crypto::{Hash, PeerId};
use crate::protocol::Economy;

/// An event for the node or its dashboard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LedgerEvent {
    /// A member has published an update. While the exchange is open, nodes fetch its bytes and
    /// state when they have them.
    ReceiptAdded {
        /// The exchange.
        exchange: u64,
        /// The update's author.
        member: PeerId,
        /// ID of the receipt's transaction.
        receipt: Hash,
    },
    /// Equivocation: a member has signed two conflicting statements. The first one stands.
    Contradiction {
        /// The exchange.
        exchange: u64,
        /// Who signed both.
        member: PeerId,
        /// The first statement: a transaction with a receipt, or the hash of an outer state.
        first: Hash,
        /// The second one.
        second: Hash,
    },
    /// The round timeout has a quorum. The exchange closes after the grace blocks.
    ExchangeLate {
        /// The exchange.
        exchange: u64,
    },
    /// The counted updates are fixed. Nodes compute the next outer state and state its hash.
    ExchangeClosed {
        /// The exchange.
        exchange: u64,
    },
    /// The members agree on the next outer state.
    ExchangeSettled {
        /// The exchange.
        exchange: u64,
        /// Hash of the outer state.
        outer_state: Hash,
    },
    /// The exchange ended without an outer step.
    ExchangePassed {
        /// The exchange.
        exchange: u64,
        /// The cause.
        reason: PassReason,
    },
    /// A member's outer state differs from the agreed one, which it must fetch.
    OuterStateDiffers {
        /// The exchange.
        exchange: u64,
        /// The member.
        member: PeerId,
    },
    /// A member was convicted. L22, L23
    Convicted(Conviction),
    /// A member was invited, came back or went away.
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
    /// A newcomer has lost or given up its slot. L36
    NewcomerLeft {
        /// The former newcomer.
        member: PeerId,
    },
    /// The members have agreed on newer rules for a later block. L37
    UpgradeAgreed(RulesUpgrade),
    /// The ledger follows newer rules from this block on. L37
    RulesChanged {
        /// Their version.
        version: u32,
    },
    /// Enough members can train a larger model. It will grow after this exchange. L39
    GrowthAgreed {
        /// The exchange.
        exchange: u64,
        /// The number of the size.
        size: u32,
    },
    /// The model has grown after this exchange. L39
    ModelGrown {
        /// The exchange.
        exchange: u64,
        /// Its new size index.
        size: u32,
    },
    /// Rewards and fees have changed. L30
    EconomyChanged(Economy),
    /// A member's reward was paid to its owner. L27
    Paid {
        /// The member.
        member: PeerId,
        /// The owner of the member.
        owner: PeerId,
        /// The reason.
        reason: PayReason,
        /// In atoms.
        amount: u64,
        /// The part of it that went into the stake of the member. L28
        staked: u64,
    },
    /// A member was slashed: its earnings and its stake are burnt. L29
    Burnt {
        /// The member.
        member: PeerId,
        /// In atoms.
        amount: u64,
    },
}
