//! The adaptive round timeout: how long to wait for stragglers.

use std::time::Duration;

use crate::protocol::{Ledger, MissingPart};

/// Measures the duration of exchanges, on the local clock only.
pub(super) struct RoundTimeout {
    first_wait: Duration,
    /// The first open exchange, and since when it is the first.
    exchange: u64,
    since: Duration,
    /// When members with two thirds of the stake had published their updates.
    most_at: Option<Duration>,
    /// How long that usually takes.
    usual: Option<Duration>,
    /// Whether this replica saw the exchange begin in real time.
    is_whole: bool,
}

impl RoundTimeout {
    pub fn new(first_wait: Duration) -> Self {
        let (since, most_at, usual) = (Duration::ZERO, None, None);
        Self { first_wait, exchange: 0, since, most_at, usual, is_whole: true }
    }

    /// Observes a new ledger. A replica that is not `current` sees exchanges late and in quick
    /// succession, so it measures nothing.
    pub fn observe(&mut self, now: Duration, ledger: &Ledger, is_current: bool) {
        if ledger.first_open() != self.exchange {
            if self.is_whole {
                self.measure(now);
            }
            (self.exchange, self.since, self.most_at) = (ledger.first_open(), now, None);
            self.is_whole = is_current;
        }
        if self.most_at.is_none() && most_have_published(ledger) {
            self.most_at = Some(now);
        }
    }

    /// Learns from an exchange that has ended.
    fn measure(&mut self, now: Duration) {
        self.usual = Some(match (self.most_at, self.usual) {
            // An exponential moving average.
            (Some(most_at), usual) => {
                let took = most_at.saturating_sub(self.since);
                usual.map_or(took, |usual| (usual * 3 + took) / 4)
            }
            // It ended before most members were ready, so they need longer than that.
            (None, usual) => {
                let waited = now.saturating_sub(self.since);
                (usual.unwrap_or_default().max(waited) * 2).min(self.first_wait)
            }
        });
    }

    /// Whether the round has timed out: a tenth of the time that most members needed has passed
    /// since they were ready, or four times the usual duration in all.
    pub fn is_over(&mut self, now: Duration, ledger: &Ledger, is_current: bool) -> bool {
        self.observe(now, ledger, is_current);
        let after_most = self.most_at.map(|most_at| {
            let needed = most_at.saturating_sub(self.since);
            most_at + (needed / 10).max(SHORTEST_WAIT)
        });
        let usual = self.usual.map_or(self.first_wait, |usual| usual * 4 + SHORTEST_WAIT);
        let limit = self.since + usual;
        now >= after_most.map_or(limit, |after_most| after_most.min(limit))
    }
}

/// Whether more than two thirds of the expected stake have published for the first open exchange.
fn most_have_published(ledger: &Ledger) -> bool {
    let stake = |id| ledger.members().get(id).map_or(0, |member| u128::from(member.stake));
    let Some(exchange) = ledger.exchanges().get(&ledger.first_open()) else { return false };
    let published: u128 = exchange.updates.values().map(|update| stake(&update.member)).sum();
    let missing = ledger.missing();
    let missing = missing.iter().filter(|(_, part)| *part == MissingPart::Receipt);
    published > 2 * missing.map(|(id, _)| stake(id)).sum::<u128>()
}

/// Messages and blocks take some time, also in a fast exchange.
const SHORTEST_WAIT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crypto::{Hash, PeerId};
    use crate::protocol::{Economy, GrowthRules, Member, Quorum, Rules};

    #[test]
    fn who_waited_too_briefly_waits_longer() {
        let members = (1..5).map(|index| Member { id: PeerId::from_index(index), stake: 1 });
        let ledger = Ledger::new(&Rules {
            federation: Hash([1; 32]),
            members: members.collect(),
            private_members: Default::default(),
            outer_state: Hash([2; 32]),
            open_exchanges: 1,
            fragments: 1,
            max_batches: 16,
            grace_blocks: 0,
            settle_blocks: 1,
            max_update_bytes: 0,
            growth: GrowthRules::default(),
            invited_stake: None,
            is_open: false,
            max_members: 4,
            kept_exchanges: 0,
            away_exchanges: 0,
            min_stake_percent: 0,
            audit_percent: 0,
            quorum: Quorum::TwoThirds,
            round_tokens: 1,
            economy: Economy::default(),
        });
        let seconds = Duration::from_secs;
        let mut round_timeout = RoundTimeout::new(seconds(60));
        // It ends after a second, though nobody was ready.
        for (exchange, limit) in [(0, 2), (1, 4), (2, 8)] {
            (round_timeout.exchange, round_timeout.since, round_timeout.is_whole) =
                (exchange, seconds(9), true);
            round_timeout.measure(seconds(10));
            assert_eq!(round_timeout.usual, Some(seconds(limit)));
        }
        // Exchanges seen while catching up are not measured.
        (round_timeout.exchange, round_timeout.is_whole) = (7, false);
        round_timeout.observe(seconds(10), &ledger, true);
        assert_eq!((round_timeout.usual, round_timeout.is_whole), (Some(seconds(8)), true));
    }
}
