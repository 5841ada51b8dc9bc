//! The held-out blocks of the datasets of versions 2 and 3, which lie among the training tokens.
//!
//! Of every group of `heldout_one_in` consecutive blocks, one is held out: the one that `below`
//! picks at (seed, `Purpose::HeldOut`, step 0, index = group). The last group may be smaller, with
//! `s` blocks. Then its block is held out only if the pick is below `s`. If it is the only group,
//! the pick is among its `s` blocks. The tokens after the last complete block are for training.

use std::ops::Range;

use neuroshard_base::rng::{Address, Purpose};

use crate::{DataError, SplitRule, Subset};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HeldOutBlocks {
    rule: SplitRule,
    /// Number of complete blocks, held out or not.
    blocks: u64,
    /// Number of held-out blocks.
    count: u64,
}

impl HeldOutBlocks {
    /// Those among the `tokens` of the training files. `None` if validation files replace them.
    pub fn choose(rule: SplitRule, tokens: u64) -> Result<Option<Self>, DataError> {
        let SplitRule { block_tokens, heldout_one_in, .. } = rule;
        if !(2..=1 << 20).contains(&heldout_one_in) {
            let key = "heldout_one_in";
            return Err(DataError::OutOfRange {
                key,
                value: heldout_one_in,
                bounds: "2 to 1048576",
            });
        }
        let blocks = tokens / block_tokens;
        if blocks < 2 {
            let least = 2 * block_tokens;
            return Err(DataError::TooLittleText { tokens, seq_len: block_tokens - 1, least });
        }
        let mut chosen = Self { rule, blocks, count: blocks / heldout_one_in };
        chosen.count += u64::from(chosen.pick(chosen.count) < blocks % heldout_one_in);
        Ok((rule.validation_tokens == 0).then_some(chosen))
    }

    /// Number of held-out tokens.
    pub fn tokens(&self) -> u64 {
        self.count * self.rule.block_tokens
    }

    /// Where the token is that has this `offset` among those of `subset`.
    pub fn locate(&self, subset: Subset, offset: u64) -> u64 {
        let SplitRule { block_tokens, heldout_one_in, .. } = self.rule;
        let index = offset / block_tokens;
        let block = match subset {
            Subset::HeldOut => self.heldout_block(index),
            Subset::Training if index >= self.blocks - self.count => self.blocks,
            Subset::Training => {
                let per_group = heldout_one_in - 1;
                let group = (index / per_group).min(self.blocks / heldout_one_in);
                let place = index - group * per_group;
                group * heldout_one_in + place + u64::from(place >= self.pick(group))
            }
        };
        block * block_tokens + offset % block_tokens
    }

    /// The tokens of each held-out block, in order.
    pub fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        let size = self.rule.block_tokens;
        let blocks = (0..self.count).map(|group| self.heldout_block(group));
        blocks.map(move |block| block * size..(block + 1) * size)
    }

    fn heldout_block(&self, group: u64) -> u64 {
        group * self.rule.heldout_one_in + self.pick(group)
    }

    /// The index of the held-out block within a group.
    fn pick(&self, group: u64) -> u64 {
        let address =
            Address { seed: self.rule.seed, purpose: Purpose::HeldOut, step: 0, index: group };
        address.below(self.blocks.min(self.rule.heldout_one_in))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::split::Split;

    /// Compares the sequences with those that a walk through the blocks finds.
    fn check(rule: SplitRule, tokens: u64, seq_len: u64) {
        let SplitRule { block_tokens, heldout_one_in, seed, .. } = rule;
        let blocks = tokens / block_tokens;
        let mut starts = [Vec::new(), Vec::new()];
        for block in 0..=blocks {
            let index = block / heldout_one_in;
            let address = Address { seed, purpose: Purpose::HeldOut, step: 0, index };
            let among = if blocks < heldout_one_in { blocks } else { heldout_one_in };
            let is_held_out = block < blocks && address.below(among) == block % heldout_one_in;
            let end = tokens.min((block + 1) * block_tokens);
            let all = (block * block_tokens..end).step_by(seq_len as usize);
            starts[usize::from(is_held_out)].extend(all.filter(|start| start + seq_len < end));
        }
        let split = Split::new(rule, tokens).unwrap();
        for (subset, starts) in [Subset::Training, Subset::HeldOut].into_iter().zip(starts) {
            let found =
                (0..split.count(subset, seq_len)).map(|i| split.sequence(subset, i, seq_len));
            let expected = starts.iter().map(|&start| start..start + seq_len + 1);
            assert!(!starts.is_empty() && found.eq(expected), "{rule:?} {tokens} {seq_len}");
        }
    }

    #[test]
    fn sequences_go_through_the_blocks_in_order() {
        for heldout_one_in in [2, 3, 64] {
            for block_tokens in [2, 17, 33] {
                for tokens in [2, 3, 5, 63, 64, 65, 127, 128, 191, 200].map(|b| b * block_tokens) {
                    let rule = SplitRule::new(block_tokens, heldout_one_in, tokens);
                    for extra in [0, 1, block_tokens - 1] {
                        for seq_len in [1, 2, 5, block_tokens - 1] {
                            check(rule, tokens + extra, seq_len.min(block_tokens - 1));
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn impossible_rules_and_small_texts_are_rejected() {
        let rule = SplitRule::new(17, 64, 0);
        assert!(matches!(Split::new(rule, 33), Err(DataError::TooLittleText { .. })));
        assert!(Split::new(rule, 34).is_ok());
        for (block_tokens, heldout_one_in) in [(1, 64), (0, 64), (u64::MAX, 64), (17, 1)] {
            let rule = SplitRule::new(block_tokens, heldout_one_in, 0);
            assert!(matches!(Split::new(rule, 1 << 40), Err(DataError::OutOfRange { .. })));
        }
    }
}
