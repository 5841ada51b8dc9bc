//! Buffers messages for future heights, which cannot be validated until earlier blocks commit.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;

use super::{MAX_MESSAGE_BYTES, proposer_index};
use crate::Validator;

/// How far ahead a message may be. A node that is further behind fetches decided blocks.
const MAX_HEIGHTS_AHEAD: u64 = 2;
/// Room in a buffer with proposals, each of which may take a whole message.
const MAX_PROPOSER_BYTES: usize = 2 * MAX_MESSAGE_BYTES;
/// The votes and proposals of one signer. All buffers are verified at once when their height
/// starts, which delays this node's proposal.
const MAX_SIGNATURES: usize = 6;
const MAX_VOTE_BYTES: usize = 256;

/// Per-sender buffers, so an attacker fills only its own. Only members can be senders.
/// An attacker chooses what an honest sender forwards, so there is one for each signer too.
#[derive(Default)]
pub(super) struct EarlyMessages(BTreeMap<(PeerId, PeerId), Vec<EarlyMessage>>);

/// An unverified message.
pub(super) struct EarlyMessage {
    pub height: u64,
    /// Its claimed signer; for a certificate, the sender.
    pub signer: PeerId,
    pub signatures: usize,
    pub bytes: Vec<u8>,
}

impl EarlyMessages {
    /// Keeps a message while the node is at height `current` with these `validators`, if there is
    /// room. Before the first height, `current` is 0, and any height may be the next.
    pub fn keep(
        &mut self,
        from: PeerId,
        message: EarlyMessage,
        current: u64,
        validators: &[Validator],
    ) {
        if current > 0 && message.height > current.saturating_add(MAX_HEIGHTS_AHEAD) {
            return;
        }
        let index = |id| validators.iter().position(|validator| validator.id == id);
        let proposer = proposer_index(message.height, 0, validators.len());
        let is_small = message.bytes.len() <= MAX_VOTE_BYTES;
        let max_signatures = match (index(from), index(message.signer)) {
            // It may send certificates.
            (Some(_), _) if message.signer == from => MAX_SIGNATURES * validators.len(),
            // It may be a validator by then.
            (None, _) if message.signer == from => MAX_SIGNATURES,
            (Some(_), Some(signer)) if is_small || signer == proposer => MAX_SIGNATURES,
            _ => return,
        };
        let kept = self.0.entry((from, message.signer)).or_default();
        let all = kept.iter().chain([&message]);
        let bytes: usize = all.clone().map(|it| it.bytes.len()).sum();
        let signatures: usize = all.map(|it| it.signatures.max(1)).sum();
        if bytes <= MAX_PROPOSER_BYTES && signatures <= max_signatures {
            kept.push(message);
        }
    }

    /// Removes the messages for `height` and returns them. Those for lower heights are dropped.
    pub fn take(&mut self, height: u64) -> Vec<(PeerId, Vec<u8>)> {
        let mut taken = Vec::new();
        for (buffer @ (from, _), kept) in std::mem::take(&mut self.0) {
            for message in kept {
                if message.height == height {
                    taken.push((from, message.bytes));
                } else if message.height > height {
                    self.0.entry(buffer).or_default().push(message);
                }
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Validators 0 to 3 are at height 1, and number 2 proposes the next.
    fn flood(early: &mut EarlyMessages, from: u8, signer: u8, signatures: usize, bytes: usize) {
        let validators = [0, 1, 2, 3].map(|byte| Validator { id: PeerId([byte; 32]), votes: 1 });
        for _ in 0..30 {
            let bytes = vec![signer; bytes];
            let message =
                EarlyMessage { height: 2, signer: PeerId([signer; 32]), signatures, bytes };
            early.keep(PeerId([from; 32]), message, 1, &validators);
        }
    }

    #[test]
    fn a_forwarded_flood_leaves_room_for_the_other_signers() {
        let mut early = EarlyMessages::default();
        flood(&mut early, 0, 3, 1, MAX_VOTE_BYTES);
        for signer in 0..4 {
            flood(&mut early, 0, signer, 1, MAX_MESSAGE_BYTES);
        }
        let signers = Vec::from_iter(early.take(2).iter().map(|(_, bytes)| bytes[0]));
        assert_eq!(signers, [0, 0, 2, 2, 3, 3, 3, 3, 3, 3]);
    }

    #[test]
    fn a_sender_cannot_store_up_signature_checks() {
        let kept = |from, signer, signatures| {
            let mut early = EarlyMessages::default();
            flood(&mut early, from, signer, signatures, 0);
            early.take(2).len()
        };
        assert_eq!([kept(1, 1, 0), kept(1, 1, 1), kept(1, 1, 4), kept(1, 2, 1)], [24, 24, 6, 6]);
        assert_eq!([kept(9, 9, 1), kept(9, 1, 1), kept(1, 9, 1)], [6, 0, 0]);
    }
}
