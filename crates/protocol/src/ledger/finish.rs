//! End-of-block processing, and membership changes.

use std::collections::BTreeMap;

use super::pay::Winners;
use super::{Conviction, Ledger, LedgerEvent, MemberRecord, MemberStanding, Window};
use crate::crypto::PeerId;
use crate::protocol::{ByzantineFraction, Member, Offence};

impl Ledger {
    /// Ends a block: decides everything that its transactions have made true.
    pub(super) fn finish_block(&mut self, events: &mut Vec<LedgerEvent>) {
        self.height = self.height.saturating_add(1);
        // A change of stakes can complete a tally, and no transaction may follow to reveal that.
        loop {
            let validators = self.validators();
            self.apply_tallies(events);
            if self.validators() == validators {
                break;
            }
        }
        self.close_round(events);
        self.release_funds(events);
        self.pause_queued_disputes();
        self.prune_history();
        self.rotate_restore_points();
    }

    fn apply_tallies(&mut self, events: &mut Vec<LedgerEvent>) {
        self.agree_on_states(events);
        self.judge_proofs(events);
        self.judge_private_spans(events);
        for (offender, reporter) in std::mem::take(&mut self.double_votes) {
            let seats = self.members.get(&reporter).map(|member| member.seat).into_iter().collect();
            let conviction = Conviction::new(offender, self.progress.open, Offence::DoubleVote);
            self.slash(conviction, &Winners { seats, cost: 0 }, events);
        }
        self.advance_clock(Window::Draw);
        if self.advance_clock(Window::Audit) {
            self.tick_disputes(events);
            self.vest_pay();
        }
        self.settle_spans(events);
        self.begin_leaving(events);
        self.admit_invited(events);
        self.promote_newcomers(events);
        self.raise_byzantine_fraction();
        self.decide_amendments(events);
        self.agree_on_upgrade(events);
    }

    /// Unless genesis fixes f, it becomes a third with the fourth validator and never falls again.
    pub(super) fn raise_byzantine_fraction(&mut self) {
        if self.rules.byzantine_fraction.is_none() && self.validators().len() >= 4 {
            self.progress.byzantine_fraction = ByzantineFraction::THIRD;
        }
    }

    /// Takes the vote from members that want to leave, and from lapsed invitees and newcomers.
    pub(super) fn begin_leaving(&mut self, events: &mut Vec<LedgerEvent>) {
        let epoch = self.epoch(Window::Audit);
        let leaves = |member: &MemberRecord| match member.standing {
            MemberStanding::Validator => member.wants_to_leave,
            MemberStanding::Leaving => false,
            _ => member.wants_to_leave || member.lapses_at <= epoch,
        };
        let leaving = self.members.iter().filter(|(_, member)| leaves(member));
        for id in leaving.map(|(&id, _)| id).collect::<Vec<_>>() {
            let others = self.stake_where(|other, _| *other != id);
            let Some(member) = self.members.get_mut(&id).filter(|_| others > 0) else { continue };
            (member.standing, member.invites) = (MemberStanding::Leaving, None);
            member.trainer.is_running = false;
            events.push(LedgerEvent::StandingChanged { member: id, standing: member.standing });
            let seat = member.seat;
            self.pending.updates.remove(&id);
            self.end_running_span(seat);
        }
    }

    /// Removes a member with its statements and spans. Returns its record, and its funds in escrow
    /// or unbonding. Its updates in closed rounds stay.
    pub(super) fn remove_member(&mut self, id: &PeerId) -> Option<(MemberRecord, u64)> {
        let member = self.members.remove(id)?;
        let seat = member.seat;
        self.pending.updates.remove(id);
        for update in self.pending.updates.values_mut() {
            update.holders.remove(&seat);
            update.votes.remove(&seat);
        }
        self.pending.late.remove(&seat);
        self.pending.traffic.remove(&seat);
        self.rounds.values_mut().for_each(|round| round.forget(seat));
        Window::ALL.into_iter().for_each(|window| _ = self.clock_mut(window).ticked.remove(&seat));
        let unlocking = member.unlocking.map_or(0, |unlocking| unlocking.amount);
        let own = self.spans.extract_if(.., |_, span| span.seat == seat);
        let escrow = own.fold(unlocking, |sum, (_, span)| sum.saturating_add(span.pay));
        for span in self.spans.values_mut() {
            span.draws.remove(&seat);
            span.findings.remove(&seat);
            span.disputes.remove(&seat);
            span.disputes.values_mut().for_each(|dispute| _ = dispute.verdicts.remove(&seat));
            span.attested.retain(|auditor| *auditor != seat);
        }
        Some((member, escrow))
    }

    /// Adds a member from block `height` on, if a seat is free.
    pub(super) fn admit(
        &mut self,
        member: Member,
        standing: MemberStanding,
        height: u64,
        events: &mut Vec<LedgerEvent>,
    ) {
        let Some(seat) = self.free_seat() else { return };
        let record = MemberRecord::new(&self.rules, member, seat, height);
        let lapses_at = self.deadline(Window::Audit);
        self.members.insert(member.id, MemberRecord { standing, lapses_at, ..record });
        events.push(LedgerEvent::StandingChanged { member: member.id, standing });
    }

    /// Admits the nodes that more than a third of the stake have invited.
    fn admit_invited(&mut self, events: &mut Vec<LedgerEvent>) {
        let Some(stake) = self.rules.invited_stake else { return };
        let mut invited: BTreeMap<PeerId, u64> = BTreeMap::new();
        for member in self.members.values().filter(|member| member.is_validator()) {
            if let Some(id) = member.invites {
                let inviting = invited.entry(id).or_default();
                *inviting = inviting.saturating_add(member.stake);
            }
        }
        for (id, inviting) in invited {
            // An owner may have given its member this key in the meantime.
            let is_new = self.examine_newcomer(&id).is_ok();
            if !is_new || !self.includes_honest(inviting) || !self.has_room(stake) {
                continue;
            }
            for member in self.members.values_mut().filter(|m| m.invites == Some(id)) {
                member.invites = None;
            }
            let stake = self.mint(stake);
            self.admit(Member { id, stake }, MemberStanding::Invited, self.height, events);
        }
    }
}
