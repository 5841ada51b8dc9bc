//! **I1 for hosts.** Only its host seats a volunteer, at a close and on a place of its own. It
//! is removed only by its host, at its own request, or by an amendment.

use std::collections::{BTreeMap, BTreeSet};

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::{Amendment, Grant, Ledger, LedgerEvent, Payload, PlaceId, Seat};

use super::super::world::World;

/// What the hosts have stated in the open round.
#[derive(Default)]
pub struct Places {
    admitted: BTreeMap<PlaceId, PeerId>,
    /// Pairs of a host and a volunteer.
    dismissed: BTreeSet<(Seat, Seat)>,
}

impl Places {
    pub fn check_block(&mut self, world: &World, before: &Ledger, events: &[LedgerEvent]) {
        self.record(world, before);
        let members = world.ledger.members();
        let is_amended = world.ledger.charter().number > before.charter().number;
        let has_passed = world.ledger.open_round() > before.open_round();
        let stated = if has_passed { std::mem::take(self) } else { Self::default() };
        for old in before.members().iter().filter(|member| !member.is_removed()) {
            let Some(place) = old.place else { continue };
            let request =
                LedgerEvent::Backed { member: old.key, id: Amendment::removal(old.seat).id() };
            let successor = stated.admitted.get(&place).filter(|key| **key != old.key);
            let is_displaced = successor
                .and_then(|key| members.by_key(key))
                .is_some_and(|it| it.place == Some(place));
            let must_go = events.contains(&request)
                || is_displaced
                || !members.is_granted(place)
                || (!is_amended && stated.dismissed.contains(&(place.host, old.seat)));
            match members.get(old.seat).filter(|member| !member.is_removed()) {
                Some(new) => assert!(new == old && !must_go, "I1: {old:?} stays as {new:?}"),
                None => assert!(must_go || is_amended, "I1: {old:?} has lost its place"),
            }
        }
        let mut taken = BTreeSet::new();
        for member in members.iter() {
            let Some(place) = member.place else { continue };
            assert!(taken.insert(place), "I1: {place:?} has two volunteers");
            if before.members().get(member.seat).is_none() {
                let is_admitted = stated.admitted.get(&place) == Some(&member.key)
                    && members.is_granted(place)
                    && member.grant == Grant::TRAINER;
                assert!(is_admitted, "I1: no host has seated {member:?}");
            }
        }
    }

    fn record(&mut self, world: &World, before: &Ledger) {
        for transaction in &world.chain.last_block().transactions {
            let Payload::Host { admit, dismiss, .. } = &transaction.payload else { continue };
            let host = before.members().by_key(&transaction.member()).unwrap().seat;
            self.dismissed.extend(dismiss.iter().map(|seat| (host, *seat)));
            for (&index, (application, _)) in admit {
                self.admitted.insert(PlaceId { host, index }, application.applicant());
            }
        }
    }
}
