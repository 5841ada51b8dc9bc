//! The mempool: transactions that wait for a block.

use std::collections::{BTreeMap, HashMap};
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId};

use crate::transaction::encode;
use crate::{Ledger, MAX_BLOCK_BYTES, Payload, Transaction};

/// The maximum transactions per message, and statements per [`Quota`].
pub(super) const MAX_OF_MEMBER: usize = 128;
/// The maximum transaction size, enough for a statement about the updates of all members.
const MAX_TRANSACTION_BYTES: usize = 128 << 10;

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
    pub fn has_room(&self, transaction: &Transaction, is_early: bool) -> bool {
        let quota = Quota::of(transaction, is_early);
        let used = self.used.get(&(transaction.member(), quota)).copied().unwrap_or(0);
        match quota {
            Quota::Payments => self.payment_count < MAX_PAYMENTS && used < MAX_OF_ACCOUNT,
            Quota::Acceptable(_) | Quota::Early => used < MAX_OF_MEMBER,
        }
    }

    fn keep_if_room(&mut self, id: Hash, waiting: Waiting) {
        let Waiting { ref transaction, is_early, .. } = waiting;
        if !self.has_room(transaction, is_early) {
            return;
        }
        let quota = Quota::of(transaction, is_early);
        *self.used.entry((transaction.member(), quota)).or_default() += 1;
        self.payment_count += usize::from(quota == Quota::Payments);
        self.waiting.insert(id, waiting);
    }

    /// Adds a transaction, if there is room for it.
    pub fn insert(&mut self, id: Hash, transaction: Transaction, is_early: bool, now: Duration) {
        if encode(&transaction).len() <= MAX_TRANSACTION_BYTES {
            self.keep_if_room(id, Waiting { transaction, since: now, is_early });
        }
    }

    /// All transactions, in the order of their identities.
    pub fn transactions(&self) -> impl Iterator<Item = &Transaction> {
        self.waiting.values().map(|waiting| &waiting.transaction)
    }

    /// Acceptable transactions that have waited since `time`, up to one message's worth. An
    /// attacker's statements about the far future must not displace them.
    pub fn waiting_since(
        &self,
        time: Duration,
        is_wanted: impl Fn(&Transaction) -> bool,
    ) -> Vec<Transaction> {
        let old = self.acceptable_since(time).filter(|it| is_wanted(it));
        let mut room = MAX_BLOCK_BYTES;
        let fits = |transaction: &&Transaction| {
            let rest = room.checked_sub(encode(*transaction).len());
            room = rest.unwrap_or(room);
            rest.is_some()
        };
        old.filter(fits).take(MAX_OF_MEMBER).cloned().collect()
    }

    /// Whether a member's statement that the next block may have has waited since `time`.
    pub fn has_statement_since(&self, time: Duration, ledger: &Ledger) -> bool {
        self.acceptable_since(time).any(|it| ledger.author_seat(it).is_some())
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
            self.keep_if_room(id, Waiting { is_early, ..waiting });
        }
    }
}

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::SigningKey;

    use super::*;
    use crate::{Amount, Recipient};

    #[test]
    fn a_pending_transaction_does_not_vouch_for_another_signature() {
        let key = SigningKey::from_secret(&[1; 32]);
        let signed = Transaction::new(&key, Hash([1; 32]), Payload::Late { round: 0 });
        let mut mempool = Mempool::default();
        assert!(!mempool.has_verified(&signed));
        mempool.insert(signed.id(), signed.clone(), false, Duration::ZERO);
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
            mempool.insert(report.id(), report, false, Duration::ZERO);
        }
        assert_eq!(mempool.transactions().count(), MAX_OF_MEMBER);
        assert!(mempool.has_room(&sign(Payload::Late { round: 0 }), false));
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
            assert_eq!(mempool.has_room(&payment, false), amount < MAX_OF_ACCOUNT as u64);
            mempool.insert(payment.id(), payment, false, Duration::ZERO);
        }
        assert_eq!(mempool.transactions().count(), MAX_OF_ACCOUNT);
        assert!(mempool.has_room(&sign(Payload::Late { round: 0 }), false));
    }
}
