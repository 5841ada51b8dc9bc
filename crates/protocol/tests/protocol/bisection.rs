//! A virtual execution trace of 64 values, with both parties' moves and the judge of their proofs.
//!
//! The last value is the claimed result. In a false span it is not the true one, so its author has
//! to forge the trace from some point on. `is_false` is that fact, which a replay reveals.

use borsh::BorshSerialize;
use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_protocol::{Action, BlobRef, Move, Transcript};

/// The hashes in an answer, and the answers in a game.
pub const WIDTH: u32 = 4;
pub const DEPTH: usize = 3;
const LENGTH: u32 = WIDTH.pow(DEPTH as u32);

fn digest(value: &impl BorshSerialize) -> Hash {
    Hash::digest(Domain::Scenario, &borsh::to_vec(value).unwrap())
}

/// A value of the true trace, or of the one that ends in the claim.
fn value(transcript: &Transcript, position: u32, is_false: bool, is_claimed: bool) -> Hash {
    let claim = digest(&transcript.rounds);
    let is_forged = is_false && position >= u32::from(claim.0[0]) % LENGTH;
    digest(&(claim, position, is_forged && !is_claimed))
}

/// The values at the ends of the parts of what the first `depth` selections have led to.
fn parts(transcript: &Transcript, depth: usize, is_false: bool, is_claimed: bool) -> Vec<Hash> {
    let selected = transcript.selections[..depth].iter().fold(0, |at, index| at * WIDTH + index);
    let size = LENGTH / WIDTH.pow(depth as u32 + 1);
    let end = |index| (selected * WIDTH + index + 1) * size - 1;
    (0..WIDTH).map(|index| value(transcript, end(index), is_false, is_claimed)).collect()
}

/// Whether every answer splits the part before it, and ends with the hash given for that.
fn is_consistent(transcript: &Transcript) -> bool {
    let mut end = Some(value(transcript, LENGTH - 1, false, true));
    transcript.answers.iter().enumerate().all(|(depth, answer)| {
        let fits = depth < DEPTH && answer.len() == WIDTH as usize && answer.last() == end.as_ref();
        end = transcript.selections.get(depth).map(|index| answer[*index as usize]);
        fits
    })
}

/// The first hash of the last answer that is not the true one.
fn first_difference(transcript: &Transcript, is_false: bool) -> Option<u32> {
    let truth = parts(transcript, transcript.answers.len() - 1, is_false, false);
    (0..WIDTH)
        .find(|index| transcript.answers.last().unwrap()[*index as usize] != truth[*index as usize])
}

pub fn proof(transcript: &Transcript) -> BlobRef {
    BlobRef { hash: digest(&("proof", transcript.hash())), size_bytes: 16 << 20 }
}

/// The best move of the party whose turn it is.
pub fn play(transcript: &Transcript, is_false: bool) -> Move {
    let depth = transcript.answers.len();
    let action = match transcript.is_authors_turn() {
        // Only a challenger that will lose asks for more.
        true if depth >= DEPTH || !is_consistent(transcript) => Action::Answer(vec![digest(&0)]),
        true => Action::Answer(parts(transcript, depth, is_false, true)),
        false if depth >= DEPTH || !is_consistent(transcript) => Action::Prove(proof(transcript)),
        false => Action::Select(first_difference(transcript, is_false).unwrap_or(0)),
    };
    Move { dispute: transcript.id, after: transcript.hash(), action }
}

/// Whether these bytes show that the author's last answer is false.
pub fn is_fraud(transcript: &Transcript, bytes: BlobRef, is_false: bool) -> bool {
    let depth = transcript.answers.len();
    let is_refuted = || depth == DEPTH && first_difference(transcript, is_false).is_some();
    bytes == proof(transcript) && depth <= DEPTH && (!is_consistent(transcript) || is_refuted())
}
