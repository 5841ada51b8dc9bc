//! Buffers messages for future heights, which cannot be validated until earlier blocks commit.

use std::collections::BTreeMap;

use super::MAX_MESSAGE_BYTES;
use crate::crypto::PeerId;

/// How far ahead a message may be. A node that is further behind fetches decided blocks.
const MAX_HEIGHTS_AHEAD: u64 = 2;
/// Room in one buffer. A vote needs less than 200 bytes, a proposal up to a whole message.
const MAX_SENDER_BYTES: usize = 2 * MAX_MESSAGE_BYTES;

/// Per-sender buffers, so an attacker fills only its own. Only members can be senders.
/// An attacker chooses what an honest sender forwards, so that has a second buffer (`true`).
#[derive(Default)]
pub(super) struct EarlyMessages(BTreeMap<(PeerId, bool), Buffer>);

/// Messages with their heights.
type Buffer = Vec<(u64, Vec<u8>)>;

impl EarlyMessages {
    /// Keeps a message for `height` while the node is at height `current`, if there is room. Before
    /// the first height, `current` is 0, and any height may be the next.
    pub fn keep(
        &mut self,
        from: PeerId,
        is_forwarded: bool,
        current: u64,
        height: u64,
        message: &[u8],
    ) {
        if current > 0 && height > current.saturating_add(MAX_HEIGHTS_AHEAD) {
            return;
        }
        let kept = self.0.entry((from, is_forwarded)).or_default();
        // Each message also costs the space of its entry.
        let size = |message: &[u8]| message.len() + 64;
        let used: usize = kept.iter().map(|(_, message)| size(message)).sum();
        if used + size(message) <= MAX_SENDER_BYTES {
            kept.push((height, message.to_vec()));
        }
    }

    /// Removes the messages for `height` and returns them. Those for lower heights are dropped.
    pub fn take(&mut self, height: u64) -> Vec<(PeerId, Vec<u8>)> {
        let mut taken = Vec::new();
        for (buffer @ (from, _), kept) in std::mem::take(&mut self.0) {
            for (message_height, message) in kept {
                if message_height == height {
                    taken.push((from, message));
                } else if message_height > height {
                    self.0.entry(buffer).or_default().push((message_height, message));
                }
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forwarded_flood_leaves_room_for_the_forwarders_own_messages() {
        let (forwarder, mut early) = (PeerId([1; 32]), EarlyMessages::default());
        (0..99).for_each(|_| early.keep(forwarder, true, 1, 2, &[1; MAX_MESSAGE_BYTES / 32]));
        let own = vec![0; MAX_MESSAGE_BYTES];
        early.keep(forwarder, false, 1, 2, &own);
        let taken = early.take(2);
        assert!(taken.len() < 99 && taken.contains(&(forwarder, own)));
    }
}
