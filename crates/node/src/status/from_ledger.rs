//! The parts of a status that follow from the ledger alone.

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::participant::{Inventory, UpdateKey};
use neuroshard_protocol::{ByzantineFraction, ClosedRound, Ledger, Member, MissingPart};

use super::members::is_training;
use super::{AwaitedPart, RoundStatus, RoundWait};

impl RoundWait {
    /// What the ledger's open round waits for.
    pub(crate) fn new(ledger: &Ledger) -> Self {
        if ledger.is_finished() {
            Self::Nothing
        } else if ledger.is_history_full() {
            Self::History
        } else if ledger.pending().has_quorum(ledger.charter()) {
            Self::Stragglers
        } else {
            let members = ledger.members();
            let fraction = ledger.charter().byzantine_fraction;
            let group = ledger.pending().heaviest_group(members);
            let is_ready = |member: &Member| group.contains(&member.seat);
            let expected = members.shares_where(|it| is_training(ledger, it) || is_ready(it));
            let all = members.total_shares();
            Self::Quorum {
                ready: members.shares_where(is_ready) as f64 / all.max(1) as f64,
                needed: 2.0 * f64::from(fraction.0) / f64::from(ByzantineFraction::ONE),
                lacks_trainers: !fraction.is_quorum(expected, all),
            }
        }
    }
}

impl RoundStatus {
    /// A round that has closed at Unix time `time`, without what only this node knows.
    pub(super) fn new(ledger: &Ledger, closed: &ClosedRound, time: u64) -> Self {
        let invited = closed.updates.iter().filter(|update| update.place.is_none());
        let batches: u64 = invited.map(|update| u64::from(update.receipt.batches)).sum();
        let per_batch = closed.plan.steps.saturating_mul(ledger.rules().batch_tokens);
        let skipped = match closed.updates.is_empty() {
            true => Some("an amendment closed the round"),
            false => (!closed.has_aggregate()).then_some("too few updates to outweigh cheaters"),
        };
        Self {
            round: closed.plan.round,
            time,
            seconds: 0.0,
            is_timed: false,
            lr: 0.0,
            loss: median_loss(closed),
            tokens: batches.saturating_mul(per_batch),
            own: None,
            was_training: false,
            counted: closed.updates.iter().map(|update| update.member).collect(),
            down_weighted: Vec::new(),
            refused: Vec::new(),
            skipped: skipped.map(str::to_owned),
            outer_state: None,
            grown_to: None,
        }
    }
}

/// The weighted median of the claimed losses. One Byzantine member could set a mean to anything.
fn median_loss(closed: &ClosedRound) -> Option<f64> {
    let claims =
        closed.updates.iter().filter_map(|it| Some((it.receipt.result.mean_loss()?, it.weight)));
    // JSON has no NaN.
    let mut claims: Vec<_> = claims.filter(|(loss, _)| loss.is_finite()).collect();
    claims.sort_by(|a, b| a.0.total_cmp(&b.0));
    let all = claims.iter().map(|(_, weight)| weight).sum::<u64>();
    let mut below = 0;
    claims.into_iter().find_map(|(loss, weight)| {
        below += weight;
        (below > all / 2).then_some(loss)
    })
}

/// The members that the open round waits for, and what it lacks from each. The `inventory` is that
/// of the member `own`.
pub(super) fn missing(
    ledger: &Ledger,
    own: PeerId,
    inventory: &Inventory,
) -> Vec<(PeerId, AwaitedPart)> {
    let missing = ledger.missing().into_iter().filter(|_| !ledger.is_finished());
    let is_lost = |member: &Member| {
        let pending = ledger.pending().get(member.seat).filter(|_| member.key == own);
        pending.is_some_and(|it| !inventory.updates.contains_key(&UpdateKey::new(own, &it.receipt)))
    };
    let awaited = |member: &Member, part| match part {
        MissingPart::Receipt if !is_training(ledger, member) => AwaitedPart::Trainer,
        MissingPart::Receipt => AwaitedPart::Receipt,
        MissingPart::Bytes if is_lost(member) => AwaitedPart::LostUpdate,
        MissingPart::Bytes => AwaitedPart::Upload,
        MissingPart::OuterState => AwaitedPart::OuterState,
    };
    missing.map(|(member, part)| (member.key, awaited(member, part))).collect()
}

/// The tokens that have counted toward the schedule.
pub(super) fn counted_tokens(ledger: &Ledger) -> u64 {
    ledger.rounds().counted_batches().saturating_mul(ledger.rules().batch_tokens)
}

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::Hash;
    use neuroshard_protocol::{
        AcceptedUpdate, BlobRef, DataShare, RoundPlan, SchedulePosition, Seat, UpdateReceipt,
        WorkResult,
    };

    use super::*;

    fn update(loss: f32, weight: u64) -> AcceptedUpdate {
        let update = BlobRef { hash: Hash([0; 32]), size_bytes: 1 };
        let losses = vec![loss.to_bits()];
        let receipt = UpdateReceipt {
            round: 0,
            span_start: 0,
            outer_state: Hash([0; 32]),
            batches: 1,
            requested_batches: 1,
            largest_size: 0,
            result: WorkResult { update, losses, execution_key: None, epsilon_millionths: None },
        };
        let data = DataShare { slot: 0, batches: 1, slots: 1, first: 0 };
        AcceptedUpdate {
            place: None,
            code: None,
            pay: Default::default(),
            member: PeerId::from_index(0),
            seat: Seat(0),
            weight,
            scale: neuroshard_protocol::UpdateScale::FULL,
            data,
            receipt,
        }
    }

    #[test]
    fn a_minority_of_the_weight_cannot_set_the_displayed_loss() {
        let shown = |claims: &[(f32, u64)]| {
            let schedule = SchedulePosition {
                batches_before: 0,
                batches_per_step: 1,
                total_batches: 1,
                lr: None,
            };
            let plan = RoundPlan {
                round: 0,
                first_step: 0,
                steps: 1,
                size: 0,
                schedule,
                sources: Vec::new(),
                is_step_coded: false,
            };
            let updates = claims.iter().map(|&(loss, weight)| update(loss, weight)).collect();
            median_loss(&ClosedRound {
                plan,
                grows: false,
                byzantine_weight: 0,
                updates,
                exempts_private: false,
            })
        };
        assert_eq!(shown(&[(3.0, 1), (1e30, 1), (2.0, 1)]), Some(3.0));
        // Only weight counts, not the number of members.
        assert_eq!(shown(&[(0.0, 1), (0.0, 1), (0.0, 0), (3.0, 3)]), Some(3.0));
        assert_eq!(shown(&[(f32::NAN, 5), (2.0, 1)]), Some(2.0));
        assert_eq!(shown(&[(f32::INFINITY, 1)]), None);
    }
}
