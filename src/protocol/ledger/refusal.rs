//! Why a block or a transaction is rejected.

use thiserror::Error;

use crate::crypto::{Hash, PeerId};
use crate::protocol::{
    Amount, MAX_BLOCK_BYTES, MAX_REWARD_PERCENT, MAX_SEGMENTS, MAX_TRANSACTIONS, RULES_VERSION,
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
        /// Its size.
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
        /// Its identity.
        transaction: Hash,
        /// Who signed it.
        member: PeerId,
        /// What is wrong.
        reason: RefusalReason,
    },
}

impl Refusal {
    pub(super) fn new(transaction: &Transaction, reason: RefusalReason) -> Self {
        Self::Transaction { transaction: transaction.id(), member: transaction.member(), reason }
    }

    /// Whether a later ledger may accept the transaction, so that it can wait in the mempool.
    pub fn is_early(&self) -> bool {
        use RefusalReason::{Accusations, PreviousReceipt, TooEarly, UnknownReceipt};
        match self {
            Self::Transaction { reason, .. } => matches!(
                reason,
                TooEarly { .. } | UnknownReceipt { .. } | PreviousReceipt { .. } | Accusations
            ),
            _ => false,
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
        /// An exchange or a block.
        what: &'static str,
        /// Its number.
        number: u64,
        /// The number that would be accepted.
        now: u64,
    },
    /// It refers to something that is over.
    #[error("too late: it refers to {what} {number}, and the ledger is at {now}")]
    TooLate {
        /// An exchange or a block.
        what: &'static str,
        /// Its number.
        number: u64,
        /// The number that would be accepted.
        now: u64,
    },
    /// It adds nothing to the member's earlier statements.
    #[error("duplicate: the member has already stated this")]
    Repeated,
    /// The member has already equivocated in this exchange. One proof is enough.
    #[error("the member's equivocation in exchange {exchange} is already recorded")]
    ContradictionKnown {
        /// The exchange.
        exchange: u64,
    },
    /// The update is too large.
    #[error("the update has {bytes} bytes; at most {max} are allowed")]
    UpdateSize {
        /// Its size.
        bytes: u64,
        /// The largest allowed size.
        max: u64,
    },
    /// The receipt has too many segments.
    #[error("the receipt has {count} segments; at most {MAX_SEGMENTS} are allowed")]
    Segments {
        /// Their number.
        count: usize,
    },
    /// The member asks for too many batches, or for none.
    #[error("the receipt asks for {requested} batches per step; 1 to {max} are allowed")]
    Batches {
        /// Their number.
        requested: u8,
        /// The largest allowed number.
        max: u8,
    },
    /// The member has a receipt for a later exchange.
    #[error("the receipt is for exchange {exchange}, but the member's last one is for {last}")]
    ReceiptOrder {
        /// The exchange.
        exchange: u64,
        /// The exchange of the last receipt.
        last: u64,
    },
    /// The receipt does not continue the member's last one.
    #[error("the receipt must follow the member's last one, {expected:?}")]
    PreviousReceipt {
        /// The member's last receipt.
        expected: Option<Hash>,
    },
    /// The receipts of a `Held` are not in ascending order.
    #[error("the list of receipts is not ascending")]
    ReceiptList,
    /// No such receipt is in the ledger.
    #[error("exchange {exchange} has no receipt {receipt}")]
    UnknownReceipt {
        /// The exchange.
        exchange: u64,
        /// The receipt.
        receipt: Hash,
    },
    /// The members of this federation do not audit each other.
    #[error("the rules of this federation have no audits")]
    NoAudits,
    /// The claimed senders of the updates are impossible.
    #[error(
        "it names more bytes than these updates have, too many senders, one of them twice, or the \
         member itself"
    )]
    Received,
    /// The secret is wrong, or the member did not sample the update.
    #[error("the member did not sample this update, so this audit is not paid")]
    NotDrawn,
    /// The member's own receipt already vouches for the update.
    #[error("the member cannot audit its own update")]
    OwnUpdate,
    /// The member is private, and only its auditors have its dataset. L40
    #[error(
        "only the auditors that the genesis file names can audit {0}, because it trains on private \
         text"
    )]
    NotAuditor(PeerId),
    /// The genesis file names this key. L40
    #[error("{0} trains on private text, or audits such a member, so its key must stay")]
    FixedKey(PeerId),
    /// The member may not accuse now: every accusation forces all members to replay.
    #[error(
        "the member has accused another one, or is suspended; it cannot accuse anyone else until \
         then"
    )]
    Accusations,
    /// The update was published without the hash of its last state.
    #[error("the receipt has no hash of the member's state, which audits need")]
    NoStateHash,
    /// Nobody could audit this update.
    #[error("the steps started from a state that the ledger has pruned")]
    OldState,
    /// The node was a member, and was convicted of fraud.
    #[error("{0} was convicted of fraud and ejected")]
    Ejected(PeerId),
    /// The exchange passed without an outer step, so it has no state.
    #[error("exchange {exchange} passed without an outer step")]
    PassedExchange {
        /// The exchange.
        exchange: u64,
    },
    /// The rules do not allow invitations.
    #[error("the rules of this federation do not allow invitations")]
    NoInvitations,
    /// Only invitees may join.
    #[error("joining this federation requires an invitation; ask a member for one")]
    InvitationNeeded,
    /// All newcomer slots are taken. L34
    #[error(
        "all {places} places for newcomers are taken; try again when one of them has earned its \
         stake, or ask a member for an invitation"
    )]
    NoPlace {
        /// How many there are.
        places: usize,
    },
    /// Joins are paused, because newcomers have wasted the members' work. L36
    #[error(
        "a newcomer was convicted of fraud, so the next one can join from round {exchange} on; the \
         current round is {now}. Wait, or ask a member for an invitation"
    )]
    ClosedUntil {
        /// The exchange from which on newcomers may join.
        exchange: u64,
        /// The first open exchange.
        now: u64,
    },
    /// It has no stake yet. L34
    #[error(
        "the member is on probation; until it has earned its first stake it cannot vote or add \
         stake"
    )]
    OnProbation,
    /// The ledger follows these rules already, or newer ones. L37
    #[error("the ledger follows version {now} of its rules already; propose a newer one")]
    OldVersion {
        /// The current version.
        now: u32,
    },
    /// Operators would have no time to install the newer program. L37
    #[error(
        "an upgrade needs time to be installed everywhere; the earliest activation block is {least}"
    )]
    UpgradeTooSoon {
        /// The first possible block.
        least: u64,
    },
    /// The invited node is a member.
    #[error("{0} is a member already")]
    AlreadyMember(PeerId),
    /// An attacker and a colluding auditor would keep too much.
    #[error("reward_percent is {0}; at most {MAX_REWARD_PERCENT} are possible")]
    Percent(u8),
    /// The member has left.
    #[error("the member has left, and can only take part in audits of its last updates")]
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
    #[error("there are too many accounts for a new one; pay to an existing account")]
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
        "only {} NEURO of the stake were paid or earned, so {} cannot be unstaked",
        Amount(*.free),
        Amount(*.wanted)
    )]
    StakeTooSmall {
        /// The withdrawable stake, in atoms.
        free: u64,
        /// The requested amount, in atoms.
        wanted: u64,
    },
    /// The total stake would overflow.
    #[error("the total stake would be too large")]
    TooMuchStake,
    /// No validator would be left.
    #[error("this is the last validator's stake, so it must stay")]
    LastValidator,
    /// There is no room for another member.
    #[error("the federation has {count} members, the most that its rules allow")]
    Full {
        /// Number of members.
        count: usize,
    },
}
