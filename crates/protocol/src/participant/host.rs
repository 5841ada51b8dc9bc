//! A host's local policy: which applicants it seats, and which volunteers it dismisses.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Policy;
use crate::{CodeKind, Ledger, MAX_ADMISSIONS, Member, Payload, PlaceId, Seat, Seats};

/// What a host has seen of its volunteers. A restart gives each of them a new start.
#[derive(Debug, Default)]
pub(super) struct Host {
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

impl Host {
    /// The `Host` statement for the open round, if any place should change.
    pub fn statement(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        own: &Member,
        policy: &Policy,
    ) -> Option<Payload> {
        self.observe(now, ledger, own.seat, policy);
        let mut dismiss = Seats::new();
        for (&seat, attendance) in &self.attendance {
            if attendance.misses.count_ones() >= MAX_MISSES {
                dismiss.insert(seat);
            }
        }
        let open = (0..own.grant.places)
            .filter(|&index| ledger.is_place_open(PlaceId { host: own.seat, index }));
        let applicants = policy.applicants.iter().filter(|it| {
            let key = it.applicant();
            !ledger.is_admitted(key) && !ledger.members().contains_key(&key)
        });
        let admit = BTreeMap::from_iter(
            applicants
                .take(MAX_ADMISSIONS)
                .zip(open)
                .map(|(it, index)| (index, (it.clone(), CodeKind::Public))),
        );
        let round = ledger.open_round();
        (!admit.is_empty() || !dismiss.is_empty()).then_some(Payload::Host {
            round,
            admit,
            dismiss,
        })
    }

    fn observe(&mut self, now: Duration, ledger: &Ledger, host: Seat, policy: &Policy) {
        let members = ledger.members();
        self.attendance.retain(|seat, _| members.get(*seat).is_some_and(|it| !it.is_removed()));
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
            }
        }
        for volunteer in members.hosted_by(host).filter(|it| !it.is_removed()) {
            let new = Attendance { downloading_since: Some(now), misses: 0 };
            self.attendance.entry(volunteer.seat).or_insert(new);
        }
    }
}

/// Of 16 rounds. A slow volunteer whose updates are all late misses half of them.
const MAX_MISSES: u32 = 12;
