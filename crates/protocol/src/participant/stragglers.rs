//! How long to wait for stragglers once a round has its quorum. This affects only liveness.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::crypto::PeerId;
use crate::protocol::Ledger;

/// Measures on the local clock how long each member takes, from the moment it is awaited until
/// enough nodes hold its update: compute plus transfer, but no time in a batch queue.
#[derive(Debug, Default)]
pub struct StragglerTimer {
    round: u64,
    /// Since when each member has been awaited in that round.
    awaited: BTreeMap<PeerId, Duration>,
    quorum_at: Option<Duration>,
    /// The usual duration before the measurements of that round; zero while it is unknown.
    baseline: Duration,
    recent: BTreeMap<PeerId, Measurement>,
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
    /// `is_malformed`: no honest node will hold it, and its receipt cannot be replaced.
    pub fn deadline(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        is_malformed: impl Fn(&PeerId) -> bool,
    ) -> Option<Duration> {
        if ledger.open_round() != self.round {
            self.finish_round(now, ledger);
        }
        for (id, update) in ledger.pending() {
            if self.awaited.contains_key(id) && ledger.is_ready(id) {
                self.measure(now, id, update.receipt.batches, ledger);
            }
        }
        let missing = ledger.missing();
        self.awaited.retain(|id, _| missing.iter().any(|(other, _)| other == id));
        missing.iter().for_each(|(id, _)| _ = self.awaited.entry(*id).or_insert(now));
        if !ledger.has_quorum() {
            self.quorum_at = None;
            return None;
        }
        // Nobody can stretch a round beyond this, by slowing down or by announcing itself late.
        let (slack, usual) = (slack(ledger), self.usual(ledger));
        let start = *self.quorum_at.get_or_insert(now) + 2 * slack;
        let deadlines = self.awaited.iter().map(|(id, since)| {
            if is_malformed(id) {
                return now;
            }
            // An update without stake adds nothing to the model, and anybody can promise one.
            let has_stake = ledger.members().get(id).is_some_and(|member| member.stake > 0);
            let limit = start + if has_stake { usual * MAX_DELAY } else { usual / 2 };
            let expected = self.expected(id, ledger);
            expected.map_or(limit, |time| (*since + time * OWN_DELAY + slack).min(limit))
        });
        deadlines.max()
    }

    fn finish_round(&mut self, now: Duration, ledger: &Ledger) {
        let closed = ledger.closed(self.round);
        for id in self.awaited.keys().copied().collect::<Vec<_>>() {
            match closed.and_then(|closed| closed.update_from(&id)) {
                Some(update) => self.measure(now, &id, update.receipt.batches, ledger),
                // It may have become slower, so it gets the longest wait next time.
                None => _ = self.recent.remove(&id),
            }
        }
        // An amendment may have changed H, and with it everybody's time.
        let steps = ledger.rounds().get(&ledger.open_round()).map(|it| it.plan.steps);
        let steps = steps.and_then(|steps| u32::try_from(steps).ok());
        if let Some((old, new)) = std::mem::replace(&mut self.inner_steps, steps).zip(steps) {
            self.recent.values_mut().for_each(|it| it.time = it.time.saturating_mul(new) / old);
        }
        self.recent.retain(|id, _| ledger.members().contains_key(id));
        (self.round, self.quorum_at) = (ledger.open_round(), None);
        self.baseline = Duration::ZERO;
        self.awaited.clear();
    }

    fn measure(&mut self, now: Duration, id: &PeerId, batches: u16, ledger: &Ledger) {
        let Some(since) = self.awaited.remove(id) else { return };
        // One sample must not set the estimate. A node that catches up sees rounds in quick
        // succession, and a network outage would be waited for again several times over.
        let before = self.recent.get(id).map_or(Duration::ZERO, |before| before.time);
        // Nor may one member's first sample raise the cap on the next member's, which compounds.
        if self.baseline.is_zero() {
            self.baseline = self.usual(ledger);
        }
        let known = if before.is_zero() { self.baseline } else { before };
        let most = if known.is_zero() { Duration::MAX } else { known * MAX_DELAY + slack(ledger) };
        let time = now.saturating_sub(since).clamp(before * 3 / 4, most);
        self.recent.insert(*id, Measurement { time, batches });
    }

    /// A member's recent time, scaled up if it now has more batches.
    fn expected(&self, id: &PeerId, ledger: &Ledger) -> Option<Duration> {
        let Measurement { time, batches } = *self.recent.get(id)?;
        let assigned = ledger.data_share(self.round, ledger.members().get(id)?)?.batches;
        Some(time * u32::from(assigned.max(batches)) / u32::from(batches.max(1)))
    }

    /// The duration of a round, which a coalition cannot inflate.
    fn usual(&self, ledger: &Ledger) -> Duration {
        let honest = ledger.honest_level(|id, _| Some(self.recent.get(id)?.time));
        let fastest = || self.recent.values().map(|recent| recent.time).min();
        let planned = Duration::from_millis(ledger.rules().round_ms);
        honest.or_else(fastest).unwrap_or_default().max(planned)
    }
}

/// Covers blocks, polling and scheduling noise, which dominate very short rounds.
fn slack(ledger: &Ledger) -> Duration {
    Duration::from_secs(3) + Duration::from_secs(2) * ledger.pace_factor()
}

/// A member is a straggler after this many times its own recent time.
const OWN_DELAY: u32 = 2;
/// A round with a quorum waits for at most this many usual rounds.
const MAX_DELAY: u32 = 4;
