//! The holders' votes on the scale of an update, which limits its author's drift.

use super::{Ledger, MemberRecord, PendingUpdate, RefusalReason};
use crate::crypto::{Hash, PeerId};
use crate::protocol::{ByzantineFraction, UpdateScale};

/// Checks that the votes of a `Held` are ascending, and about its own `receipts`.
pub(super) fn examine_votes(
    receipts: &[Hash],
    scales: &[(Hash, UpdateScale)],
) -> Result<(), RefusalReason> {
    if !scales.is_sorted_by(|(a, _), (b, _)| a < b) {
        return Err(RefusalReason::ReceiptList);
    }
    match scales.iter().all(|(id, _)| receipts.binary_search(id).is_ok()) {
        true => Ok(()),
        false => Err(RefusalReason::UnknownReceipt),
    }
}

impl Ledger {
    /// Records a member's votes on the updates that it did not hold before.
    pub(super) fn record_votes(&mut self, seat: u32, scales: &[(Hash, UpdateScale)]) {
        for update in self.pending.updates.values_mut().filter(|it| !it.holders.contains(&seat)) {
            let vote = scales.iter().find(|(id, _)| *id == update.id);
            update.votes.extend(vote.map(|(_, scale)| (seat, *scale)));
        }
    }

    /// The scale of a ready update. Its honest holders have more than a third of the stake and the
    /// others have less, so the result lies between two honest votes.
    pub(super) fn agreed_scale(&self, author: &PeerId, update: &PendingUpdate) -> UpdateScale {
        if self.byzantine_fraction() == ByzantineFraction::ZERO {
            return UpdateScale::FULL;
        }
        // Votes name only the receipt, which another seat may have published with this key.
        if self
            .members
            .get(author)
            .is_some_and(|it| it.first_key != *author && self.has_new_key(it))
        {
            return UpdateScale(0);
        }
        let vote = |_: &PeerId, member: &MemberRecord| {
            let vote = update.votes.get(&member.seat).copied().unwrap_or(UpdateScale::FULL);
            update.is_held_by(member).then_some(vote)
        };
        self.honest_level(vote).unwrap_or(UpdateScale::FULL)
    }
}
