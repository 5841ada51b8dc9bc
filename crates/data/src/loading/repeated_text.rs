//! Finds passages that occur in several training sequences. Differential privacy protects a single
//! sequence, not text that many of them repeat. Here each chat is a sequence of its own.

use std::collections::HashSet;

use rayon::prelude::*;

use super::loader::Dataset;
use crate::{DataError, MASKED};

/// Passages that occur in several training sequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepeatedText {
    /// Sequences with such a passage.
    pub sequences: u64,
    /// Sequences with the most frequent one.
    pub most: u64,
}

impl Dataset {
    /// Searches the first billion tokens for repeated passages of [`PASSAGE`] tokens (half the
    /// sequence length for shorter sequences). Large texts are sampled, so copies under a few
    /// hundred tokens may be missed. `None` if there is none.
    pub fn repeated_text(&self, seq_len: usize) -> Result<Option<RepeatedText>, DataError> {
        let passage = PASSAGE.min(seq_len.div_ceil(2));
        let sequences = self.num_privacy_units(seq_len)?.min(MAX_TOKENS / seq_len as u64);
        let one_of = (sequences * seq_len as u64).div_ceil(MAX_COMPARED).next_power_of_two();
        let chosen = |sequence| {
            let mut tokens = self.privacy_unit(sequence, seq_len)?;
            // The padding after chats is not text.
            let padding = tokens
                .iter()
                .rev()
                .take_while(|&&it| it == self.tokenizer().end_of_text() | MASKED);
            tokens.truncate((tokens.len() - padding.count()).max(passage));
            let hashes = window_hashes(&tokens, passage).filter(|hash| hash.is_multiple_of(one_of));
            Ok(hashes.map(|hash| (hash, sequence)).collect::<Vec<_>>())
        };
        let chosen: Vec<_> =
            (0..sequences).into_par_iter().map(chosen).collect::<Result<_, DataError>>()?;
        let mut places = chosen.concat();
        places.par_sort_unstable();
        places.dedup();
        let mut with_others = HashSet::<u64>::new();
        let mut most = 0;
        for same in places.chunk_by(|a, b| a.0 == b.0).filter(|same| same.len() > 1) {
            most = most.max(same.len() as u64);
            with_others.extend(same.iter().map(|(_, sequence)| *sequence));
        }
        Ok((most > 0).then_some(RepeatedText { sequences: with_others.len() as u64, most }))
    }
}

/// A rolling hash of each window of `len` tokens (Karp and Rabin 1987).
fn window_hashes(tokens: &[u32], len: usize) -> impl Iterator<Item = u64> {
    let push =
        |hash: u64, token: u32| hash.wrapping_mul(MULTIPLIER).wrapping_add(u64::from(token) + 1);
    let first_power = (0..len).fold(1u64, |power, _| power.wrapping_mul(MULTIPLIER));
    let mut hash = tokens[..len].iter().fold(0, |hash, &token| push(hash, token));
    let first = hash;
    let rest = tokens[len..].iter().zip(tokens).map(move |(&new, &old)| {
        let leaves = first_power.wrapping_mul(u64::from(old) + 1);
        hash = push(hash, new).wrapping_sub(leaves);
        hash
    });
    // The low bits of such a sum depend on the low bits of tokens only.
    std::iter::once(first)
        .chain(rest)
        .map(|hash| (hash ^ (hash >> 32)).wrapping_mul(MULTIPLIER) >> 8)
}

/// Half as long as the passages that count as copies in Lee et al. 2021, arXiv:2107.06499: an
/// address is short.
pub const PASSAGE: usize = 25;
/// Approximate maximum number of passages compared. Each needs 16 bytes.
const MAX_COMPARED: u64 = 1 << 24;
const MAX_TOKENS: u64 = 1 << 30;
/// Odd, and without a pattern: the golden ratio.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
