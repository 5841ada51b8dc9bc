//! The parts of a status that follow from the ledger alone.

use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::genesis::arithmetic_name;
use neuroshard_protocol::{
    Amount, ByzantineFraction, ClosedRound, Ledger, MemberRecord, MemberStanding, MissingPart,
    Receipt,
};

use super::overview::round_amount;
use super::{FundsStatus, MemberStatus, ProposalStatus, RoundStatus, RoundWait};

impl RoundWait {
    /// What the ledger's open round waits for.
    pub(crate) fn new(ledger: &Ledger) -> Self {
        if ledger.is_finished() {
            Self::Nothing
        } else if ledger.is_history_full() {
            Self::History
        } else if ledger.has_quorum() {
            Self::Stragglers
        } else {
            let ready = ledger.stake_where(|id, _| ledger.is_ready(id));
            let f = f64::from(ledger.byzantine_fraction().0) / f64::from(ByzantineFraction::ONE);
            let expected =
                ledger.stake_where(|id, it| is_training(ledger, id, it) || ledger.is_ready(id));
            let all = ledger.all_stake();
            let lacks_trainers = !ledger.byzantine_fraction().is_quorum(expected, all);
            Self::Quorum {
                ready: ready as f64 / all.max(1) as f64,
                needed: 2.0 * f,
                lacks_trainers,
            }
        }
    }
}

impl ProposalStatus {
    /// The open proposals. `name` gives the names of members.
    pub(super) fn all(ledger: &Ledger, name: &dyn Fn(&PeerId) -> String) -> Vec<Self> {
        let proposals = ledger.proposals().into_iter().map(|proposal| Self {
            id: proposal.amendment.short_id(),
            changes: proposal.amendment.describe(ledger, name).join(", "),
            stake_share: proposal.stake as f64 / ledger.all_stake().max(1) as f64,
            backers: proposal.backers,
        });
        proposals.collect()
    }
}

impl FundsStatus {
    /// The funds of a member; zero for any other key.
    #[doc(hidden)]
    pub fn new(ledger: &Ledger, id: &PeerId) -> Self {
        let funds = ledger.member_funds(id).unwrap_or_default();
        Self {
            stake: Amount(funds.stake),
            deposit: Amount(ledger.members().get(id).map_or(0, |member| member.deposit)),
            escrowed: Amount(funds.escrowed),
            balance: Amount(funds.balance),
        }
    }
}

impl RoundStatus {
    /// A round that has closed at Unix time `time`, without what only this node knows.
    pub(super) fn new(ledger: &Ledger, closed: &ClosedRound, time: u64) -> Self {
        let batches: u64 = closed.counted().map(|update| u64::from(update.receipt.batches)).sum();
        let per_batch = closed.plan.steps.saturating_mul(ledger.rules().batch_tokens);
        Self {
            round: closed.plan.round,
            time,
            seconds: 0.0,
            is_timed: false,
            lr: 0.0,
            loss: median_loss(closed),
            tokens: batches.saturating_mul(per_batch),
            own: None,
            counted: closed.counted().map(|update| update.member).collect(),
            refused: Vec::new(),
            skipped: None,
            outer_state: None,
            grown_to: None,
        }
    }
}

/// The weighted median of the claimed losses. One Byzantine member could set a mean to anything.
fn median_loss(closed: &ClosedRound) -> Option<f64> {
    let claims =
        closed.counted().filter_map(|it| Some((it.receipt.result.mean_loss()?, it.weight)));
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

impl MemberStatus {
    /// A member without its connection. `before` is its previous status, which remembers its last
    /// update for longer than the ledger does.
    pub(super) fn new(ledger: &Ledger, id: PeerId, name: String, before: Option<&Self>) -> Self {
        let member = ledger.members().get(&id);
        let receipt = last_receipt(ledger, &id);
        let epsilon = receipt.and_then(|receipt| receipt.result.epsilon_millionths);
        let mut spans = ledger.spans().iter().rev().filter(|(span, _)| span.author == id);
        let is_unaudited = spans.next().map(|(_, span)| !span.is_audited);
        let funds = ledger.member_funds(&id).unwrap_or_default();
        let stake = member.filter(|it| it.is_validator()).map_or(0, |it| it.stake);
        Self {
            id,
            name,
            standing: member.map_or_else(String::new, |member| standing(ledger, member)),
            stake_share: stake as f64 / ledger.all_stake().max(1) as f64,
            earned: Amount(funds.earned().saturating_sub(funds.escrowed)),
            escrowed: Amount(funds.escrowed),
            is_training: member.is_some_and(|member| is_training(ledger, &id, member)),
            arithmetic: receipt
                .map(|receipt| arithmetic_name(receipt.arithmetic).to_owned())
                .or_else(|| before?.arithmetic.clone()),
            is_unaudited: is_unaudited.or(before.map(|it| it.is_unaudited)).unwrap_or(false),
            last_update: receipt.map(|receipt| receipt.round).or_else(|| before?.last_update),
            epsilon: epsilon.map(|millionths| millionths as f64 / 1e6).or_else(|| before?.epsilon),
            route: None,
            round_trip: None,
            reached_us: None,
            received_bytes: 0,
            sent_bytes: 0,
            last_error: None,
        }
    }
}

/// Whether a member's trainer runs. The first round also waits for founders whose trainers have
/// never announced themselves, and may be queued for a day.
fn is_training(ledger: &Ledger, id: &PeerId, member: &MemberRecord) -> bool {
    let has_appeared = member.trainer.sequence > 0 || ledger.pending().contains_key(id);
    member.trainer.is_running && (has_appeared || ledger.open_round() > 0)
}

/// The members that the open round waits for, and what it lacks from each.
pub(super) fn missing(ledger: &Ledger) -> Vec<(PeerId, String)> {
    let missing = ledger.missing().into_iter().filter(|_| !ledger.is_finished());
    let is_absent =
        |id: &PeerId| ledger.members().get(id).is_some_and(|it| !is_training(ledger, id, it));
    let words = |id: &PeerId, part| match part {
        MissingPart::Receipt if is_absent(id) => "no trainer yet",
        MissingPart::Receipt => "computing",
        MissingPart::Bytes => "uploading",
    };
    missing.map(|(id, part)| (id, words(&id, part).to_owned())).collect()
}

/// The arithmetic of a member's newest `receipt`, if the ledger lets it begin no span in that.
pub(super) fn refused_arithmetic(ledger: &Ledger, id: PeerId, receipt: &Receipt) -> Option<String> {
    let is_refused = ledger.refuses_arithmetic(&id, receipt.arithmetic)
        && ledger.running_span(ledger.members().get(&id)?.seat).is_none()
        && !ledger.pending().contains_key(&id)
        && !ledger.is_finished();
    is_refused.then(|| arithmetic_name(receipt.arithmetic).to_owned())
}

/// A member's newest receipt that the ledger still has.
fn last_receipt<'a>(ledger: &'a Ledger, id: &PeerId) -> Option<&'a Receipt> {
    let mut closed = ledger.rounds().values().rev().filter_map(|it| it.closed.as_ref());
    let pending = ledger.pending().get(id).map(|update| &update.receipt);
    pending.or_else(|| closed.find_map(|closed| Some(&closed.update_from(id)?.receipt)))
}

fn standing(ledger: &Ledger, member: &MemberRecord) -> String {
    match member.standing {
        MemberStanding::Invited => "invited, but has not joined yet".into(),
        MemberStanding::Newcomer => {
            let [earned, stake] =
                [member.deposit, ledger.first_stake()].map(Amount).map(round_amount);
            format!("on probation, earning its first stake: {earned} of {stake} NEURO")
        }
        MemberStanding::Leaving => "has left, but its audits are open or its funds locked".into(),
        MemberStanding::Validator if member.is_suspended() => {
            "suspended until an amendment: it ran out of time in a dispute".into()
        }
        MemberStanding::Validator if member.counts_from > ledger.open_round() => {
            format!("suspended: its updates count again from round {}", member.counts_from)
        }
        MemberStanding::Validator => "votes".into(),
    }
}

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::Hash;
    use neuroshard_protocol::{
        AcceptedUpdate, ArithmeticId, BlobRef, DataShare, RoundPlan, SchedulePosition, WorkResult,
    };

    use super::*;

    fn update(loss: f32, weight: u64) -> AcceptedUpdate {
        let update = BlobRef { hash: Hash([0; 32]), size_bytes: 1 };
        let losses = vec![loss.to_bits()];
        let receipt = Receipt {
            round: 0,
            span_start: 0,
            outer_state: Hash([0; 32]),
            arithmetic: ArithmeticId(0),
            batches: 1,
            requested_batches: 1,
            largest_size: 0,
            result: WorkResult { update, losses, execution_key: None, epsilon_millionths: None },
        };
        let data = DataShare { slot: 0, batches: 1, slots: 1, first: 0 };
        AcceptedUpdate {
            member: PeerId::from_index(0),
            weight,
            scale: neuroshard_protocol::UpdateScale::FULL,
            data,
            receipt,
        }
    }

    #[test]
    fn a_minority_of_the_stake_cannot_set_the_displayed_loss() {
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
            };
            let updates = claims.iter().map(|&(loss, weight)| update(loss, weight)).collect();
            median_loss(&ClosedRound { plan, grows: false, byzantine_weight: 0, updates })
        };
        assert_eq!(shown(&[(3.0, 1), (1e30, 1), (2.0, 1)]), Some(3.0));
        // Only stake counts, not the number of identities.
        assert_eq!(shown(&[(0.0, 1), (0.0, 1), (0.0, 0), (3.0, 3)]), Some(3.0));
        assert_eq!(shown(&[(f32::NAN, 5), (2.0, 1)]), Some(2.0));
        assert_eq!(shown(&[(f32::INFINITY, 1)]), None);
    }
}
