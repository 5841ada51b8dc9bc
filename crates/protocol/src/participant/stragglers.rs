//! How long to wait for stragglers once a round has its quorum. This affects only liveness.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::quorum::honest_level;
use crate::{Ledger, Member, Seat};

/// Measures on the local clock how long each member takes, from the moment it is awaited until
/// enough nodes hold its update: compute plus transfer, but no time in a batch queue.
#[derive(Debug, Default)]
pub struct StragglerTimer {
    round: u64,
    /// When this node first saw that round open.
    opened_at: Option<Duration>,
    /// Since when each member has been awaited in that round.
    awaited: BTreeMap<Seat, Duration>,
    quorum_at: Option<Duration>,
    /// The usual duration before the measurements of that round; zero while it is unknown.
    baseline: Duration,
    recent: BTreeMap<Seat, Measurement>,
    /// The H to which `recent` refers.
    inner_steps: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    time: Duration,
    batches: u16,
}

impl StragglerTimer {
    /// Observes the ledger. Returns when this node considers the open round late, if that has a
    /// quorum and waits for someone. It does not wait for a member whose published update
    /// `is_malformed`: no honest node will hold it.
    pub fn deadline(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        is_malformed: impl Fn(Seat) -> bool,
    ) -> Option<Duration> {
        if ledger.open_round() != self.round {
            self.finish_round(now, ledger);
        }
        let opened_at = *self.opened_at.get_or_insert(now);
        for seat in ledger.pending().heaviest_group(ledger.members()) {
            let batches = ledger.pending().get(seat).map_or(1, |update| update.receipt.batches);
            self.measure(now, seat, batches, ledger);
        }
        let missing = ledger.missing();
        self.awaited.retain(|seat, _| missing.iter().any(|(member, _)| member.seat == *seat));
        for (member, _) in missing {
            self.awaited.entry(member.seat).or_insert(now);
        }
        if !ledger.pending().has_quorum(ledger.charter()) {
            self.quorum_at = None;
            return None;
        }
        // Nobody can stretch a round beyond this, by slowing down or by announcing itself late.
        let slack = slack(ledger);
        let quorum_at = *self.quorum_at.get_or_insert(now);
        let usual = self.usual(ledger);
        let limit = quorum_at + 2 * slack + usual * MAX_DELAY;
        let deadlines = self.awaited.iter().map(|(seat, since)| {
            if is_malformed(*seat) {
                return now;
            }
            if is_volunteer(ledger, *seat) {
                // The usual round is at least the planned one, which may be far too long.
                let time = usual.min(quorum_at.saturating_sub(opened_at));
                return quorum_at + time / VOLUNTEER_DIVISOR;
            }
            let expected = self.expected(*seat, ledger);
            expected.map_or(limit, |time| (*since + time * OWN_DELAY + slack).min(limit))
        });
        deadlines.max()
    }

    fn finish_round(&mut self, now: Duration, ledger: &Ledger) {
        // A round that an amendment has ended says nothing about anybody's speed.
        let closed = ledger.rounds().closed(self.round).filter(|it| !it.updates.is_empty());
        let awaited = self.awaited.keys().copied().filter(|_| closed.is_some());
        for seat in awaited.collect::<Vec<_>>() {
            let update = closed.and_then(|closed| closed.updates.iter().find(|it| it.seat == seat));
            match update.filter(|update| update.receipt.round == self.round) {
                Some(update) => self.measure(now, seat, update.receipt.batches, ledger),
                // It may have become slower, so it gets the longest wait next time.
                None => _ = self.recent.remove(&seat),
            }
        }
        // An amendment may have changed H, and with it everybody's time.
        let steps = u32::try_from(ledger.charter().inner_steps).ok();
        if let Some((old, new)) = std::mem::replace(&mut self.inner_steps, steps).zip(steps) {
            for it in self.recent.values_mut() {
                it.time = it.time.saturating_mul(new) / old;
            }
        }
        self.recent.retain(|seat, _| ledger.members().get(*seat).is_some());
        self.round = ledger.open_round();
        self.opened_at = None;
        self.quorum_at = None;
        self.baseline = Duration::ZERO;
        self.awaited.clear();
    }

    fn measure(&mut self, now: Duration, seat: Seat, batches: u16, ledger: &Ledger) {
        let Some(since) = self.awaited.remove(&seat) else { return };
        if is_volunteer(ledger, seat) {
            return;
        }
        // One sample must not set the estimate. A node that catches up sees rounds in quick
        // succession, and a network outage would be waited for again several times over.
        let before = self.recent.get(&seat).map_or(Duration::ZERO, |before| before.time);
        // Nor may one member's first sample raise the cap on the next member's, which compounds.
        if self.baseline.is_zero() {
            self.baseline = self.usual(ledger);
        }
        let known = if before.is_zero() { self.baseline } else { before };
        let most = if known.is_zero() { Duration::MAX } else { known * MAX_DELAY + slack(ledger) };
        let time = now.saturating_sub(since).clamp(before * 3 / 4, most);
        self.recent.insert(seat, Measurement { time, batches });
    }

    /// A member's recent time, scaled up if it now has more batches.
    fn expected(&self, seat: Seat, ledger: &Ledger) -> Option<Duration> {
        let Measurement { time, batches } = *self.recent.get(&seat)?;
        let assigned = ledger.members().get(seat)?.grant.shares;
        Some(time * u32::from(assigned.max(batches)) / u32::from(batches.max(1)))
    }

    /// The duration of a round, which a coalition cannot inflate.
    fn usual(&self, ledger: &Ledger) -> Duration {
        let members = ledger.members();
        let time = |it: &Member| Some((self.recent.get(&it.seat)?.time, it.grant.shares.into()));
        let honest = honest_level(members.iter().filter_map(time), members.total_shares());
        let fastest = || self.recent.values().map(|recent| recent.time).min();
        let planned = Duration::from_millis(ledger.rules().planned_round_ms(ledger.charter()));
        honest.or_else(fastest).unwrap_or_default().max(planned)
    }
}

fn is_volunteer(ledger: &Ledger, seat: Seat) -> bool {
    ledger.members().get(seat).is_some_and(Member::is_volunteer)
}

/// Covers blocks, polling and scheduling noise, which dominate very short rounds.
fn slack(ledger: &Ledger) -> Duration {
    Duration::from_secs(3) + Duration::from_secs(2) * ledger.pace_factor()
}

/// A round with a quorum waits for volunteers for this fraction of its own time, or of a usual
/// round if that is less.
const VOLUNTEER_DIVISOR: u32 = 8;
/// A member is a straggler after this many times its own recent time.
const OWN_DELAY: u32 = 2;
/// A round with a quorum waits for at most this many usual rounds.
const MAX_DELAY: u32 = 4;
