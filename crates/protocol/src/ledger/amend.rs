//! Amendments: whether one is valid, and what accepting it does.

use neuroshard_base::crypto::PeerId;

use super::{Ledger, LedgerEvent, RestorePoint};
use crate::{
    Amendment, ByzantineFraction, Charter, DataChange, Grant, Member, PublicCorpus, RulesError,
    Seat,
};

/// An invitation proposes f = 1/3 from this many trainers on.
const TRAINERS_FOR_A_THIRD: usize = 4;

const NO_RESTORE_POINT: RulesError =
    RulesError::Invalid("there is no such restore point; `neuroshard federation vote` lists them");

impl Ledger {
    /// The charter that would follow if `amendment` were accepted now.
    ///
    /// # Errors
    /// If the amendment is invalid, or changes nothing.
    pub fn charter_after(&self, amendment: &Amendment) -> Result<Charter, RulesError> {
        let invalid = |why| Err(RulesError::Invalid(why));
        let mut next = self.charter.amended(amendment, &self.rules)?;
        for seat in &amendment.reinstate {
            if next.members.get(*seat).is_none_or(Member::is_removed) {
                return Err(RulesError::UnknownSeat(*seat));
            }
            if !self.convictions.is_suspended(*seat) {
                return invalid("the member to reinstate is not suspended");
            }
        }
        self.check_kept_work(amendment)?;
        if let DataChange::Offer(PublicCorpus { name, .. }) | DataChange::Labels { name, .. } =
            &amendment.data
            && !name.is_ascii()
            && !self.rules.flags.keeps_model_history
        {
            return invalid("in this federation, the name of a corpus has only letters of ASCII");
        }
        let grows = next.model_size > self.charter.model_size;
        if grows && (amendment.rollback.is_some() || !self.has_work_left(&next)) {
            return invalid("the model cannot grow in a rollback, or once the run has finished");
        }
        if amendment.rollback.is_some() {
            next.model_size = self.rollback_target(amendment).ok_or(NO_RESTORE_POINT)?.size;
        }
        next.check(&self.rules)?;
        let is_same = Charter { number: self.charter.number, ..next.clone() } == self.charter;
        let ends_nothing = amendment.reinstate.is_empty() && amendment.keep.is_empty();
        if is_same && ends_nothing && amendment.rollback.is_none() {
            return invalid("the amendment changes nothing");
        }
        Ok(next)
    }

    /// The amendment that admits `key`. From the fourth trainer on it also sets f to a third,
    /// unless the founders have chosen f.
    pub fn invitation(&self, key: PeerId, grant: Grant) -> Amendment {
        let trainers = self.members().iter().filter(|member| member.shares() > 0).count();
        let raises_fraction = grant.shares > 0
            && trainers + 1 >= TRAINERS_FOR_A_THIRD
            && self.charter.byzantine_fraction == ByzantineFraction::ZERO
            && !self.rules.flags.has_explicit_fraction;
        Amendment {
            join: [(key, grant)].into(),
            byzantine_fraction: raises_fraction.then_some(ByzantineFraction::THIRD),
            ..Amendment::default()
        }
    }

    fn rollback_target(&self, amendment: &Amendment) -> Option<RestorePoint> {
        match amendment.rollback? {
            0 => Some(RestorePoint::initial(&self.rules)),
            round => self.restore_points().get(&round).copied(),
        }
    }

    /// Whether a member without votes may back `amendment`, which adds nothing to its tally: it is
    /// the member's request to leave, or concerns only one of its own corpora.
    pub(super) fn is_own_request(&self, seat: Seat, amendment: &Amendment) -> bool {
        // A corpus outlasts its owner's membership.
        let is_owner = amendment.data.owner(&self.charter.corpora) == Some(seat)
            && self.members().get(seat).is_some_and(|member| !member.is_removed());
        *amendment == Amendment::removal(seat)
            || is_owner && *amendment == Amendment::from_data(amendment.data.clone())
    }

    /// The owner of the corpus that `amendment` offers or labels, if it does not back that. Nobody
    /// can be named as the source of a text or of a license against its will.
    pub(super) fn missing_owner(&self, amendment: &Amendment) -> Option<Seat> {
        let is_statement =
            matches!(amendment.data, DataChange::Offer(_) | DataChange::Labels { .. });
        let owner = amendment.data.owner(&self.charter.corpora).filter(|_| is_statement)?;
        (!self.proposals.is_backed_by(amendment, owner)).then_some(owner)
    }

    /// Drops the proposals that can no longer take effect, and the backings of members that have
    /// lost their votes.
    pub(super) fn drop_invalid_proposals(&mut self) {
        let mut proposals = std::mem::take(&mut self.proposals);
        proposals.retain_backings(|seat, amendment| {
            self.charter.members.get(seat).is_some_and(Member::is_validator)
                || self.is_own_request(seat, amendment)
        });
        self.proposals = proposals;
        let invalid = self
            .proposals
            .iter()
            .map(|proposal| &proposal.amendment)
            .filter(|it| self.charter_after(it).is_err() || self.missing_owner(it).is_some());
        for id in invalid.map(Amendment::id).collect::<Vec<_>>() {
            self.proposals.remove(&id);
        }
    }

    /// Accepts an amendment that more than two thirds of the votes back, if there is one.
    pub(super) fn accept_amendment(&mut self, events: &mut Vec<LedgerEvent>) -> bool {
        let Some(amendment) = self.proposals.take_accepted(&self.charter.members) else {
            return false;
        };
        let Ok(next) = self.charter_after(&amendment) else { return true };
        let has_open_round =
            !self.is_finished() || self.has_work_left(&next) || amendment.rollback.is_some();
        let before = std::mem::replace(&mut self.charter, next);
        self.charter.first_round = self.open_round().saturating_add(has_open_round.into());
        events.push(LedgerEvent::Amended { id: amendment.id(), from: self.charter.first_round });
        for validator in before.members.iter().filter(|member| member.is_validator()) {
            self.proposals.void_unrecorded(validator.seat, self.height);
        }
        self.follow_members(&before, &amendment, events);
        self.end_doubts(&amendment);
        if has_open_round {
            self.end_charter(&before, &amendment, events);
        }
        self.drop_invalid_proposals();
        true
    }

    /// Updates the other parts after a change of members.
    fn follow_members(
        &mut self,
        before: &Charter,
        amendment: &Amendment,
        events: &mut Vec<LedgerEvent>,
    ) {
        if let Some(credits) = &mut self.credits {
            credits.follow(&self.charter.members);
        }
        for member in self.members().clone().iter() {
            let Member { seat, key, .. } = *member;
            let old = before.members.get(seat);
            self.follow_member(member, old.map(|old| old.key), events);
            if member.is_removed() && old.is_some_and(|old| !old.is_removed()) {
                events.push(LedgerEvent::MemberRemoved { member: key });
            }
            if amendment.reinstate.contains(&seat) {
                self.convictions.reinstate(seat);
                events.push(LedgerEvent::Reinstated { member: key });
            }
        }
    }

    /// Opens or updates the records of a member that has had `old_key`, or no seat.
    pub(super) fn follow_member(
        &mut self,
        member: &Member,
        old_key: Option<PeerId>,
        events: &mut Vec<LedgerEvent>,
    ) {
        let Member { seat, key, .. } = *member;
        self.deposits.follow(member, old_key, self.height);
        if old_key == Some(key) {
            return;
        }
        self.trainers.note_key(seat, self.height);
        self.proposals.note_key(seat, self.height);
        self.convictions.note_key(seat, self.height);
        if old_key.is_some() {
            // A thief's statements must not add up with those of later coalitions.
            self.spans.disputes_mut().for_each(|game| game.withdraw_verdict(seat));
            self.rounds.withdraw_snapshot_votes(seat);
            self.clocks.withdraw_ticks(seat);
        }
        events.push(match old_key {
            Some(old_key) => LedgerEvent::KeyReplaced { old_key, member: key },
            None => LedgerEvent::MemberJoined { seat, member: key },
        });
    }

    /// Ends the open round and all spans, so that nothing runs under two charters. An amendment
    /// cannot wait for a close: it may be what the round needs, as after a lost quorum.
    fn end_charter(
        &mut self,
        before: &Charter,
        amendment: &Amendment,
        events: &mut Vec<LedgerEvent>,
    ) {
        let round = self.open_round();
        let size = self.charter.model_size;
        self.pending = Default::default();
        self.spans.end(&self.clocks, |_, _| true);
        if size != before.model_size {
            self.trainers.forget_speeds();
        }
        if let Some((to, point)) = amendment.rollback.zip(self.rollback_target(amendment)) {
            self.rounds.roll_back(&self.rules, &self.charter, point.snapshot, point.batches);
            events.push(LedgerEvent::RolledBack { cancelled: round, to });
        } else {
            self.rounds.close_empty(&self.rules, &self.charter);
            events.push(LedgerEvent::RoundClosed { round });
            events.extend(
                (size > before.model_size).then_some(LedgerEvent::ModelGrown { round, size }),
            );
        }
        self.credit_new_charter(amendment.rollback);
        self.note_finish(events);
    }
}
