//! A host's local policy: which applicants it seats, and which volunteers it dismisses.
//!
//! * A waiting personal code takes a public code's place at once.
//! * While a code of the same kind waits, a place passes on after [`TURN_SPANS`] spans.
//! * While anybody waits, a place is taken from a volunteer that is offline or never delivers.
//! * A volunteer is dismissed if it misses most rounds, fails a check, or loses its code.

mod line;
mod turns;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

pub use line::{LINE_EXPIRY, Line, MAX_PUBLIC_APPLICANTS};
use neuroshard_base::crypto::PeerId;
pub use turns::{TURN_SPANS, Turns};

use super::{Inventory, Policy};
use crate::{CodeKind, Ledger, MAX_ADMISSIONS, Member, Payload, PlaceId, Seat, Seats};

/// What a host has seen of its volunteers. A restart forgives their misses.
#[derive(Debug, Default)]
pub(super) struct Host {
    pub turns: Turns,
    attendance: BTreeMap<Seat, Attendance>,
    /// The first round that `attendance` does not include.
    next_round: u64,
}

#[derive(Debug)]
struct Attendance {
    /// When the host first saw it seated, until its first update counts.
    downloading_since: Option<Duration>,
    /// One bit for each of the last 16 rounds that it has missed.
    misses: u16,
}

/// Why an applicant can have a place. It gets one with the first of these reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// The place is empty, or its holder is dismissed anyway.
    Vacant,
    /// The holder makes no use of it.
    Unused,
    /// The applicant has a personal code, and the holder a public one.
    Precedence,
    /// The holder has had its turn.
    Rotation,
}

impl Host {
    /// The `Host` statement for the open round, if any place should change.
    pub fn statement(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        own: &Member,
        inventory: &Inventory,
    ) -> Option<Payload> {
        let policy = &inventory.policy;
        self.observe(now, ledger, own.seat, policy);
        let is_barred =
            |key: &PeerId| policy.revoked.contains(key) || inventory.failed_checks.contains(key);
        let volunteers = ledger.members().hosted_by(own.seat).filter(|it| !it.is_removed());
        let dismissed =
            volunteers.filter(|it| is_barred(&it.key) || self.misses(it.seat) >= MAX_MISSES);
        let dismiss = Seats::from_iter(dismissed.map(|it| it.seat));

        let mut waiting = Vec::from_iter(policy.applicants.iter().filter(|(application, _)| {
            let key = application.applicant();
            !ledger.is_admitted(key) && !ledger.members().contains_key(&key) && !is_barred(&key)
        }));
        waiting.sort_by_key(|(_, kind)| *kind == CodeKind::Public);
        let mut admit = BTreeMap::new();
        for (application, kind) in waiting.into_iter().take(MAX_ADMISSIONS) {
            let places = holders(ledger, own)
                .filter(|(place, _)| ledger.may_admit(*place) && !admit.contains_key(&place.index));
            let claims = places.filter_map(|(place, holder)| {
                let Some(holder) = holder.filter(|it| !dismiss.contains(&it.seat)) else {
                    return Some((Claim::Vacant, Reverse(None), place.index));
                };
                let longest_turn_first = Reverse(self.turns.0.get(&holder.seat).copied());
                Some((self.claim(ledger, policy, holder, *kind)?, longest_turn_first, place.index))
            });
            // Whoever is behind this applicant has no better claim.
            let Some((.., index)) = claims.min() else { break };
            admit.insert(index, (application.clone(), *kind));
        }
        let round = ledger.open_round();
        (!admit.is_empty() || !dismiss.is_empty()).then_some(Payload::Host {
            round,
            admit,
            dismiss,
        })
    }

    /// The claim of an applicant with this `kind` of code to the place of `holder`.
    fn claim(
        &self,
        ledger: &Ledger,
        policy: &Policy,
        holder: &Member,
        kind: CodeKind,
    ) -> Option<Claim> {
        let has_started = self.turns.has_started(holder.seat);
        let is_idle = !has_started && self.misses(holder.seat) >= MAX_FIRST_MISSES;
        if is_idle || policy.offline.contains(&holder.key) {
            Some(Claim::Unused)
        } else if kind_of(holder, policy) == kind {
            (self.turns.rounds_left(ledger, holder.seat) == 0).then_some(Claim::Rotation)
        } else {
            (kind == CodeKind::Personal).then_some(Claim::Precedence)
        }
    }

    fn misses(&self, seat: Seat) -> u32 {
        self.attendance.get(&seat).map_or(0, |it| it.misses.count_ones())
    }

    fn observe(&mut self, now: Duration, ledger: &Ledger, host: Seat, policy: &Policy) {
        let members = ledger.members();
        let is_seated = |seat: &Seat| members.get(*seat).is_some_and(|it| !it.is_removed());
        self.attendance.retain(|seat, _| is_seated(seat));
        self.turns.0.retain(|seat, _| is_seated(seat));
        let first = std::mem::replace(&mut self.next_round, ledger.open_round());
        for (seat, attendance) in &mut self.attendance {
            let closed = (first..self.next_round).filter_map(|round| ledger.rounds().closed(round));
            for round in closed.filter(|round| !round.updates.is_empty()) {
                let has_counted = round.updates.iter().any(|update| update.seat == *seat);
                attendance.downloading_since.take_if(|since| {
                    has_counted || now.saturating_sub(*since) >= policy.download_time
                });
                if attendance.downloading_since.is_none() {
                    attendance.misses = attendance.misses << 1 | u16::from(!has_counted);
                }
                if has_counted || self.turns.has_started(*seat) {
                    let rounds = self.turns.0.entry(*seat).or_default();
                    *rounds = rounds.saturating_add(1);
                }
            }
        }
        for volunteer in members.hosted_by(host).filter(|it| !it.is_removed()) {
            let new = Attendance { downloading_since: Some(now), misses: 0 };
            self.attendance.entry(volunteer.seat).or_insert(new);
        }
    }
}

/// The granted places of a host, each with the volunteer that holds it.
fn holders<'a>(
    ledger: &'a Ledger,
    host: &Member,
) -> impl Iterator<Item = (PlaceId, Option<&'a Member>)> + use<'a> {
    let seated = ledger.members().hosted_by(host.seat).filter(|it| !it.is_removed());
    let seated = BTreeMap::from_iter(seated.filter_map(|it| Some((it.place?, it))));
    let seat = host.seat;
    let places = (0..host.grant.places).map(move |index| PlaceId { host: seat, index });
    places.map(move |place| (place, seated.get(&place).copied()))
}

/// A volunteer that the host has named since it was seated keeps its place like a personal code.
fn kind_of(volunteer: &Member, policy: &Policy) -> CodeKind {
    match policy.names.contains_key(&volunteer.key) {
        true => CodeKind::Personal,
        false => volunteer.code.unwrap_or(CodeKind::Public),
    }
}

/// Of 16 rounds. A slow volunteer whose updates are all late misses half of them.
const MAX_MISSES: u32 = 12;
/// The rounds after its download in which a volunteer must deliver its first update, if somebody
/// waits. It may need one to catch up, and two for a late update.
const MAX_FIRST_MISSES: u32 = 4;
