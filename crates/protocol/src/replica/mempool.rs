//! The mempool: transactions that wait for a block.

use std::collections::{BTreeMap, HashMap};
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId};

use crate::transaction::encode;
use crate::{Ledger, MAX_BLOCK_BYTES, Member, Payload, Transaction};

/// The maximum transactions per message, and statements per [`Quota`].
pub(super) const MAX_OF_MEMBER: usize = 128;
/// The maximum transaction size, enough for a statement about the updates of all members.
const MAX_TRANSACTION_BYTES: usize = 128 << 10;

/// The maximum statements of a volunteer per [`Quota`]. An honest one has at most two receipts and
/// an announcement on their way.
const MAX_OF_VOLUNTEER: usize = 3;
/// The maximum payments per account. A block includes one of them.
const MAX_OF_ACCOUNT: usize = 4;
const MAX_PAYMENTS: usize = 1 << 13;

/// Transactions with valid signatures, by identity.
#[derive(Default)]
pub(super) struct Mempool {
    waiting: BTreeMap<Hash, Waiting>,
    /// How much of each signer's quotas is used. Never iterated, so its order has no effect.
    used: HashMap<(PeerId, Quota), usize>,
    /// All payments together.
    payment_count: usize,
}

/// A signer's transactions that compete for room. An attacker can provoke many statements from an
/// honest member, such as verdicts, and replay stale ones. So each kind has its own quota, which
/// fits one statement per dispute or per member.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Quota {
    /// Statements of one kind that the next block may have.
    Acceptable(Discriminant<Payload>),
    /// Statements that only a later block may have. A `Held` about a replaced receipt looks so too.
    Early,
    Payments,
}

impl Quota {
    fn of(transaction: &Transaction, is_early: bool) -> Self {
        match &transaction.payload {
            payload if payload.is_payment() => Self::Payments,
            _ if is_early => Self::Early,
            payload => Self::Acceptable(discriminant(payload)),
        }
    }
}

struct Waiting {
    transaction: Transaction,
    since: Duration,
    /// Whether only a later block may have it. Cached, so that scans cost nothing per byte.
    is_early: bool,
}

impl Mempool {
    pub fn contains(&self, id: &Hash) -> bool {
        self.waiting.contains_key(id)
    }

    /// Whether this transaction waits here with the same signature, which is therefore valid.
    pub fn has_verified(&self, transaction: &Transaction) -> bool {
        self.waiting.get(&transaction.id()).is_some_and(|it| it.transaction == *transaction)
    }

    /// Whether another transaction of this kind and from this signer can wait. `is_early`: only a
    /// later block may have it.
    pub fn has_room(&self, ledger: &Ledger, transaction: &Transaction, is_early: bool) -> bool {
        let quota = Quota::of(transaction, is_early);
        let signer = transaction.member();
        let used = self.used.get(&(signer, quota)).copied().unwrap_or(0);
        match quota {
            Quota::Payments => self.payment_count < MAX_PAYMENTS && used < MAX_OF_ACCOUNT,
            Quota::Acceptable(_) | Quota::Early => {
                used < MAX_OF_VOLUNTEER || (used < MAX_OF_MEMBER && !ledger.is_volunteer(&signer))
            }
        }
    }

    fn keep_if_room(&mut self, ledger: &Ledger, id: Hash, waiting: Waiting) {
        let Waiting { ref transaction, is_early, .. } = waiting;
        if !self.has_room(ledger, transaction, is_early) {
            return;
        }
        let quota = Quota::of(transaction, is_early);
        *self.used.entry((transaction.member(), quota)).or_default() += 1;
        self.payment_count += usize::from(quota == Quota::Payments);
        self.waiting.insert(id, waiting);
    }

    /// Adds a transaction, if there is room for it.
    pub fn insert(
        &mut self,
        ledger: &Ledger,
        transaction: Transaction,
        is_early: bool,
        now: Duration,
    ) {
        if encode(&transaction).len() <= MAX_TRANSACTION_BYTES {
            let id = transaction.id();
            self.keep_if_room(ledger, id, Waiting { transaction, since: now, is_early });
        }
    }

    /// All transactions, in the order of their identities.
    pub fn transactions(&self) -> impl Iterator<Item = &Transaction> {
        self.waiting.values().map(|waiting| &waiting.transaction)
    }

    /// Acceptable transactions that have waited since `time`, up to one message's worth. An
    /// attacker's statements about the far future must not displace them, nor those of volunteers
    /// an invited member's.
    pub fn waiting_since(
        &self,
        ledger: &Ledger,
        time: Duration,
        is_wanted: impl Fn(&Transaction) -> bool,
    ) -> Vec<Transaction> {
        let mut old = Vec::from_iter(self.acceptable_since(time).filter(|it| is_wanted(it)));
        old.sort_by_cached_key(|it| ledger.author(it).is_none_or(Member::is_volunteer));
        let mut room = MAX_BLOCK_BYTES;
        let fits = |transaction: &&Transaction| {
            let rest = room.checked_sub(encode(*transaction).len());
            room = rest.unwrap_or(room);
            rest.is_some()
        };
        old.into_iter().filter(fits).take(MAX_OF_MEMBER).cloned().collect()
    }

    /// Whether an invited member's statement that the next block may have has waited since `time`.
    /// No clock runs against a volunteer.
    pub fn has_statement_since(&self, time: Duration, ledger: &Ledger) -> bool {
        self.acceptable_since(time).any(|it| ledger.author(it).is_some_and(|it| !it.is_volunteer()))
    }

    /// Whether the next block may have one of them.
    pub fn has_acceptable(&self) -> bool {
        self.acceptable_since(Duration::MAX).next().is_some()
    }

    fn acceptable_since(&self, time: Duration) -> impl Iterator<Item = &Transaction> {
        let old = self.waiting.values().filter(move |it| !it.is_early && it.since <= time);
        old.map(|waiting| &waiting.transaction)
    }

    /// Removes those that neither the next block nor a later one may have. Must follow every change
    /// of the ledger.
    pub fn keep_acceptable(&mut self, ledger: &Ledger) {
        let waiting = std::mem::take(self).waiting.into_iter();
        for (id, waiting) in waiting {
            let transaction = &waiting.transaction;
            let is_early = match ledger.examine(&transaction.member(), &transaction.payload) {
                Ok(()) => false,
                Err(reason) if reason.is_early() => true,
                Err(_) => continue,
            };
            self.keep_if_room(ledger, id, Waiting { is_early, ..waiting });
        }
    }
}

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::SigningKey;

    use super::*;
    use crate::{
        Amount, ByzantineFraction, Charter, CodeKind, Economy, Grant, Members, PlaceId, Recipient,
        Rules, Seat,
    };

    fn volunteer() -> SigningKey {
        SigningKey::from_secret(&[2; 32])
    }

    /// The mempool only asks it who is a volunteer.
    fn ledger() -> Ledger {
        let mut members = Members::default();
        let place = (PlaceId { host: Seat(0), index: 0 }, CodeKind::Public);
        members.add(volunteer().public_key(), Grant::TRAINER, Some(place), 0);
        let first_charter = Charter {
            number: 0,
            first_round: 0,
            members,
            byzantine_fraction: ByzantineFraction::THIRD,
            volunteer_percent: 25,
            model_size: 0,
            lr: None,
            total_batches: 1,
            inner_steps: 1,
            audit_percent: 0,
            corpora: Default::default(),
            economy: Economy::default(),
        };
        Ledger::new(&Rules {
            federation: Hash([1; 32]),
            first_charter,
            balances: BTreeMap::new(),
            volunteer_totals: Default::default(),
            keeps_credits: false,
            outer_state: Hash([0; 32]),
            batch_tokens: 1,
            data: None,
            max_rounds: None,
            span_rounds: 1,
            snapshot_rounds: 1,
            restore_points: 0,
            flags: Default::default(),
            round_ms: 0,
            max_update_bytes: 1,
            growth: Default::default(),
            max_members: 2,
            draw_window_s: 1,
            audit_window_s: 1,
        })
    }

    #[test]
    fn a_volunteer_has_little_room_and_holds_back_no_tick() {
        let ledger = ledger();
        let mut mempool = Mempool::default();
        for sequence in 0..20 {
            let payload = Payload::Trainer { sequence, is_running: true };
            let statement = Transaction::new(&volunteer(), Hash([1; 32]), payload);
            mempool.insert(&ledger, statement, sequence >= 10, Duration::ZERO);
        }
        assert_eq!(mempool.transactions().count(), 2 * MAX_OF_VOLUNTEER);
        assert!(mempool.has_acceptable() && !mempool.has_statement_since(Duration::MAX, &ledger));
    }

    #[test]
    fn a_pending_transaction_does_not_vouch_for_another_signature() {
        let key = SigningKey::from_secret(&[1; 32]);
        let signed = Transaction::new(&key, Hash([1; 32]), Payload::Late { round: 0 });
        let mut mempool = Mempool::default();
        assert!(!mempool.has_verified(&signed));
        mempool.insert(&ledger(), signed.clone(), false, Duration::ZERO);
        let mut forged = signed.clone();
        forged.signature.signature.0[0] ^= 1;
        assert_eq!(forged.id(), signed.id());
        assert!(mempool.has_verified(&signed) && !mempool.has_verified(&forged));
    }

    #[test]
    fn statements_of_one_kind_do_not_crowd_out_another() {
        let key = SigningKey::from_secret(&[1; 32]);
        let sign = |payload| Transaction::new(&key, Hash([1; 32]), payload);
        let report = |height| {
            sign(Payload::DoubleVote { offender: PeerId([2; 32]), height, evidence: Vec::new() })
        };
        let mut mempool = Mempool::default();
        for report in (0..=MAX_OF_MEMBER as u64).map(report) {
            mempool.insert(&ledger(), report, false, Duration::ZERO);
        }
        assert_eq!(mempool.transactions().count(), MAX_OF_MEMBER);
        assert!(mempool.has_room(&ledger(), &sign(Payload::Late { round: 0 }), false));
    }

    #[test]
    fn payments_do_not_crowd_out_statements() {
        let key = SigningKey::from_secret(&[1; 32]);
        let sign = |payload| Transaction::new(&key, Hash([1; 32]), payload);
        let pay = |amount| {
            let payload = Payload::Transfer {
                to: Recipient::Account(PeerId([2; 32])),
                amount: Amount(amount),
                height: 1,
            };
            sign(payload)
        };
        let mut mempool = Mempool::default();
        for amount in 0..10 {
            let payment = pay(amount);
            assert_eq!(
                mempool.has_room(&ledger(), &payment, false),
                amount < MAX_OF_ACCOUNT as u64
            );
            mempool.insert(&ledger(), payment, false, Duration::ZERO);
        }
        assert_eq!(mempool.transactions().count(), MAX_OF_ACCOUNT);
        assert!(mempool.has_room(&ledger(), &sign(Payload::Late { round: 0 }), false));
    }
}
