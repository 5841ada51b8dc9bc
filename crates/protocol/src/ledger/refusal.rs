//! Why a block or a transaction is rejected.

use std::cmp::Ordering;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::diagnostic::Diagnose;
use thiserror::Error;

use crate::{
    Amount, MAX_BACKINGS, MAX_BLOCK_BYTES, MAX_TRANSACTIONS, MoveError, RulesError, Seat,
    Transaction,
};

/// Why a block or transaction is rejected. The ledger is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Refusal {
    /// Not the next block.
    #[error("block {height} cannot follow: the next block is {expected}")]
    Height {
        /// Height of the block.
        height: u64,
        /// Height of the next block.
        expected: u64,
    },
    /// The block follows another block.
    #[error("block {height} follows block {parent}, but the last one is {expected}")]
    Parent {
        /// Height of the block.
        height: u64,
        /// The block that it follows.
        parent: Hash,
        /// The last block.
        expected: Hash,
    },
    /// The proposer has another ledger.
    #[error("block {height} was built on ledger {root}, but this one is {expected}")]
    LedgerRoot {
        /// Height of the block.
        height: u64,
        /// Root in the block.
        root: Hash,
        /// Root of this ledger.
        expected: Hash,
    },
    /// The block is too large.
    #[error(
        "block {height} has {count} transactions and {bytes} bytes; at most {MAX_TRANSACTIONS} and \
         {MAX_BLOCK_BYTES} are allowed"
    )]
    Size {
        /// Height of the block.
        height: u64,
        /// Number of its transactions.
        count: usize,
        /// Its size in bytes.
        bytes: usize,
    },
    /// A transaction is not acceptable.
    #[error("transaction {transaction} of {member}: {reason}")]
    Transaction {
        transaction: Hash,
        /// Who signed it.
        member: PeerId,
        reason: RefusalReason,
    },
}

impl Diagnose for Refusal {}

impl Refusal {
    pub(super) fn new(transaction: &Transaction, reason: RefusalReason) -> Self {
        Self::Transaction { transaction: transaction.id(), member: transaction.member(), reason }
    }

    /// Whether a later ledger may accept the transaction, so that it can wait in the mempool.
    pub fn is_early(&self) -> bool {
        matches!(self, Self::Transaction { reason, .. } if reason.is_early())
    }
}

impl RefusalReason {
    /// See [`Refusal::is_early`].
    pub(crate) fn is_early(&self) -> bool {
        matches!(self, Self::TooEarly { .. } | Self::UnknownReceipt)
    }

    /// Checks that a statement about `what` names its current number, `now`.
    pub(super) fn unless_current(what: &'static str, number: u64, now: u64) -> Result<(), Self> {
        match number.cmp(&now) {
            Ordering::Less => Err(Self::TooLate { what, number, now }),
            Ordering::Equal => Ok(()),
            Ordering::Greater => Err(Self::TooEarly { what, number, now }),
        }
    }
}

/// What is wrong with a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RefusalReason {
    /// The signature is not valid in this federation.
    #[error("the signature is invalid, or from another federation")]
    Signature,
    /// The signer, or the validator that it accuses, is not a member.
    #[error("the key is not that of a member")]
    NotMember,
    /// It refers to the future.
    #[error("too early: it refers to {what} {number}, and the ledger is at {now}")]
    TooEarly {
        /// A round or a block.
        what: &'static str,
        number: u64,
        /// The number that would be accepted.
        now: u64,
    },
    /// It refers to something that is over.
    #[error("too late: it refers to {what} {number}, and the ledger is at {now}")]
    TooLate {
        /// A round or a block.
        what: &'static str,
        number: u64,
        /// The number that would be accepted.
        now: u64,
    },
    /// It adds nothing to the member's earlier statements.
    #[error("duplicate: the member has already stated this")]
    Repeated,
    /// The run is over.
    #[error("the run has finished")]
    Finished,
    /// Only validators make this statement.
    #[error(
        "the member has no votes; it can only train, audit, offer its own corpora and ask to leave"
    )]
    NoVotes,
    /// Only its owner can offer a corpus, or propose another name or license for it.
    #[error("only the owner of a corpus can offer it, or propose its name and license")]
    NotOffered,
    /// A volunteer has no part in this kind of statement, neither as its signer nor as the accused.
    #[error("a volunteer can only announce that it trains, publish updates and ask to leave")]
    Volunteer,
    /// The member was slashed.
    #[error("the member was slashed, and is suspended until an amendment reinstates it")]
    Suspended,
    /// An author that stalls a dispute must not keep its shares.
    #[error("the member owes a move in a dispute about its own span, so it cannot start another")]
    OwesMove,
    /// The receipt claims more batches than the grant, or none.
    #[error("{batches} batches per step are not within the member's grant of {max}")]
    Batches {
        batches: u16,
        /// The granted number.
        max: u16,
    },
    /// The update is too large, or a receipt's update is empty.
    #[error("the update has {bytes} bytes; 1 to {max} are allowed")]
    UpdateSize {
        bytes: u64,
        /// The largest allowed size.
        max: u64,
    },
    /// Losses, execution key and epsilon do not fit the round and its author.
    #[error(
        "a result has one loss per step and an execution key; that of a private member has at \
         most its epsilon"
    )]
    ResultForm,
    /// The receipt continues a span that has ended.
    #[error("the member has no running span from round {start}")]
    SpanStart {
        /// The start that the receipt names.
        start: u64,
    },
    /// The lists of a `Held` are malformed.
    #[error("receipts (at most one per member) and their scales must be ascending")]
    ReceiptList,
    /// The open round lacks a receipt, and the statement adds nothing about the others.
    #[error("the open round has no such receipt")]
    UnknownReceipt,
    /// Nodes write no snapshot before this round.
    #[error("no snapshot is due before this round")]
    NoSnapshotDue,
    /// The span has settled or was forfeited, or never existed.
    #[error("there is no such unsettled span")]
    UnknownSpan,
    /// The lottery did not choose the member, its window is not open, or it has posted no draw.
    #[error("the member has not drawn this span in its draw window")]
    NotDrawn,
    /// The auditor has too much to finish.
    #[error(
        "the member's open draws would cover more than two full spans, or it is \
         in a dispute with this author"
    )]
    NoRoomForDraw,
    /// A challenge must differ from a receipt of the span.
    #[error("the challenge differs from no receipt of the span")]
    NoDifference,
    /// The finding lacks proof of the computation.
    #[error("the finding is not signed with the execution key of its result")]
    ExecutionKey,
    /// The ledger has room for a fixed number of disputes.
    #[error("too many disputes are open; challenges wait until there is room")]
    TooManyDisputes,
    /// The dispute has ended, or never existed.
    #[error("there is no such open dispute")]
    UnknownDispute,
    /// A move or a verdict is illegal.
    #[error(transparent)]
    Move(#[from] MoveError),
    /// An amendment is invalid, or a seat has no member.
    #[error(transparent)]
    Rules(#[from] RulesError),
    /// A host can change only its own places.
    #[error(
        "a host fills up to four of its places at once, each once a round, and dismisses its own"
    )]
    Places,
    /// A validator backs a fixed number of amendments at most.
    #[error("the member backs {MAX_BACKINGS} amendments already; withdraw one of these backings")]
    TooManyBackings,
    /// The key is not a valid public key.
    #[error("{0} is not a public key, so the funds could never be spent; check the address")]
    NoKey(PeerId),
    /// The amount is too small.
    #[error("the amount is too small: at least {} NEURO", Amount(*.least))]
    TooLittle {
        /// In atoms.
        least: u64,
    },
    /// The ledger has room for a fixed number of accounts.
    #[error("the ledger has no room for another account, or for another customer of a member")]
    TooManyAccounts,
    /// The signer has too little NEURO.
    #[error("the account has {} NEURO, and this costs {}", Amount(*.balance), Amount(*.cost))]
    NotEnough {
        /// What it has, in atoms.
        balance: u64,
        /// What is needed, in atoms.
        cost: u64,
    },
    /// Another key owns the member.
    #[error("another key owns {0}; sign with the key of its owner")]
    NotOwner(Seat),
}
