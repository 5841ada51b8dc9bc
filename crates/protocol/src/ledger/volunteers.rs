//! The rules for volunteers: who gets and loses a place, what they can state, how much their
//! updates weigh, and what their hosts earn.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;

use super::examine::{Examined, require};
use super::state::pending::PlaceChanges;
use super::{Ledger, LedgerEvent, RefusalReason};
use crate::economy::share;
use crate::{
    AcceptedUpdate, Amendment, Amount, BATCH_WEIGHT, Charter, ClosedRound, CodeKind, Grant,
    MAX_ADMISSIONS, Member, Payload, PlaceApplication, PlaceId, Seat, Seats,
};

impl Ledger {
    /// Whether its host can admit an applicant to a place in the open round, which it can do once.
    /// At the close, the applicant replaces whoever holds the place.
    pub fn may_admit(&self, place: PlaceId) -> bool {
        self.members().is_granted(place) && !self.pending.places.admitted.contains_key(&place)
    }

    /// Whether a host has admitted this key for the close of the open round.
    pub fn is_admitted(&self, key: PeerId) -> bool {
        self.pending.places.admitted.values().any(|(admitted, _)| *admitted == key)
    }

    /// Whether this is the key of a seated volunteer.
    pub(crate) fn is_volunteer(&self, key: &PeerId) -> bool {
        self.members().by_key(key).is_some_and(Member::is_volunteer)
    }

    /// In a charter with places, the oldest round in which a span can have begun that has counted
    /// at one of the last two closes. A host needs the history from there on to check its update.
    /// The actual spans do not matter, or volunteers could choose which snapshots are kept.
    pub(super) fn oldest_checkable(&self) -> Option<u64> {
        let oldest = self.open_round().saturating_sub(self.rules.span_rounds + 1);
        (self.members().total_places() > 0).then_some(oldest.max(self.charter.first_round))
    }

    /// Refuses every statement of a volunteer but its receipts, its request to leave, and that its
    /// trainer has started. Only a missed round undoes a start, so all of these are bounded per
    /// round.
    pub(super) fn examine_volunteer(&self, signer: &PeerId, payload: &Payload) -> Examined {
        let Some(volunteer) = self.members().by_key(signer).filter(|it| it.is_volunteer()) else {
            return Ok(());
        };
        let is_allowed = match payload {
            Payload::Receipt(_) => true,
            Payload::Trainer { is_running, .. } => *is_running,
            Payload::Back { amendment, is_backed, .. } => {
                *is_backed && **amendment == Amendment::removal(volunteer.seat)
            }
            other => other.is_payment(),
        };
        require(is_allowed, RefusalReason::Volunteer)
    }

    pub(super) fn examine_places(
        &self,
        host: Seat,
        round: u64,
        admit: &BTreeMap<u16, (PlaceApplication, CodeKind)>,
        dismiss: &Seats,
    ) -> Examined {
        // First, because the mempool verifies the signatures of a statement that is only early.
        let fits =
            admit.len() <= MAX_ADMISSIONS && dismiss.len() <= self.rules.max_members as usize;
        require(fits, RefusalReason::Places)?;
        self.examine_open(round)?;
        let seated = self.still_seated(dismiss);
        let is_news = !admit.is_empty() || !seated.is_subset(&self.pending.places.dismissed);
        require(is_news, RefusalReason::Repeated)?;
        let own = Seats::from_iter(self.members().hosted_by(host).map(|volunteer| volunteer.seat));
        let may_admit = admit.keys().all(|&index| self.may_admit(PlaceId { host, index }));
        require(may_admit && seated.is_subset(&own), RefusalReason::Places)
    }

    /// Those of the `dismissed` that have not left. Otherwise a volunteer could void its host's
    /// statement, with the admissions of others, by leaving just before it.
    fn still_seated(&self, dismissed: &Seats) -> Seats {
        dismissed.iter().copied().filter(|seat| self.members().get(*seat).is_some()).collect()
    }

    pub(super) fn record_places(
        &mut self,
        host: Seat,
        admit: &BTreeMap<u16, (PlaceApplication, CodeKind)>,
        dismiss: &Seats,
    ) {
        let seated = self.still_seated(dismiss);
        let changes = &mut self.pending.places;
        changes.dismissed.extend(seated);
        for (&index, (application, code)) in admit {
            changes.admitted.insert(PlaceId { host, index }, (application.applicant(), *code));
        }
    }

    /// Applies the hosts' statements after a close. So a host can change a place only once per
    /// round, and cannot discard an update that is already published.
    pub(super) fn change_places(&mut self, changes: PlaceChanges, events: &mut Vec<LedgerEvent>) {
        self.remove_volunteers(&changes.dismissed, events);
        for (place, (key, code)) in changes.admitted {
            let members = self.members();
            // A key may have applied to two hosts.
            if members.contains_key(&key) || !members.has_seat_for_volunteer() {
                continue;
            }
            let holder = members.iter().filter(|it| it.place == Some(place)).map(|it| it.seat);
            self.remove_volunteers(&holder.collect(), events);
            let Charter { members, number, .. } = &mut self.charter;
            let member = members.add(key, Grant::TRAINER, Some((place, code)), *number);
            self.follow_member(&member, None, events);
            self.pending.places.newcomers.insert(member.seat);
        }
    }

    /// Removes the volunteers that are `dismissed` or have asked to leave. The latter need no
    /// close. The end of the block deletes their records, which opens their places.
    pub(super) fn remove_volunteers(&mut self, dismissed: &Seats, events: &mut Vec<LedgerEvent>) {
        let leaves = |it: &Member| {
            dismissed.contains(&it.seat)
                || self.proposals.backed_by(it.seat).any(|own| *own == Amendment::removal(it.seat))
        };
        for Member { seat, key, .. } in self.charter.members.remove_volunteers(leaves) {
            self.pending.remove(seat);
            self.spans.end(&self.clocks, |_, span| span.seat == seat);
            events.push(LedgerEvent::MemberRemoved { member: key });
        }
    }

    /// Counts the volunteers' updates of a round that closes, and pays their hosts by the capped
    /// weights. A host could seat keys of its own, so the cap also bounds what it can take.
    pub(super) fn credit_hosts(&mut self, closed: &mut ClosedRound, events: &mut Vec<LedgerEvent>) {
        let round = closed.plan.round;
        let full_pay = if self.charter.audit_percent > 0 { self.pay_for(1, 1) } else { 0 };
        for update in &mut closed.updates {
            let Some((place, code)) = update.place.zip(update.code) else { continue };
            self.volunteer_totals.count(code);
            let Some(host) = self.members().get(place.host).map(|host| host.key) else { continue };
            let amount = self.accounts.mint(share(full_pay, update.weight, BATCH_WEIGHT));
            self.accounts.credit(host, amount, self.height);
            update.pay = Amount(amount);
            if amount > 0 {
                let volunteer = update.member;
                events.push(LedgerEvent::HostPaid { host, volunteer, round, amount });
            }
        }
    }
}

/// Scales the volunteers' updates down to at most `percent` of the shares of all `updates`.
/// Returns their total weight.
pub(super) fn cap_weights(updates: &mut [AcceptedUpdate], percent: u8) -> u64 {
    let invited = updates.iter().filter(|it| it.place.is_none()).map(|it| it.weight).sum();
    let count = updates.iter().filter(|it| it.place.is_some()).count() as u64;
    let each = share(invited, percent.into(), u64::from(100_u8.saturating_sub(percent)) * count);
    let mut total = 0;
    for update in updates.iter_mut().filter(|it| it.place.is_some()) {
        // Aggregation needs positive weights. `each` is 0 only above 333 volunteers per batch.
        update.weight = update.weight.min(each.max(1));
        total += update.weight;
    }
    total
}
