//! Buffers messages for future heights, which cannot be validated until earlier blocks commit.

use std::collections::BTreeMap;

use super::MAX_MESSAGE_BYTES;
use crate::crypto::PeerId;

/// How far ahead a message may be. A node that is further behind fetches decided blocks.
const MAX_HEIGHTS_AHEAD: u64 = 2;
/// Room for one sender. A vote needs less than 200 bytes, a proposal up to a whole message.
const MAX_SENDER_BYTES: usize = 2 * MAX_MESSAGE_BYTES;

/// Per-sender buffers, so an attacker fills only its own. Only members can be senders.
#[derive(Default)]
pub(super) struct EarlyMessages(BTreeMap<PeerId, Vec<(u64, Vec<u8>)>>);

impl EarlyMessages {
    /// Keeps a message for `height` while the node is at height `current`, if there is room. Before
    /// the first height, `current` is 0, and any height may be the next.
    pub fn keep(&mut self, from: PeerId, current: u64, height: u64, message: &[u8]) {
        if current > 0 && height > current.saturating_add(MAX_HEIGHTS_AHEAD) {
            return;
        }
        let kept = self.0.entry(from).or_default();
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
        for (from, kept) in std::mem::take(&mut self.0) {
            for (message_height, message) in kept {
                if message_height == height {
                    taken.push((from, message));
                } else if message_height > height {
                    self.0.entry(from).or_default().push((message_height, message));
                }
            }
        }
        taken
    }
}
