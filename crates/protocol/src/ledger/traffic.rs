//! `Held` statements, and bandwidth payments between members for serving updates.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};

use super::pay::share;
use super::{Ledger, MemberRecord, PendingUpdate, RefusalReason};
use crate::crypto::{Hash, PeerId};
use crate::protocol::Economy;

/// Updates that a member has fetched from others, and sent to them, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct UpdateTraffic {
    received: u64,
    /// As reported by the receivers.
    sent: u64,
}

impl Ledger {
    pub(super) fn examine_held(
        &self,
        id: &PeerId,
        member: &MemberRecord,
        receipts: &[Hash],
        received: &[(PeerId, u64)],
    ) -> Result<(), RefusalReason> {
        if !receipts.is_sorted_by(|a, b| a < b) {
            return Err(RefusalReason::ReceiptList);
        }
        let named = || self.pending.updates.values().filter(|it| is_named(receipts, it));
        if receipts.len() > self.pending.updates.len() || named().count() < receipts.len() {
            return Err(RefusalReason::UnknownReceipt);
        }
        if named().all(|update| update.is_held_by(member)) {
            return Err(RefusalReason::Repeated);
        }
        let sum = received.iter().fold(0, |sum: u64, (_, bytes)| sum.saturating_add(*bytes));
        // Members may have replaced their keys in the meantime.
        let is_possible = received.len() <= 2 * self.rules.max_members as usize
            && received.is_sorted_by(|(a, _), (b, _)| a < b)
            && received.iter().all(|(sender, _)| sender != id)
            && sum <= self.fetched_bytes(id, member.seat, receipts);
        if is_possible { Ok(()) } else { Err(RefusalReason::Received) }
    }

    /// Records that a member has these updates, and from whom.
    pub(super) fn record_held(
        &mut self,
        id: &PeerId,
        seat: u32,
        receipts: &[Hash],
        received: &[(PeerId, u64)],
    ) {
        let bytes = self.fetched_bytes(id, seat, receipts);
        for update in self.pending.updates.values_mut().filter(|it| is_named(receipts, it)) {
            update.holders.insert(seat);
        }
        let traffic = self.pending.traffic.entry(seat).or_default();
        traffic.received = traffic.received.saturating_add(bytes);
        for (sender, bytes) in received {
            let Some(sender) = self.members.get(sender) else { continue };
            let traffic = self.pending.traffic.entry(sender.seat).or_default();
            traffic.sent = traffic.sent.saturating_add(*bytes);
        }
    }

    /// The total size of those updates that are new to a member and not its own.
    fn fetched_bytes(&self, id: &PeerId, seat: u32, receipts: &[Hash]) -> u64 {
        let new = self.pending.updates.iter().filter(|(author, update)| {
            *author != id && is_named(receipts, update) && !update.holders.contains(&seat)
        });
        new.fold(0, |sum, (_, it)| sum.saturating_add(it.receipt.result.update.size_bytes))
    }
}

/// Whether the sorted `receipts` include that of an update.
fn is_named(receipts: &[Hash], update: &PendingUpdate) -> bool {
    receipts.binary_search(&update.id).is_ok()
}

/// What a member owes for the updates that it has fetched. It comes out of the round's reward,
/// so colluding members gain nothing, and nobody pays without having earned.
pub(super) fn bandwidth_cost(traffic: &UpdateTraffic, economy: &Economy) -> u64 {
    share(economy.data_price.0, traffic.received, 1 << 30)
}

/// Divides at most `costs` among the seats that have served updates.
pub(super) fn bandwidth_shares(
    traffic: &BTreeMap<u32, UpdateTraffic>,
    costs: u64,
) -> impl Iterator<Item = (u32, u64)> {
    let sum =
        |bytes: fn(&UpdateTraffic) -> u64| traffic.values().map(bytes).fold(0, u64::saturating_add);
    // Sent never exceeds received, except that a departed member removes only its own entry.
    let all = sum(|it| it.received).max(sum(|it| it.sent));
    traffic.iter().map(move |(seat, it)| (*seat, share(costs, it.sent, all)))
}
