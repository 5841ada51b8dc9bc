//! Spendable funds, the totals of payments to members, and the NEURO supply.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Domain, Hash, MerkleMap, PeerId};

use crate::transaction::encode;
use crate::{MAX_SUPPLY, Seat};

/// The maximum number of accounts that transfers create, and of payment totals.
pub const MAX_ACCOUNTS: usize = 1 << 18;

/// The funds of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Account {
    /// In atoms, above zero.
    pub balance: u64,
    /// The block of its last transfer, or in which it got its first NEURO.
    pub(crate) used_height: u64,
}

/// The sum of a key's transfers to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
struct PaymentTotal {
    payer: PeerId,
    seat: Seat,
    atoms: u64,
}

/// All accounts. Amounts are in atoms.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Accounts {
    accounts: MerkleMap<Account>,
    payments: MerkleMap<PaymentTotal>,
    pub(crate) minted: u64,
    pub(crate) burnt: u64,
    /// The sum of all balances.
    pub(crate) liquid: u64,
}

impl Accounts {
    pub(crate) fn new(balances: &BTreeMap<PeerId, u64>) -> Self {
        let mut accounts = Self::default();
        for (key, balance) in balances {
            let amount = accounts.mint(*balance);
            accounts.credit(*key, amount, 0);
        }
        accounts
    }

    /// The funds of a key. Without an entry it has none.
    pub fn get(&self, key: &PeerId) -> Option<&Account> {
        self.accounts.get(&key.0)
    }

    pub fn balance(&self, key: &PeerId) -> u64 {
        self.get(key).map_or(0, |account| account.balance)
    }

    /// All accounts, in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = (PeerId, &Account)> {
        self.accounts.iter().map(|(key, account)| (PeerId(*key), account))
    }

    /// What each key has transferred to a member so far. This is part of the state, so a seller
    /// sees every payment even if its node has skipped or pruned the blocks.
    pub fn payments_to(&self, seat: Seat) -> BTreeMap<PeerId, u64> {
        let totals = self.payments.iter().filter(|(_, total)| total.seat == seat);
        totals.map(|(_, total)| (total.payer, total.atoms)).collect()
    }

    pub(crate) fn has_room_for(&self, key: &PeerId) -> bool {
        self.get(key).is_some() || self.accounts.len() < MAX_ACCOUNTS
    }

    pub(crate) fn has_room_for_payment(&self, payer: &PeerId, seat: Seat) -> bool {
        self.payments.get(&payment_key(payer, seat)).is_some() || self.payments.len() < MAX_ACCOUNTS
    }

    /// Mints NEURO, up to the maximum supply. Returns the amount, which the caller must place.
    pub(crate) fn mint(&mut self, amount: u64) -> u64 {
        let amount = amount.min(MAX_SUPPLY.saturating_sub(self.minted));
        self.minted = self.minted.saturating_add(amount);
        amount
    }

    /// Burns NEURO that was debited elsewhere.
    pub(crate) fn burn(&mut self, amount: u64) {
        self.burnt = self.burnt.saturating_add(amount);
    }

    /// Credits NEURO that was debited elsewhere, in the block at height `block`.
    pub(crate) fn credit(&mut self, key: PeerId, amount: u64, block: u64) {
        if amount == 0 {
            return;
        }
        let empty = Account { balance: 0, used_height: block };
        let account = self.get(&key).copied().unwrap_or(empty);
        let balance = account.balance.saturating_add(amount);
        self.accounts.insert(key.0, Account { balance, ..account });
        self.liquid = self.liquid.saturating_add(amount);
    }

    /// Debits an account with a sufficient balance.
    pub(crate) fn debit(&mut self, key: PeerId, amount: u64, block: u64) {
        match self.balance(&key).saturating_sub(amount) {
            // A refilled account starts at its new block, so old transfers cannot be replayed.
            0 => self.accounts.remove(&key.0),
            balance => self.accounts.insert(key.0, Account { balance, used_height: block }),
        }
        self.liquid = self.liquid.saturating_sub(amount);
    }

    pub(crate) fn add_payment(&mut self, payer: PeerId, seat: Seat, amount: u64) {
        let key = payment_key(&payer, seat);
        let before = self.payments.get(&key).map_or(0, |total| total.atoms);
        let atoms = before.saturating_add(amount);
        self.payments.insert(key, PaymentTotal { payer, seat, atoms });
    }

    /// Drops the payment totals of a member that has left.
    pub(crate) fn forget(&mut self, seat: Seat) {
        for payer in self.payments_to(seat).keys() {
            self.payments.remove(&payment_key(payer, seat));
        }
    }

    /// Without the heights that protect against replay.
    pub(crate) fn projected(&self) -> impl BorshSerialize + use<> {
        let Self { accounts, payments, minted, burnt, liquid } = self;
        let balances = Vec::from_iter(accounts.iter().map(|(key, it)| (*key, it.balance)));
        (balances, payments.root(), *minted, *burnt, *liquid)
    }

    /// What the state root covers. The two maps keep their Merkle roots up to date.
    pub(crate) fn commitment(&self) -> impl BorshSerialize + use<> {
        (self.accounts.root(), self.payments.root(), self.minted, self.burnt, self.liquid)
    }
}

fn payment_key(payer: &PeerId, seat: Seat) -> [u8; 32] {
    Hash::digest(Domain::Ledger, &encode(&(payer, seat))).0
}
