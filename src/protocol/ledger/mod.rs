//! The replicated state machine: the members, their funds, and the outcome of every exchange.
//!
//! [`Ledger::apply`] returns the state after a block, or the reason for rejecting it. It is
//! deterministic and only tallies what members state. The rules (L1, L2, ...) are specified in
//! `docs/protocol/LEDGER.md`.
//!
//! * `statement`: transaction validation and effects. `audit`: verdicts and their consequences.
//! * `finish`: end-of-block processing of membership and exchanges.
//! * `account`: balances and supply. `payment`: transfers and stakes. `pay`: rewards and slashing.
//! * `probation`: uninvited members. `upgrade`: rules upgrades. `growth`: model growth.
//! * `traffic`: bandwidth payments. `root`: the state root and Merkle proofs.

#![forbid(unsafe_code)]
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod account;
mod audit;
mod data_division;
mod event;
mod exchange;
mod finish;
mod growth;
mod member;
mod pay;
mod payment;
mod probation;
mod refusal;
mod root;
mod snapshot;
mod statement;
mod traffic;
mod upgrade;
mod weight;

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};

pub use account::{Account, MemberFunds, Supply};
pub use audit::Conviction;
pub use data_division::DataShare;
pub use event::LedgerEvent;
pub use exchange::{CountedUpdate, ExchangePhase, ExchangeRecord, PassReason, UpdateRecord};
pub use finish::MissingPart;
pub use growth::ModelGrowths;
pub use member::{MemberRecord, MemberStanding};
pub use pay::PayReason;
pub use probation::NewcomerLimit;
pub use refusal::{Refusal, RefusalReason};
pub use root::{AccountProof, LedgerHead, LedgerProof};
pub(super) use root::{root_of_convictions, root_of_members};
pub use snapshot::{MAX_SNAPSHOT_BYTES, SnapshotError};
pub use traffic::UpdateTraffic;
pub use upgrade::{RULES_VERSION, RulesUpgrade, UPGRADE_NOTICE};
pub use weight::WEIGHT_ONE;

use super::transaction::encode;
use super::{
    Block, Economy, MAX_BLOCK_BYTES, MAX_TRANSACTIONS, Member, Payload, Rules, Transaction,
};
use data_division::DataDivision;

use crate::crypto::{Hash, MerkleMap, PeerId};

/// The state that all members share, after a block.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Ledger {
    rules: Rules,
    /// Height of the last block; 0 before the first.
    height: u64,
    last_block: Hash,
    outer_state: Hash,
    /// The first exchange that has not closed.
    first_open: u64,
    /// The first exchange that is not done, that is, neither settled nor passed.
    first_pending: u64,
    /// Height at which the exchange before `first_pending` was done.
    done_height: u64,
    members: BTreeMap<PeerId, MemberRecord>,
    /// Those that are kept, pending or open.
    exchanges: BTreeMap<u64, ExchangeRecord>,
    /// Convictions of fraud, newest last. L22, L23
    convictions: Vec<Conviction>,
    /// Current rewards and fees. L30
    economy: Economy,
    newcomer_limit: NewcomerLimit,
    /// Past and scheduled growths. L39
    growths: ModelGrowths,
    /// Version of the rules, and the next one if the members have agreed on it. L37
    version: u32,
    upgrade: Option<RulesUpgrade>,
    /// The funds of each key that has some. L25
    accounts: MerkleMap<Account>,
    /// Atoms minted, burnt and in accounts. L25
    minted: u64,
    burnt: u64,
    liquid: u64,
}

impl Ledger {
    /// The ledger before the first block. [`Rules::check`] must have accepted the rules.
    pub fn new(rules: &Rules) -> Self {
        let members = rules.members.iter().zip(0..);
        let members = members.map(|(m, seat)| (m.id, MemberRecord::first(m.id, m.stake, seat)));
        let mut ledger = Self {
            height: 0,
            last_block: rules.federation,
            outer_state: rules.outer_state,
            first_open: 0,
            first_pending: 0,
            done_height: 0,
            members: members.collect(),
            exchanges: BTreeMap::new(),
            convictions: Vec::new(),
            economy: rules.economy,
            newcomer_limit: NewcomerLimit::default(),
            growths: ModelGrowths::default(),
            version: 1,
            upgrade: None,
            accounts: MerkleMap::default(),
            minted: rules.members.iter().fold(0, |sum: u64, m| sum.saturating_add(m.stake)),
            burnt: 0,
            liquid: 0,
            rules: rules.clone(),
        };
        (0..rules.open_exchanges).for_each(|number| ledger.open_exchange(number));
        ledger
    }

    /// Adds an exchange, and fixes the data assignment if it starts a round. L20
    fn open_exchange(&mut self, number: u64) {
        let before = number.checked_sub(1).and_then(|before| self.exchanges.get(&before));
        let before = before.map(|before| &before.data);
        let data = match before {
            Some(before) if !number.is_multiple_of(self.rules.fragments) => before.clone(),
            _ => {
                let members = self.members.values().filter(|member| !member.is_leaving());
                DataDivision::new(before, members.map(|m| (m.seat, self.batches_for(m, number))))
            }
        };
        let auditors = (self.validators().len() as u64).saturating_sub(1).max(1);
        let record = ExchangeRecord { data, auditors, ..ExchangeRecord::default() };
        self.exchanges.insert(number, record);
    }

    /// A member's data in the round of a known exchange. A member that joined after the round
    /// opened shares another's. L20
    pub fn data_share(&self, exchange: u64, member: &PeerId) -> Option<DataShare> {
        let (record, member) = (self.exchanges.get(&exchange)?, self.members.get(member)?);
        Some(record.data.share(member.seat))
    }

    /// As [`Ledger::check`], for a transaction whose signature was verified before.
    pub fn check_content(&self, transaction: &Transaction) -> Result<(), Refusal> {
        self.examine(transaction).map_err(|reason| Refusal::new(transaction, reason))
    }

    /// Whether a transaction would be accepted in the next block. Includes its signature.
    pub fn check(&self, transaction: &Transaction) -> Result<(), Refusal> {
        self.check_content(transaction)?;
        match transaction.verify(self.rules.federation) {
            true => Ok(()),
            false => Err(Refusal::new(transaction, RefusalReason::Signature)),
        }
    }

    /// Applies the next block. Returns the ledger after it and what happened. L1, L2
    pub fn apply(&self, block: &Block) -> Result<(Self, Vec<LedgerEvent>), Refusal> {
        self.check_header(block)?;
        let (mut next, mut events) = (self.clone(), Vec::new());
        next.begin_version(&mut events);
        for transaction in &block.transactions {
            next.check(transaction)?;
            next.record(transaction, &mut events);
        }
        next.last_block = block.id();
        next.finish_block(&mut events);
        Ok((next, events))
    }

    /// The next block, with those of the transactions that it accepts. [`Ledger::check`] must have
    /// accepted their signatures.
    pub fn next_block<'a>(&self, mempool: impl IntoIterator<Item = &'a Transaction>) -> Block {
        let mut block = Block {
            height: self.height.saturating_add(1),
            parent: self.last_block,
            ledger: self.root(),
            transactions: Vec::new(),
        };
        let mut mempool: Vec<_> = mempool.into_iter().collect();
        mempool.sort_by_key(|transaction| order_in_block(&transaction.payload));
        let (mut next, mut bytes) = (self.clone(), encode(&block).len());
        next.begin_version(&mut Vec::new());
        for transaction in mempool {
            let size = encode(transaction).len();
            let full = block.transactions.len() == MAX_TRANSACTIONS;
            if full || bytes + size > MAX_BLOCK_BYTES || next.examine(transaction).is_err() {
                continue;
            }
            next.record(transaction, &mut Vec::new());
            bytes += size;
            block.transactions.push(transaction.clone());
        }
        block
    }

    /// Whether an exchange is waiting for blocks to pass. Members then propose blocks, even empty
    /// ones; otherwise blocks wait for transactions.
    pub fn needs_blocks(&self) -> bool {
        let phase = |number| self.exchanges.get(&number).map(|exchange| &exchange.phase);
        matches!(phase(self.first_open), Some(ExchangePhase::Late { .. }))
            || matches!(phase(self.first_pending), Some(ExchangePhase::Closed { .. }))
    }

    /// The validators of the next block with their stakes, ordered by key.
    pub fn validators(&self) -> Vec<Member> {
        let decides = |member: &MemberRecord| member.is_validator() && member.stake > 0;
        let validators = self.members.iter().filter(|(_, member)| decides(member));
        validators.map(|(&id, member)| Member { id, stake: member.stake }).collect()
    }

    /// The rules of the federation.
    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Height of the last block; 0 before the first.
    pub fn height(&self) -> u64 {
        self.height
    }

    /// Identity of the last block; hash of the genesis file before the first.
    pub fn last_block(&self) -> Hash {
        self.last_block
    }

    /// Hash of the last agreed outer state: that before exchange [`Ledger::first_pending`].
    pub fn outer_state(&self) -> Hash {
        self.outer_state
    }

    /// Hash of the outer state before an exchange. `None` if the exchange is too old, or earlier
    /// ones are pending.
    pub fn outer_state_before(&self, exchange: u64) -> Option<Hash> {
        let oldest = *self.exchanges.first_key_value()?.0;
        if !(oldest..=self.first_pending).contains(&exchange) {
            return None;
        }
        let settled = |record: &ExchangeRecord| match record.phase {
            ExchangePhase::Settled { outer_state } => Some(outer_state),
            _ => None,
        };
        // An exchange that passed has changed nothing.
        let mut earlier = self.exchanges.range(..exchange).rev();
        if let Some(hash) = earlier.find_map(|(_, record)| settled(record)) {
            return Some(hash);
        }
        let is_last = self.exchanges.range(exchange..).all(|(_, r)| settled(r).is_none());
        match oldest {
            0 => Some(self.rules.outer_state),
            _ => is_last.then_some(self.outer_state),
        }
    }

    /// The first exchange that has not closed. Members wait for its updates.
    pub fn first_open(&self) -> u64 {
        self.first_open
    }

    /// The first exchange that has neither settled nor passed.
    pub fn first_pending(&self) -> u64 {
        self.first_pending
    }

    /// All members, in the order of their keys.
    pub fn members(&self) -> &BTreeMap<PeerId, MemberRecord> {
        &self.members
    }

    /// The exchanges that the ledger knows: those that it keeps, and those in flight.
    pub fn exchanges(&self) -> &BTreeMap<u64, ExchangeRecord> {
        &self.exchanges
    }

    /// Current rewards and fees. L30
    pub fn economy(&self) -> &Economy {
        &self.economy
    }

    /// Convictions of fraud, newest last. L22, L23
    pub fn convictions(&self) -> &[Conviction] {
        &self.convictions
    }

    /// L1
    fn check_header(&self, block: &Block) -> Result<(), Refusal> {
        let height = block.height;
        let expected = self.height.saturating_add(1);
        if height != expected {
            return Err(Refusal::Height { height, expected });
        }
        if block.parent != self.last_block {
            return Err(Refusal::Parent {
                height,
                parent: block.parent,
                expected: self.last_block,
            });
        }
        self.check_version()?;
        let root = self.root();
        if block.ledger != root {
            return Err(Refusal::LedgerRoot { height, root: block.ledger, expected: root });
        }
        let (count, bytes) = (block.transactions.len(), encode(block).len());
        match count > MAX_TRANSACTIONS || bytes > MAX_BLOCK_BYTES {
            true => Err(Refusal::Size { height, count, bytes }),
            false => Ok(()),
        }
    }
}

/// Receipts come first, ordered by exchange, because others refer to them. Payments come last.
fn order_in_block(payload: &Payload) -> (u8, u64) {
    match payload {
        Payload::Receipt(receipt) => (0, receipt.exchange),
        Payload::Held { .. }
        | Payload::Late { .. }
        | Payload::OuterState { .. }
        | Payload::Audited { .. } => (1, 0),
        Payload::Invite { .. }
        | Payload::Join { .. }
        | Payload::Leave { .. }
        | Payload::Present { .. }
        | Payload::Propose { .. }
        | Payload::Upgrade { .. } => (2, 0),
        Payload::Transfer { .. }
        | Payload::Stake { .. }
        | Payload::Unstake { .. }
        | Payload::SetOwner { .. }
        | Payload::ReplaceKey { .. } => (3, 0),
    }
}
