//! Members with keys and a ledger, for tests.

use std::collections::BTreeMap;

use neuroshard::crypto::{Hash, PeerId, SigningKey};
use neuroshard::protocol::{
    ATOMS_PER_NEURO, Amount, AuditFinding, AuditSampler, Economy, GrowthRules, Ledger, LedgerEvent,
    Member, Payload, Quorum, Receipt, Rules, Transaction, UpdateBlob,
};

pub const GENESIS: Hash = Hash([7; 32]);

/// A federation with one ledger. Its members are numbers; the first ones are members from the
/// beginning, the others can be invited.
pub struct Federation {
    pub keys: Vec<SigningKey>,
    pub ledger: Ledger,
    /// How many batches each member asks for in its receipts.
    pub requested_batches: [u8; 12],
    /// How many batches each member reads in an inner step.
    pub batches: [u64; 12],
    /// The largest model for which each has memory.
    pub largest_size: [u8; 12],
}

/// Rules for `members` equal members.
pub fn rules(members: usize) -> Rules {
    let member = |i| Member { id: key(i).public_key(), stake: 10 };
    Rules {
        federation: GENESIS,
        members: (0..members).map(member).collect(),
        private_members: BTreeMap::new(),
        outer_state: Hash([0; 32]),
        open_exchanges: 2,
        fragments: 1,
        max_batches: 16,
        grace_blocks: 2,
        settle_blocks: 5,
        max_update_bytes: 1000,
        growth: GrowthRules::default(),
        invited_stake: Some(10),
        is_open: false,
        max_members: 8,
        kept_exchanges: 2,
        away_exchanges: 4,
        min_stake_percent: 0,
        audit_percent: 20,
        quorum: Quorum::TwoThirds,
        round_tokens: 1000,
        // So stakes stay as they are.
        economy: Economy {
            round_pay: Amount(0),
            vote_pay: Amount(0),
            data_price: Amount(0),
            transfer_fee: Amount(2),
            reward_percent: 10,
        },
    }
}

/// The same with larger stakes, where a round pays 1000 atoms, and a vote a tenth of that.
pub fn paying_rules(members: usize) -> Rules {
    let mut rules = rules(members);
    rules.members.iter_mut().for_each(|member| member.stake = 1_000_000);
    rules.invited_stake = Some(1_000_000);
    rules.economy.round_pay = Amount(1000);
    rules.economy.vote_pay = Amount(ATOMS_PER_NEURO / 10_000);
    rules
}

pub fn key(index: usize) -> SigningKey {
    SigningKey::from_secret(&[index as u8 + 1; 32])
}

/// A hash for a number, for updates and outer states.
pub fn hash(number: u64) -> Hash {
    Hash::from(PeerId::from_index(number))
}

impl Federation {
    pub fn new(rules: &Rules) -> Self {
        assert_eq!(rules.check(), Ok(()));
        Self {
            keys: (0..12).map(key).collect(),
            ledger: Ledger::new(rules),
            requested_batches: [1; 12],
            batches: [1; 12],
            largest_size: [2; 12],
        }
    }

    pub fn id(&self, member: usize) -> PeerId {
        self.keys[member].public_key()
    }

    pub fn sign(&self, member: usize, payload: Payload) -> Transaction {
        Transaction::new(&self.keys[member], GENESIS, payload)
    }

    /// A correct receipt. `variant` makes two receipts for one exchange differ.
    pub fn receipt(&self, member: usize, exchange: u64, variant: u64) -> Transaction {
        let record = self.ledger.members().get(&self.id(member));
        let update = UpdateBlob { hash: hash(variant), size_bytes: 100 };
        let previous = record.and_then(|m| m.last_receipt).map(|(_, receipt)| receipt);
        // A member that was silent for long starts fresh.
        let mut known = self.ledger.exchanges().values().flat_map(|record| record.updates.keys());
        let is_fresh = !known.any(|receipt| Some(*receipt) == previous);
        let receipt = Receipt {
            exchange,
            previous,
            update,
            steps: 10,
            tokens: 1000 * self.batches[member],
            loss_micronats: 3_000_000,
            epsilon_millionths: None,
            requested_batches: self.requested_batches[member],
            largest_size: self.largest_size[member],
            states: Vec::new(),
            state: Some(hash(variant)),
            is_fresh,
            audit_secret: AuditSampler::commitment(&self.lots(member).secret(exchange)),
        };
        self.sign(member, Payload::Receipt(receipt))
    }

    pub fn lots(&self, member: usize) -> AuditSampler {
        AuditSampler::new(&self.keys[member], GENESIS)
    }

    /// States that the member has all updates of an exchange.
    pub fn held(&self, member: usize, exchange: u64) -> Transaction {
        let known = self.ledger.exchanges().get(&exchange);
        let receipts = known.map(|e| e.updates.keys().copied().collect()).unwrap_or_default();
        self.sign(member, Payload::Held { exchange, receipts, received: vec![] })
    }

    /// States what the member has found about the update of another one.
    pub fn audited(
        &self,
        member: usize,
        exchange: u64,
        other: usize,
        finding: AuditFinding,
    ) -> Transaction {
        let record = self.ledger.exchanges().get(&exchange);
        let update = record.and_then(|record| record.update_from(&self.id(other)));
        let receipt = update.map_or(hash(1), |(receipt, _)| *receipt);
        self.sign(member, Payload::Audited { exchange, receipt, finding, secret: None })
    }

    pub fn late(&self, member: usize, exchange: u64) -> Transaction {
        self.sign(member, Payload::Late { exchange })
    }

    pub fn state(&self, member: usize, exchange: u64, state: u64) -> Transaction {
        self.sign(member, Payload::OuterState { exchange, hash: hash(state) })
    }

    /// What a member has in its own account.
    pub fn balance(&self, member: usize) -> u64 {
        self.ledger.account(&self.id(member)).map_or(0, |account| account.balance)
    }

    /// Applies a block with exactly these transactions. Returns its events, except payments.
    pub fn block(&mut self, transactions: Vec<Transaction>) -> Vec<LedgerEvent> {
        for transaction in &transactions {
            self.ledger.check(transaction).unwrap();
        }
        let block = self.ledger.next_block(&transactions);
        assert_eq!(block.transactions.len(), transactions.len());
        let (next, events) = self.ledger.apply(&block).unwrap();
        self.ledger = next;
        let is_payment = |event: &LedgerEvent| {
            matches!(event, LedgerEvent::Paid { .. } | LedgerEvent::Burnt { .. })
        };
        events.into_iter().filter(|event| !is_payment(event)).collect()
    }

    /// A whole exchange in which these members take part and agree.
    pub fn exchange(&mut self, members: &[usize]) {
        let exchange = self.ledger.first_open();
        self.block(members.iter().map(|&m| self.receipt(m, exchange, m as u64)).collect());
        self.block(members.iter().map(|&m| self.held(m, exchange)).collect());
        if self.ledger.first_open() == exchange {
            self.block(members.iter().map(|&m| self.late(m, exchange)).collect());
            while self.ledger.first_open() == exchange {
                self.block(Vec::new());
            }
        }
        self.block(members.iter().map(|&m| self.state(m, exchange, exchange + 1)).collect());
        assert_eq!(self.ledger.first_pending(), exchange + 1);
        assert_eq!(self.ledger.outer_state(), hash(exchange + 1));
    }
}
