//! Events that applying a block emits.

use super::{Conviction, MemberStanding, PassReason, PayReason, RulesUpgrade};
use crate::crypto::{Hash, PeerId};
use crate::protocol::Economy;

/// Something that a node acts on or that a page shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LedgerEvent {
    /// A member has published an update. While the exchange is open, nodes fetch its bytes and
    /// state when they have them.
    ReceiptAdded {
        /// The exchange.
        exchange: u64,
        /// Whose update.
        member: PeerId,
        /// Identity of the transaction with the receipt.
        receipt: Hash,
    },
    /// Evidence: a member has signed two different statements where only one is allowed. The first
    /// one holds.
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
    /// Enough members have waited long enough. The exchange closes after the grace blocks.
    ExchangeLate {
        /// The exchange.
        exchange: u64,
    },
    /// It is fixed which updates count. Nodes compute the next outer state and state its hash.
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
        /// Why.
        reason: PassReason,
    },
    /// A member has another outer state than the agreed one. It must fetch the right one.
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
    /// A newcomer has lost its place, or has given it back. L36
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
    /// Enough members can train a larger model. It comes with the result of this exchange. L39
    GrowthAgreed {
        /// The exchange.
        exchange: u64,
        /// The number of the size.
        size: u32,
    },
    /// The model has grown with the result of this exchange. L39
    ModelGrown {
        /// The exchange.
        exchange: u64,
        /// The number of its size from now on.
        size: u32,
    },
    /// The members pay other amounts from now on. L30
    EconomyChanged(Economy),
    /// The owner of a member has got what the member has earned. L27
    Paid {
        /// The member.
        member: PeerId,
        /// The owner of the member.
        owner: PeerId,
        /// For what.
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
