//! Notices when blocks or rounds stop, or a peer falls silent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use neuroshard_base::crypto::PeerId;

/// Detects stalled blocks and rounds. `now` is always the time since the node started.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    /// The height after which a block is being decided, and since when.
    block: Option<(u64, Duration)>,
    /// The round that should close, and since when.
    round: Option<(u64, Duration)>,
    connected: BTreeSet<PeerId>,
    /// When each connected peer has last sent a message, or else has connected.
    heard: BTreeMap<PeerId, Duration>,
    /// The height when a connection was last lost.
    lost_at: Option<u64>,
}

impl Watchdog {
    pub fn hear(&mut self, peer: PeerId, now: Duration) {
        self.heard.entry(peer).and_modify(|heard| *heard = now);
    }

    /// The `connected` peers that have long sent nothing, although a working node announces its
    /// height every few seconds. The connection of a blocked node stays alive in another thread.
    pub fn silent(
        &mut self,
        connected: &BTreeSet<PeerId>,
        pace_factor: u32,
        now: Duration,
    ) -> BTreeSet<PeerId> {
        self.heard.retain(|peer, _| connected.contains(peer));
        let is_silent = |peer: &PeerId| {
            now > *self.heard.entry(*peer).or_insert(now) + SILENCE_TIMEOUT * pace_factor
        };
        connected.iter().copied().filter(is_silent).collect()
    }

    /// Whether the block after `height` has been undecided for too long. `None`: the chain is idle.
    pub fn is_halted(&mut self, height: Option<u64>, pace_factor: u32, now: Duration) -> bool {
        age(&mut self.block, height, now) > BLOCK_TIMEOUT * pace_factor
    }

    /// Whether the chain has grown since a connection was last lost, beyond the block that was in
    /// flight. Then the `connected` members suffice, because they relay for others.
    pub fn has_survived(&mut self, connected: BTreeSet<PeerId>, height: u64) -> bool {
        if !connected.is_superset(&self.connected) {
            self.lost_at = Some(height);
        }
        self.connected = connected;
        !self.connected.is_empty() && self.lost_at.is_none_or(|lost_at| height > lost_at + 1)
    }

    /// For how long `round` has been expected to close, if that is far longer than `usual`.
    pub fn stall(
        &mut self,
        round: Option<u64>,
        usual: Option<Duration>,
        now: Duration,
    ) -> Option<Duration> {
        let limit = usual.map_or(UNKNOWN_ROUND_TIMEOUT, |usual| usual.saturating_mul(STALL_ROUNDS));
        Some(age(&mut self.round, round, now)).filter(|age| *age > limit.max(MIN_ROUND_TIMEOUT))
    }
}

/// For how long `value` has been the same; zero for `None`.
fn age(seen: &mut Option<(u64, Duration)>, value: Option<u64>, now: Duration) -> Duration {
    *seen = value.map(|value| seen.filter(|(last, _)| *last == value).unwrap_or((value, now)));
    seen.map_or(Duration::ZERO, |(_, since)| now.saturating_sub(since))
}

const BLOCK_TIMEOUT: Duration = Duration::from_secs(60);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
const STALL_ROUNDS: u32 = 5;
const MIN_ROUND_TIMEOUT: Duration = Duration::from_secs(60);
/// Until a round has been timed, unless the genesis file plans its duration.
const UNKNOWN_ROUND_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_time_while_progress_is_due_counts() {
        let mut watchdog = Watchdog::default();
        let seconds = Duration::from_secs;
        let mut stall = |round, now| watchdog.stall(round, Some(seconds(100)), seconds(now));
        // The trainers are queued for a day in the middle of round 3.
        let found = [(Some(3), 0), (None, 10), (Some(3), 86_400), (Some(3), 86_900)];
        assert!(found.into_iter().all(|(round, now)| stall(round, now).is_none()));
        assert_eq!((stall(Some(3), 86_901), stall(Some(4), 86_902)), (Some(seconds(501)), None));

        let mut is_halted = |height, now| watchdog.is_halted(height, 1, seconds(now));
        assert!(!is_halted(None, 0) && !is_halted(Some(7), 1000) && is_halted(Some(7), 1061));
    }

    #[test]
    fn a_peer_is_silent_only_after_it_has_been_connected_for_a_while() {
        let mut watchdog = Watchdog::default();
        let [a, b] = [1, 2].map(PeerId::from_index);
        let seconds = Duration::from_secs;
        assert_eq!(watchdog.silent(&[a, b].into(), 1, seconds(100)), [].into());
        watchdog.hear(a, seconds(120));
        assert_eq!(watchdog.silent(&[a, b].into(), 1, seconds(140)), [b].into());
        assert_eq!(watchdog.silent(&[a].into(), 1, seconds(141)), [].into());
        assert_eq!(watchdog.silent(&[a, b].into(), 1, seconds(142)), [].into());
    }

    #[test]
    fn blocks_prove_that_messages_are_relayed() {
        let mut watchdog = Watchdog::default();
        let mut has_survived = |peers, height| {
            watchdog.has_survived((0..peers).map(PeerId::from_index).collect(), height)
        };
        assert!(!has_survived(0, 5) && has_survived(2, 5));
        assert!(!has_survived(1, 9) && !has_survived(1, 10) && has_survived(1, 11));
    }
}
