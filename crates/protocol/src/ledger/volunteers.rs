//! The rules for volunteers: who gets and loses a place, and how much their updates weigh.

use std::collections::BTreeMap;

use super::state::pending::PlaceChanges;
use super::{Ledger, LedgerEvent, RefusalReason};
use crate::economy::share;
use crate::{AcceptedUpdate, Amendment, Application, Grant, Member, Place, Seat, Seats};

impl Ledger {
    pub(super) fn examine_places(
        &self,
        host: Seat,
        admit: &BTreeMap<u16, Application>,
        dismiss: &Seats,
    ) -> Result<(), RefusalReason> {
        if self.pending.places.hosts.contains(&host) || (admit.is_empty() && dismiss.is_empty()) {
            return Err(RefusalReason::Repeated);
        }
        let members = self.members();
        let own = Seats::from_iter(members.hosted_by(host).map(|volunteer| volunteer.seat));
        let are_free = admit.keys().all(|&index| members.is_free(Place { host, index }));
        if are_free && dismiss.is_subset(&own) { Ok(()) } else { Err(RefusalReason::Places) }
    }

    pub(super) fn record_places(
        &mut self,
        host: Seat,
        admit: &BTreeMap<u16, Application>,
        dismiss: &Seats,
    ) {
        let changes = &mut self.pending.places;
        changes.hosts.insert(host);
        changes.dismissed.extend(dismiss);
        for (&index, application) in admit {
            changes.admitted.insert(Place { host, index }, application.applicant());
        }
    }

    /// Applies the hosts' statements after a close. So a host can change a place only once per
    /// round, and cannot discard an update that is already published.
    pub(super) fn change_places(&mut self, changes: PlaceChanges, events: &mut Vec<LedgerEvent>) {
        self.remove_volunteers(&changes.dismissed, events);
        for (place, key) in changes.admitted {
            let members = &mut self.epoch.members;
            // A key may have applied to two hosts, and withdrawn places may not have settled yet.
            let has_room = members.len() < self.rules.max_members as usize;
            let Some(host) = members.get(place.host) else { continue };
            if has_room && !members.contains_key(&key) {
                let grant = Grant::volunteer(host.grant.arithmetic);
                let member = members.add(key, grant, Some(place), self.epoch.number);
                self.pending.newcomers.insert(member.seat);
                self.follow_member(&member, None, events);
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
        for Member { seat, key, .. } in self.epoch.members.remove_volunteers(leaves) {
            self.pending.remove(seat);
            self.spans.end(&self.clocks, |_, span| span.seat == seat);
            events.push(LedgerEvent::MemberRemoved { member: key });
        }
    }
}

/// Scales the volunteers' updates down to at most `percent` of the weight of all `updates`.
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
