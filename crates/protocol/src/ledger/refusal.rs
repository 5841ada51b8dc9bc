//! Why a block or a transaction is rejected.

use std::cmp::Ordering;

use neuroshard_base::crypto::{Hash, PeerId};
use thiserror::Error;

use crate::{
    Amount, MAX_BLOCK_BYTES, MAX_OPEN_DRAWS, MAX_TRANSACTIONS, MoveError, RULES_VERSION,
    RulesError, Transaction,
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
    /// This program is too old for the block.
    #[error(
        "from block {block} on, the members follow version {version} of the ledger's rules, but \
         this program supports {RULES_VERSION}; upgrade it, and restart with the same directory"
    )]
    Version {
        /// The version that the program does not know.
        version: u32,
        /// The block at which it activates.
        block: u64,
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

impl Refusal {
    pub(super) fn new(transaction: &Transaction, reason: RefusalReason) -> Self {
        Self::Transaction { transaction: transaction.id(), member: transaction.member(), reason }
    }

    /// Whether a later ledger may accept the transaction, so that it can wait in the mempool.
    pub fn is_early(&self) -> bool {
        use RefusalReason::{TooEarly, UnknownReceipt};
        matches!(self, Self::Transaction { reason: TooEarly { .. } | UnknownReceipt, .. })
    }
}

impl RefusalReason {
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
    /// The signer is not a member.
    #[error("the signer is not a member")]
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
    /// The member is suspended.
    #[error("the member is suspended until round {until}")]
    Suspended {
        /// The first round in which it may take part again.
        until: u64,
    },
    /// Each new key could publish an update, which all nodes would have to fetch.
    #[error("the member has just got its key and published with it; wait for the next round")]
    NewKey,
    /// Only a replay that has diverged has no update.
    #[error("the update is empty")]
    EmptyUpdate,
    /// The arithmetic does not exist.
    #[error("there is no arithmetic with id {0}")]
    UnknownArithmetic(u8),
    /// The update is too large.
    #[error("the update has {bytes} bytes; at most {max} are allowed")]
    UpdateSize {
        bytes: u64,
        /// The largest allowed size.
        max: u64,
    },
    /// The receipt claims or asks for too many batches, or for none.
    #[error("the receipt names {batches} batches per step; 1 to {max} are allowed")]
    Batches {
        batches: u16,
        /// The largest allowed number.
        max: u16,
    },
    /// Losses, execution key and epsilon do not fit the round and its author.
    #[error(
        "a result has one loss per step and an execution key; that of a private member has at \
         most its epsilon"
    )]
    ResultForm,
    /// The receipt names another outer state than the agreed one.
    #[error("the update did not start from the agreed outer state; the trainer must reload it")]
    OuterState,
    /// Nobody could audit the update.
    #[error(
        "no other member can replay this arithmetic, and the genesis file allows no unaudited \
         members; train with the federation's numerics.profile"
    )]
    Arithmetic,
    /// The receipt continues a span that has ended.
    #[error("the member has no running span from round {start} with this arithmetic")]
    SpanStart {
        /// The start that the receipt names.
        start: u64,
    },
    /// No snapshot is due before this round, or the list of states is empty or too long.
    #[error("no snapshot with this many states is due before this round")]
    Snapshot,
    /// The receipts of a `Held` are not in ascending order.
    #[error("the list of receipts is not ascending")]
    ReceiptList,
    /// The open round has no such receipt.
    #[error("the open round has no such receipt")]
    UnknownReceipt,
    /// The claimed senders of the updates are impossible.
    #[error(
        "it names more bytes than these updates have, too many senders, one of them twice, or the \
         member itself"
    )]
    Received,
    /// The span has been paid or voided, or never existed.
    #[error("there is no such unpaid span")]
    UnknownSpan,
    /// The span is still running, or its draw window has ended.
    #[error("the span's draw window is not open")]
    DrawWindow,
    /// The auditor has too many audits to finish.
    #[error("the member has {MAX_OPEN_DRAWS} draws open already, or one on a newcomer's span")]
    OpenDraws,
    /// A tenth of the member's collateral is less than the span is worth.
    #[error("buying this draw needs collateral of ten times {} NEURO", Amount(*.least))]
    Bond {
        /// In atoms.
        least: u64,
    },
    /// The lottery did not choose the member, or it has posted no draw.
    #[error("the member has not drawn this span")]
    NotDrawn,
    /// The member may not audit this span.
    #[error(
        "the member may not audit this span: it is its own, private or unaudited, the member \
         cannot replay its arithmetic, or has too many forfeited or locked bonds"
    )]
    NotAuditor,
    /// A challenge must differ from a receipt of the span.
    #[error("the challenge differs from no receipt of the span")]
    NoDifference,
    /// A challenge needs agreed outer states.
    #[error("the outer states of the span are not agreed yet")]
    StateNotAgreed,
    /// The finding lacks proof of the computation.
    #[error("the finding is not signed with the execution key of its result")]
    ExecutionKey,
    /// The ledger has room for a fixed number of disputes.
    #[error("too many disputes are open; the draw stays open until there is room for another")]
    TooManyDisputes,
    /// An author cannot unstake during a dispute, and its challenger cannot draw it again.
    #[error("a dispute about a span of this author must end first")]
    AuthorInDispute,
    /// The dispute has ended, or never existed.
    #[error("there is no such open dispute")]
    UnknownDispute,
    /// A move or a verdict is illegal.
    #[error(transparent)]
    Move(#[from] MoveError),
    /// The member has defaulted in a dispute.
    #[error("it has defaulted in a dispute, so it is suspended until an amendment reinstates it")]
    Defaulted,
    /// The genesis file names this key.
    #[error("{0} trains on private text, or audits such a member, so its key must stay")]
    FixedKey(PeerId),
    /// The node was a member, and was convicted of fraud.
    #[error("{0} was convicted of fraud and ejected")]
    Ejected(PeerId),
    /// The rules do not allow invitations.
    #[error("the rules of this federation do not allow invitations")]
    NoInvitations,
    /// Only invitees may join.
    #[error("joining this federation requires an invitation; ask a member for one")]
    InvitationNeeded,
    /// All newcomer slots are taken.
    #[error(
        "all {places} places for newcomers are taken; try again when one of them has earned its \
         stake, or ask a member for an invitation"
    )]
    NoPlace {
        /// How many there are.
        places: usize,
    },
    /// Joins are paused, because newcomers have wasted the members' work.
    #[error(
        "a newcomer was convicted of fraud, so the next one can join from round {round} on; the \
         current round is {now}. Wait, or ask a member for an invitation"
    )]
    ClosedUntil {
        /// The round from which on newcomers may join.
        round: u64,
        /// The first open round.
        now: u64,
    },
    /// It has no stake yet.
    #[error(
        "the member is on probation; until it has earned its first stake it cannot vote or add \
         stake"
    )]
    OnProbation,
    /// The ledger follows these rules already, or newer ones.
    #[error("the ledger follows version {now} of its rules already; propose a newer one")]
    OldVersion {
        /// The current version.
        now: u32,
    },
    /// Operators would have no time to install the newer program.
    #[error(
        "an upgrade needs time to be installed everywhere; the earliest activation block is {least}"
    )]
    UpgradeTooSoon {
        /// The first possible block.
        least: u64,
    },
    /// The key is in use: by a member, as its first key, or as the author of an unpaid span.
    #[error("{0} is a member already, or was a member's key")]
    AlreadyMember(PeerId),
    /// An amendment would make the rules invalid.
    #[error("{0}")]
    Rules(RulesError),
    /// An amendment is impossible for this reason.
    #[error("{0}")]
    Amendment(&'static str),
    /// Nodes keep no such snapshot.
    #[error("there is no restore point at round {round}; `neuroshard node vote` lists them")]
    NoRestorePoint {
        /// The round before which it would have been taken.
        round: u64,
    },
    /// The member has left.
    #[error("the member has left")]
    Leaving,
    /// A transfer from an account to itself.
    #[error("sender and receiver are the same account")]
    OwnAccount,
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
    /// No such member.
    #[error("{0} is not a member, or has left")]
    UnknownMember(PeerId),
    /// Another key owns the member.
    #[error("another key owns {0}; sign with the key of its owner")]
    NotOwner(PeerId),
    /// The withdrawal exceeds the withdrawable stake.
    #[error(
        "only {} NEURO of the stake were paid or earned and are not locked, so {} cannot be \
         unstaked",
        Amount(*.free),
        Amount(*.wanted)
    )]
    StakeTooSmall {
        /// The withdrawable stake, in atoms.
        free: u64,
        /// The requested amount, in atoms.
        wanted: u64,
    },
    /// No validator would be left.
    #[error("this is the last validator's stake, so it must stay")]
    LastValidator,
    /// There is no room for another member.
    #[error("the federation has {count} members, the most that its rules allow")]
    Full {
        /// Number of members.
        count: usize,
    },
    /// With f > 0, an amendment would leave this validator with half of all stake or more.
    #[error(
        "{0} would have half of the stake or more, so the others could not outvote its updates; \
         give it less, or set federation.byzantine_fraction=0"
    )]
    DominantStake(PeerId),
}
