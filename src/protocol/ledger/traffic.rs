//! Bandwidth payments between members for serving updates. L32

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};

use super::{ExchangeRecord, Ledger, MemberRecord};
use crate::crypto::{Hash, PeerId};

/// Updates that a member has fetched from others, and sent to them, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct UpdateTraffic {
    /// Fetched.
    pub received: u64,
    /// Sent, as reported by the receivers.
    pub sent: u64,
}

impl Ledger {
    /// Records that a member has these updates, and from whom.
    pub(super) fn record_held(
        &mut self,
        id: PeerId,
        seat: u32,
        exchange: u64,
        receipts: &[Hash],
        received: &[(PeerId, u64)],
    ) {
        let Some(exchange) = self.exchanges.get_mut(&exchange) else { return };
        let bytes = exchange.fetched_bytes(&id, seat, receipts);
        for receipt in receipts {
            if let Some(update) = exchange.updates.get_mut(receipt) {
                update.holders.insert(seat);
            }
        }
        // It has earned nothing yet with which it could pay.
        if self.members.get(&id).is_some_and(MemberRecord::is_newcomer) {
            return;
        }
        let traffic = exchange.traffic.entry(id).or_default();
        traffic.received = traffic.received.saturating_add(bytes);
        for (sender, bytes) in received.iter().filter(|(id, _)| self.members.contains_key(id)) {
            let traffic = exchange.traffic.entry(*sender).or_default();
            traffic.sent = traffic.sent.saturating_add(*bytes);
        }
    }
}

impl ExchangeRecord {
    /// The total size of those updates that are new to a member and not its own.
    fn fetched_bytes(&self, id: &PeerId, seat: u32, receipts: &[Hash]) -> u64 {
        let updates = receipts.iter().filter_map(|receipt| self.updates.get(receipt));
        let new = updates.filter(|u| u.member != *id && !u.holders.contains(seat));
        new.fold(0, |sum, update| sum.saturating_add(update.receipt.update.size_bytes))
    }

    /// Whether a member can have received this many bytes of these updates.
    pub(super) fn may_have_received(
        &self,
        id: &PeerId,
        seat: u32,
        receipts: &[Hash],
        received: &[(PeerId, u64)],
    ) -> bool {
        let sum = received.iter().fold(0, |sum: u64, (_, bytes)| sum.saturating_add(*bytes));
        received.is_sorted_by(|(a, _), (b, _)| a < b)
            && received.iter().all(|(sender, _)| sender != id)
            && sum <= self.fetched_bytes(id, seat, receipts)
    }
}

const BYTES_PER_GIB: u128 = 1 << 30;

/// The bandwidth payments of an exchange. They come out of its rewards, so colluding members gain
/// nothing and nobody pays without having earned.
#[derive(Debug, Default)]
pub(super) struct DataPay {
    pub costs: BTreeMap<PeerId, u64>,
    /// In total at most the costs.
    pub earnings: BTreeMap<PeerId, u64>,
}

impl DataPay {
    /// `price` is in atoms per GiB.
    pub fn new(exchange: &ExchangeRecord, price: u64) -> Self {
        let cost = |id: &PeerId, pay: u64| {
            let bytes = exchange.traffic.get(id).map_or(0, |traffic| traffic.received);
            let cost = u128::from(bytes) * u128::from(price) / BYTES_PER_GIB;
            u64::try_from(cost).unwrap_or(u64::MAX).min(pay)
        };
        let costs: BTreeMap<_, _> =
            exchange.pay.iter().map(|(id, pay)| (*id, cost(id, *pay))).collect();
        let all: u128 = costs.values().map(|cost| u128::from(*cost)).sum();
        let traffic = || exchange.traffic.values();
        let received: u128 = traffic().map(|traffic| u128::from(traffic.received)).sum();
        // Sent never exceeds received, except that a departed member removes only its own entry.
        let bytes = received.max(traffic().map(|traffic| u128::from(traffic.sent)).sum()).max(1);
        let earning = |sent: u64| u64::try_from(all * u128::from(sent) / bytes).unwrap_or(0);
        let earnings = exchange.traffic.iter().map(|(id, t)| (*id, earning(t.sent))).collect();
        Self { costs, earnings }
    }
}
