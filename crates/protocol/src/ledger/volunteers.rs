//! The rules for volunteers: who gets and loses a place, and how much their updates weigh.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;

use super::examine::{Examined, require};
use super::state::pending::PlaceChanges;
use super::{Ledger, LedgerEvent, RefusalReason};
use crate::economy::share;
use crate::{
    AcceptedUpdate, Amendment, Grant, MAX_ADMISSIONS, Member, PlaceApplication, PlaceId, Seat,
    Seats,
};

/// A place stays empty for this many times K rounds after a slashing.
const COOLDOWN_SPANS: u64 = 30;

impl Ledger {
    /// Whether its host can admit an applicant to a place: it is free, and has cooled down. A
    /// dispute costs an auditor about ten spans of work and the cheater nothing, so only time
    /// limits how much of that a place can cause.
    pub fn is_place_open(&self, place: PlaceId) -> bool {
        let cooldown = COOLDOWN_SPANS * self.rules.span_rounds;
        let mut slashings = self.convictions.recent().iter().filter_map(|it| it.place);
        self.members().is_free(place)
            && !self.pending.places.admitted.contains_key(&place)
            && slashings.all(|(at, round)| {
                at != place || self.open_round() >= round.saturating_add(cooldown)
            })
    }

    /// Whether a host has admitted this key for the close of the open round.
    pub fn is_admitted(&self, key: PeerId) -> bool {
        self.pending.places.admitted.values().any(|admitted| *admitted == key)
    }

    /// Whether every auditor has room to challenge a volunteer. Otherwise a few that stall their
    /// disputes with the most active auditors would let all others cheat freely.
    pub(crate) fn can_challenge_volunteers(&self) -> bool {
        let mut auditors = self.members().iter().filter(|member| member.shares() > 0);
        auditors.all(|auditor| self.spans.has_room_for_dispute(auditor.seat, true))
    }

    pub(super) fn examine_places(
        &self,
        host: Seat,
        round: u64,
        admit: &BTreeMap<u16, PlaceApplication>,
        dismiss: &Seats,
    ) -> Examined {
        // First, because the mempool verifies the signatures of a statement that is only early.
        require(admit.len() <= MAX_ADMISSIONS, RefusalReason::Places)?;
        self.examine_open(round)?;
        let is_news = !admit.is_empty() || !dismiss.is_subset(&self.pending.places.dismissed);
        require(is_news, RefusalReason::Repeated)?;
        let own = Seats::from_iter(self.members().hosted_by(host).map(|volunteer| volunteer.seat));
        let are_open = admit.keys().all(|&index| self.is_place_open(PlaceId { host, index }));
        require(are_open && dismiss.is_subset(&own), RefusalReason::Places)
    }

    pub(super) fn record_places(
        &mut self,
        host: Seat,
        admit: &BTreeMap<u16, PlaceApplication>,
        dismiss: &Seats,
    ) {
        let changes = &mut self.pending.places;
        changes.dismissed.extend(dismiss);
        for (&index, application) in admit {
            changes.admitted.insert(PlaceId { host, index }, application.applicant());
        }
    }

    /// Applies the hosts' statements after a close. So a host can change a place only once per
    /// round, and cannot discard an update that is already published.
    pub(super) fn change_places(&mut self, changes: PlaceChanges, events: &mut Vec<LedgerEvent>) {
        self.remove_volunteers(&changes.dismissed, events);
        for (place, key) in changes.admitted {
            let members = &mut self.charter.members;
            // A key may have applied to two hosts, and withdrawn places may not have settled yet.
            let has_room =
                members.len() < self.rules.max_members as usize && self.accounts.has_room_for(&key);
            let has_host = members.get(place.host).is_some();
            if has_host && has_room && !members.contains_key(&key) {
                let member = members.add(key, Grant::TRAINER, Some(place), self.charter.number);
                self.follow_member(&member, None, events);
                self.pending.places.newcomers.insert(member.seat);
            }
        }
    }

    /// Removes the volunteers that are `dismissed`, were slashed or have asked to leave. The last
    /// two need no close, so their pay settles even while rounds wait for a quorum.
    pub(super) fn remove_volunteers(&mut self, dismissed: &Seats, events: &mut Vec<LedgerEvent>) {
        let leaves = |it: &Member| {
            dismissed.contains(&it.seat)
                || self.convictions.is_suspended(it.seat)
                || self.proposals.backed_by(it.seat).any(|own| *own == Amendment::removal(it.seat))
        };
        for Member { seat, key, .. } in self.charter.members.remove_volunteers(leaves) {
            self.pending.remove(seat);
            self.spans.end(&self.clocks, |_, span| span.seat == seat);
            events.push(LedgerEvent::MemberRemoved { member: key });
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
