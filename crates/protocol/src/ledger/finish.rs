//! The end of a block, which decides everything that its transactions have made true.

use super::volunteers::cap_weights;
use super::{AuditState, Conviction, Ledger, LedgerEvent, MissingPart, SpanPhase, Window};
use crate::quorum::honest_level;
use crate::{
    AcceptedUpdate, Amount, BATCH_WEIGHT, BlobRef, ByzantineFraction, ClosedRound, DisputeId,
    DisputeRecord, Member, Members, Offence, Party, Seat, Seats, SpanId,
};

/// The reason for a slashing.
#[derive(Clone, Copy)]
struct Fault {
    seat: Seat,
    offence: Offence,
    round: u64,
    /// The dispute that it has lost, and the proof that the validators have judged.
    dispute: Option<DisputeId>,
    proof: Option<BlobRef>,
}

impl Ledger {
    pub(super) fn finish_block(&mut self, events: &mut Vec<LedgerEvent>) {
        self.height = self.next_height();
        self.last_validators = self.members().validators();
        // New grants can complete a tally, and no transaction may follow to reveal that.
        loop {
            self.apply_tallies(events);
            if !self.accept_amendment(events) {
                break;
            }
        }
        self.remove_volunteers(&Seats::new(), events);
        self.close_round(events);
        self.release_deposits(events);
        self.spans.pause_queued_moves();
        self.prune_history();
        self.drop_invalid_proposals();
        self.finish_credits();
    }

    fn apply_tallies(&mut self, events: &mut Vec<LedgerEvent>) {
        for round in self.rounds.agree_on_snapshots(&self.charter.members) {
            let Some(record) = self.rounds.get(round) else { continue };
            let votes = record.snapshot_votes.iter();
            let right = votes.filter(|(_, snapshot)| record.snapshot == Some(**snapshot));
            for seat in right.map(|(seat, _)| *seat).collect::<Vec<_>>() {
                self.pay_uptime(seat, round, events);
            }
        }
        self.clocks.advance(Window::Draw, &self.charter.members);
        if self.clocks.advance(Window::Audit, &self.charter.members) {
            self.spans.tick_disputes();
        }
        for fault in self.take_faults() {
            // An earlier slashing may have ended this dispute.
            if fault.dispute.is_none_or(|id| self.spans.dispute(&id).is_some()) {
                self.slash(fault, events);
            }
        }
        for (span, seat) in self.spans.expire_draws(&self.clocks) {
            let auditor = self.members().get(seat).map(|member| member.key);
            events.extend(auditor.map(|auditor| LedgerEvent::DrawExpired { span, auditor }));
        }
        for (id, span) in self.spans.take_settled(&self.clocks) {
            self.pay_for_settled(&id, &span, events);
        }
    }

    /// The faults that this block has established. Timeouts and concessions come last: they do not
    /// lead to a removal, so they must not preempt a verdict.
    fn take_faults(&mut self) -> Vec<Fault> {
        // The time must be whole if an amendment takes the votes that vouch for a proof.
        let vouched =
            self.spans.disputes_mut().filter(|it| is_vouched_for(it, &self.charter.members));
        vouched.for_each(DisputeRecord::restart_clock);
        let mut faults = Vec::new();
        for (_, span) in self.spans.iter() {
            for (challenger, audit) in &span.audits {
                let AuditState::Disputing { game, charge } = audit else { continue };
                let verdict = verdict(game, self.members());
                let (party, offence) = match (verdict, game.mover()) {
                    (Some(true), _) => (Party::Author, *charge),
                    (Some(false), _) => (Party::Challenger, Offence::FalseChallenge),
                    (None, Party::Author) if game.has_conceded => {
                        (Party::Author, Offence::Conceded)
                    }
                    (None, mover) if game.has_conceded => (mover, Offence::FalseChallenge),
                    (None, mover) if game.has_timed_out() => (mover, Offence::TimedOut),
                    (None, _) => continue,
                };
                let seat = span.party_seat(party, *challenger);
                let proof = verdict.and(game.proof);
                let dispute = Some(game.id);
                faults.push(Fault { seat, offence, round: game.round, dispute, proof });
            }
        }
        let round = self.open_round();
        for seat in std::mem::take(&mut self.convictions.double_votes) {
            let offence = Offence::DoubleVote;
            faults.push(Fault { seat, offence, round, dispute: None, proof: None });
        }
        faults.sort_by_key(|it| (it.offence.is_excusable(), it.offence == Offence::Conceded));
        faults
    }

    /// The one penalty: the member forfeits its deposit and its unsettled spans, loses all its
    /// disputes, and is suspended. Its grant stays.
    fn slash(&mut self, fault: Fault, events: &mut Vec<LedgerEvent>) {
        let Fault { seat, offence, round, .. } = fault;
        let Some(&Member { key: member, .. }) = self.members().get(seat) else { return };
        let is_convicting = offence != Offence::FalseChallenge;
        if let Some((dispute, proof)) = fault.dispute.zip(fault.proof) {
            events.push(match is_convicting {
                true => LedgerEvent::FraudProved { dispute, proof },
                false => LedgerEvent::ProofRejected { dispute, proof },
            });
        }
        let forfeited = self.deposits.get(seat).map_or(0, |deposit| deposit.balance);
        let proof = fault.proof.filter(|_| is_convicting);
        let conviction = Conviction { seat, member, round, offence, proof, forfeited };
        self.convictions.add(conviction, self.height);
        events.push(LedgerEvent::Convicted(conviction));
        // Its reinstatement was backed for an earlier offence.
        self.proposals.retain_backings(|_, amendment| !amendment.reinstate.contains(&seat));
        self.pending.remove(seat);
        let accused = self.spans.challenged_by(seat).map(|span| span.seat).collect();
        let spans = self.spans.forfeit(seat);
        // Whatever the offence: a cheater must not end a challenge, or erase false spans, by
        // getting itself slashed.
        if spans.iter().any(|(_, span)| span.disputes().next().is_some()) {
            self.cast_doubt(&conviction);
        }
        for (id, _) in &spans {
            self.restore_points.pin(self.rounds.snapshot_before(id.first), &self.clocks);
        }
        self.forfeit_deposit(&conviction, &spans, accused, events);
    }

    /// Closes the open round if it has a quorum and nobody is worth waiting for.
    fn close_round(&mut self, events: &mut Vec<LedgerEvent>) {
        if self.is_finished() || !self.pending.has_quorum(&self.charter) || self.is_history_full() {
            return;
        }
        let missing = Vec::from_iter(self.missing().iter().map(|(member, _)| member.seat));
        let is_late = self.members().has_two_thirds(|it| self.pending.late.contains(&it.seat));
        let Some(mut closed) = self.accept_updates().filter(|_| missing.is_empty() || is_late)
        else {
            return;
        };
        let round = closed.plan.round;
        for (seat, update) in self.pending.iter() {
            let is_outside = Some(update.receipt.outer_state) != closed.outer_state();
            if is_outside
                && self.pending.missing_part(seat, self.members()) == MissingPart::OuterState
            {
                events.push(LedgerEvent::OuterStateDiffers { round, member: update.author });
            }
        }
        events.push(LedgerEvent::RoundClosed { round });
        let places = std::mem::take(&mut self.pending).places;
        for seat in missing {
            self.trainers.note_miss(seat, round);
        }
        self.credit_hosts(&mut closed, events);
        for update in &closed.updates {
            self.extend_span(&closed.plan, update, events);
            if update.receipt.round == round {
                self.trainers.note_accepted(update.seat, &update.receipt);
            } else {
                self.spans.end(&self.clocks, |_, span| span.seat == update.seat);
            }
        }
        self.credit_round(&closed);
        self.note_updates(&closed);
        let batches_per_step = counted_batches(&closed, self.members());
        self.rounds.close(&self.rules, &self.charter, closed, batches_per_step);
        self.change_places(places, events);
        let is_finished = self.is_finished();
        let length = self.rules.span_rounds;
        self.spans.end(&self.clocks, |id: &SpanId, span| {
            is_finished || span.end <= round || span.end.saturating_sub(id.first) >= length
        });
        self.note_finish(events);
    }

    /// Asks for a snapshot of the final state, if the round that has just ended was the last.
    pub(super) fn note_finish(&mut self, events: &mut Vec<LedgerEvent>) {
        let open = self.open_round();
        let is_finished = self.is_finished();
        if let Some(record) = self.rounds.get_mut(open).filter(|_| is_finished) {
            record.is_snapshot_due = true;
            events.push(LedgerEvent::Finished);
        }
    }

    fn accept_updates(&self) -> Option<ClosedRound> {
        let open = self.open_round();
        let members = self.members();
        let fraction = self.charter.byzantine_fraction;
        let accept = |seat| {
            let member = members.get(seat)?;
            let update = self.pending.get(seat)?;
            let batches = match fraction {
                ByzantineFraction::ZERO => update.receipt.batches,
                _ => member.grant.shares,
            };
            Some(AcceptedUpdate {
                member: member.key,
                seat,
                place: member.place,
                code: member.code,
                pay: Amount(0),
                weight: u64::from(batches) * BATCH_WEIGHT,
                scale: update.agreed_scale(&self.charter),
                data: self.rounds.data_share(update.receipt.round, members, member)?,
                receipt: update.receipt.clone(),
            })
        };
        let mut group = self.pending.heaviest_group(members);
        if self.late_round().is_some() {
            let late = self.pending.iter().filter(|(_, it)| it.is_late && it.is_ready(members));
            group.extend(late.map(|(seat, _)| seat));
        }
        let mut updates: Vec<_> = group.into_iter().map(accept).collect::<Option<_>>()?;
        updates.sort_by_key(|update| update.member);
        let volunteers = cap_weights(&mut updates, self.charter.volunteer_percent);
        Some(ClosedRound {
            plan: self.rounds.get(open)?.plan.clone(),
            grows: false,
            byzantine_weight: fraction.times(members.total_shares() * BATCH_WEIGHT + volunteers),
            updates,
            exempts_private: self.rules.flags.exempts_private
                && self.charter.tolerates_private_members(),
        })
    }

    /// Forgets the rounds that are neither recent nor pinned by an audit, and old restore points.
    fn prune_history(&mut self) {
        // A vote can take days, and a cheater can withdraw its own backing.
        let mut targets = self.proposals.backed_rollbacks(self.members());
        for target in &targets {
            self.restore_points.pin(*target, &self.clocks);
        }
        let drawn = self.spans.iter().filter(|(_, span)| span.phase == SpanPhase::Drawn);
        let pinned =
            Vec::from_iter(drawn.map(|(id, it)| self.rounds.replay_range(id.first, it.end)));
        targets.extend(self.points_before_members());
        self.rounds.prune(self.history_start(), &pinned);
        self.restore_points.rotate(&self.rules, &self.rounds, &targets);
    }
}

/// Whether a dispute's proof convicts the author, once enough validators agree. One of them cannot
/// decide by itself, unless it is a quorum anyway.
fn verdict(game: &DisputeRecord, members: &Members) -> Option<bool> {
    [false, true].into_iter().find(|is_fraud| {
        let agrees =
            |it: &Member| it.is_validator() && game.verdicts.get(&it.seat) == Some(is_fraud);
        let count = members.iter().filter(|member| agrees(member)).count();
        (count > 1 && members.includes_honest(agrees)) || members.has_two_thirds(agrees)
    })
}

/// Whether an honest validator has found a proof valid, and none invalid. The challenger has then
/// done its part, and must not time out because the validators for a second verdict are offline.
fn is_vouched_for(game: &DisputeRecord, members: &Members) -> bool {
    let is_stated =
        |is_fraud| members.includes_honest(|it| game.verdicts.get(&it.seat) == Some(&is_fraud));
    is_stated(true) && !is_stated(false)
}

/// The batches per inner step by which a round advances the schedule.
///
/// A member's work counts up to twice what an honest member has trained with as much weight. More
/// would add no weight, and would let unaudited claims use up the run. With f = 0 the weights are
/// the batches, so nothing is capped. Volunteers do not count, so they cannot shorten the run.
fn counted_batches(closed: &ClosedRound, members: &Members) -> u64 {
    let rate = |update: &AcceptedUpdate| {
        (u128::from(update.receipt.batches) << 64) / u128::from(update.weight.max(1))
    };
    let invited = closed.updates.iter().filter(|update| update.place.is_none());
    let rates = invited.clone().map(|update| (rate(update), update.data.batches.into()));
    let honest = honest_level(rates, members.total_shares());
    let honest = honest.or_else(|| invited.clone().map(rate).min()).unwrap_or(0);
    let credit = |update: &AcceptedUpdate| {
        let most = (2 * honest).saturating_mul(update.weight.into()).div_ceil(1 << 64);
        u128::from(update.receipt.batches).min(most) as u64
    };
    invited.map(credit).sum()
}
