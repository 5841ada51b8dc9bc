//! Splits the corpus into training and held-out tokens.
//!
//! The corpus is one stream of tokens, split into blocks of `block_tokens`. Of every group of
//! `heldout_one_in` consecutive blocks, one is held out: the one that `below` picks at (seed,
//! `Purpose::HeldOut`, step 0, index = group). The last group may be smaller, with `s` blocks. Then
//! its block is held out only if the pick is below `s`. If it is the only group, the pick is among
//! its `s` blocks. The tokens after the last complete block are for training.
//!
//! A block contains `(block_tokens - 1) / seq_len` sequences. Sequence `j` reads the tokens
//! `j * seq_len ..= (j + 1) * seq_len` of its block: the inputs, and the next token of each. No
//! sequence leaves its block, so training never sees a held-out token.
//!
//! The tokens of validation files, and then those of test files, end the stream, and the
//! above applies to the tokens before them. With validation files, none of those blocks is held
//! out: the validation tokens form blocks of their own, of which the last may be shorter.

use std::iter;
use std::ops::Range;

use neuroshard_base::rng::{Address, Purpose};
use serde::{Deserialize, Serialize};

use crate::{DataError, NamedSplit};

/// The rule in the manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SplitRule {
    /// Number of tokens in a block. Sequences are shorter.
    pub block_tokens: u64,
    /// One in this many blocks is held out.
    pub heldout_one_in: u64,
    /// Key for the choice of held-out blocks.
    pub seed: u64,
    /// Number of tokens from validation files, which replace the held-out blocks.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub validation_tokens: u64,
    /// Number of tokens from test files.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub test_tokens: u64,
}

fn is_zero(tokens: &u64) -> bool {
    *tokens == 0
}

impl SplitRule {
    /// The rule for a corpus without validation or test files.
    pub fn new(block_tokens: u64, heldout_one_in: u64, seed: u64) -> Self {
        Self { block_tokens, heldout_one_in, seed, validation_tokens: 0, test_tokens: 0 }
    }

    /// What validation and test files add to the hashes: nothing if there are none.
    pub(crate) fn file_split_bytes(&self) -> Vec<u8> {
        match [self.validation_tokens, self.test_tokens] {
            [0, 0] => Vec::new(),
            counts => counts.map(u64::to_le_bytes).concat(),
        }
    }

    /// The block size for a corpus of `tokens`: 8192 predictions, and down to 1024 if there would
    /// be fewer than 64 blocks. For a very short text, down to 16 if there would be fewer than 8.
    pub fn default_block_tokens(tokens: u64) -> u64 {
        let mut predictions = 8192;
        while predictions > 1024 && tokens / (predictions + 1) < 64 {
            predictions /= 2;
        }
        while predictions > 16 && tokens / (predictions + 1) < 8 {
            predictions /= 2;
        }
        predictions + 1
    }
}

/// The sequences that an index counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subset {
    Training,
    HeldOut,
}

impl Subset {
    /// Its name in messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Training => "training",
            Self::HeldOut => "held-out",
        }
    }
}

/// The split of a corpus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Split {
    rule: SplitRule,
    /// Number of tokens before those of validation and test files.
    tokens: u64,
    /// Number of groups that certainly have a held-out block.
    groups: u64,
    /// Number of held-out blocks.
    heldout_blocks: u64,
    train_blocks: u64,
}

impl Split {
    /// Applies the rule to a corpus of `tokens`.
    pub fn new(rule: SplitRule, tokens: u64) -> Result<Self, DataError> {
        let bounds = [
            ("block_tokens", rule.block_tokens, 2, MAX_BLOCK_TOKENS, "2 to 16777217"),
            ("heldout_one_in", rule.heldout_one_in, 2, 1 << 20, "2 to 1048576"),
        ];
        for (key, value, least, most, bounds) in bounds {
            if !(least..=most).contains(&value) {
                return Err(DataError::OutOfRange { key, value, bounds });
            }
        }
        let tokens = tokens.saturating_sub(rule.validation_tokens).saturating_sub(rule.test_tokens);
        let blocks = tokens / rule.block_tokens;
        if blocks < 2 {
            return Err(DataError::TooLittleText { tokens, block_tokens: rule.block_tokens });
        }
        let groups = blocks / rule.heldout_one_in;
        let rest = blocks % rule.heldout_one_in;
        let mut split = Self { rule, tokens, groups, heldout_blocks: 0, train_blocks: 0 };
        if rule.validation_tokens == 0 {
            split.heldout_blocks = groups + u64::from(split.pick(groups) < rest);
        }
        split.train_blocks = blocks - split.heldout_blocks;
        Ok(split)
    }

    /// The split of a dataset that a run only evaluates on: all but its test files are held out,
    /// unless it has validation files.
    pub fn for_validation(self) -> Self {
        if self.rule.validation_tokens > 0 {
            return self;
        }
        let rule = SplitRule { validation_tokens: self.tokens, ..self.rule };
        Self { rule, tokens: 0, groups: 0, heldout_blocks: 0, train_blocks: 0 }
    }

    /// The length of the longest sequences that fit a block.
    pub fn max_seq_len(&self) -> u64 {
        self.rule.block_tokens - 1
    }

    /// Number of sequences in `subset`.
    pub fn count(&self, subset: Subset, seq_len: u64) -> u64 {
        match subset {
            Subset::Training => self.num_train(seq_len),
            Subset::HeldOut => self.num_heldout(seq_len),
        }
    }

    /// The inputs and targets of sequence `index` of `subset`, which is below [`Self::count`].
    pub fn sequence(&self, subset: Subset, index: u64, seq_len: u64) -> Range<u64> {
        let start = match subset {
            Subset::Training => self.train_start(index, seq_len),
            Subset::HeldOut => self.heldout_start(index, seq_len),
        };
        start..start + seq_len + 1
    }

    /// Number of training sequences.
    pub fn num_train(&self, seq_len: u64) -> u64 {
        self.train_blocks * self.per_block(seq_len) + self.tail_len().saturating_sub(1) / seq_len
    }

    /// Number of held-out sequences.
    fn num_heldout(&self, seq_len: u64) -> u64 {
        let SplitRule { validation_tokens, block_tokens, .. } = self.rule;
        let blocks = self.heldout_blocks + validation_tokens / block_tokens;
        let in_tail = (validation_tokens % block_tokens).saturating_sub(1) / seq_len;
        blocks * self.per_block(seq_len) + in_tail
    }

    /// The first token of training sequence `index`, which is below [`Self::num_train`].
    pub fn train_start(&self, index: u64, seq_len: u64) -> u64 {
        let k = index / self.per_block(seq_len);
        let j = index % self.per_block(seq_len);
        if k >= self.train_blocks {
            let in_tail = index - self.train_blocks * self.per_block(seq_len);
            return self.tokens - self.tail_len() + in_tail * seq_len;
        }
        if self.heldout_blocks == 0 {
            return k * self.rule.block_tokens + j * seq_len;
        }
        let per_group = self.rule.heldout_one_in - 1;
        let group = (k / per_group).min(self.groups);
        let place = k - group * per_group;
        let skip = u64::from(place >= self.pick(group));
        let block = group * self.rule.heldout_one_in + place + skip;
        block * self.rule.block_tokens + j * seq_len
    }

    /// The first token of held-out sequence `index`, which is below [`Self::num_heldout`].
    fn heldout_start(&self, index: u64, seq_len: u64) -> u64 {
        let group = index / self.per_block(seq_len);
        let j = index % self.per_block(seq_len);
        if self.heldout_blocks == 0 {
            return self.tokens + group * self.rule.block_tokens + j * seq_len;
        }
        self.heldout_block(group).start + j * seq_len
    }

    /// The tokens of a split, in order. The held-out blocks count as validation.
    pub fn ranges(&self, split: NamedSplit) -> Vec<Range<u64>> {
        let blocks = (0..self.heldout_blocks).map(|group| self.heldout_block(group));
        let test = self.tokens + self.rule.validation_tokens;
        let mut ranges: Vec<_> = match split {
            NamedSplit::Train => {
                let starts = [0].into_iter().chain(blocks.clone().map(|block| block.end));
                let ends = blocks.map(|block| block.start).chain([self.tokens]);
                starts.zip(ends).map(|(start, end)| start..end).collect()
            }
            NamedSplit::Validation => blocks.chain(iter::once(self.tokens..test)).collect(),
            NamedSplit::Test => iter::once(test..test + self.rule.test_tokens).collect(),
        };
        ranges.retain(|range| !range.is_empty());
        ranges
    }

    fn heldout_block(&self, group: u64) -> Range<u64> {
        let start = (group * self.rule.heldout_one_in + self.pick(group)) * self.rule.block_tokens;
        start..start + self.rule.block_tokens
    }

    /// The index of the held-out block within a group.
    fn pick(&self, group: u64) -> u64 {
        let address =
            Address { seed: self.rule.seed, purpose: Purpose::HeldOut, step: 0, index: group };
        let only_group = self.groups == 0;
        let among = if only_group { self.blocks() } else { self.rule.heldout_one_in };
        address.below(among)
    }

    fn blocks(&self) -> u64 {
        self.tokens / self.rule.block_tokens
    }

    fn tail_len(&self) -> u64 {
        self.tokens % self.rule.block_tokens
    }

    fn per_block(&self, seq_len: u64) -> u64 {
        (self.rule.block_tokens - 1) / seq_len
    }
}

const MAX_BLOCK_TOKENS: u64 = (1 << 24) + 1;

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts by brute force how every token is used.
    fn check(rule: SplitRule, tokens: u64, seq_len: u64) {
        let split = Split::new(rule, tokens).unwrap();
        let mut used = vec![' '; tokens as usize];
        let mut targets = vec![0; tokens as usize];
        let heldout: Vec<_> =
            (0..split.num_heldout(seq_len)).map(|i| split.heldout_start(i, seq_len)).collect();
        let train: Vec<_> =
            (0..split.num_train(seq_len)).map(|i| split.train_start(i, seq_len)).collect();
        for (starts, mark) in [(&heldout, 'h'), (&train, 't')] {
            for &start in starts {
                assert!(start + seq_len < tokens, "{rule:?} {tokens} {seq_len}");
                for p in start..=start + seq_len {
                    assert!([' ', mark].contains(&used[p as usize]), "{rule:?} {tokens} {p}");
                    used[p as usize] = mark;
                    targets[p as usize] += i32::from(p > start);
                }
            }
        }
        // No prediction occurs twice, and every complete block is used.
        assert!(targets.iter().all(|&n| n <= 1), "{rule:?} {tokens} {seq_len}");
        let blocks = tokens / rule.block_tokens;
        for block in 0..blocks {
            assert_ne!(used[(block * rule.block_tokens) as usize], ' ', "{rule:?} {tokens}");
        }
        let per_block = (rule.block_tokens - 1) / seq_len;
        let held = heldout.len() as u64 / per_block;
        assert!(held >= 1 && held < blocks);
        assert!(held.abs_diff(blocks / rule.heldout_one_in) <= 1);
    }

    #[test]
    fn no_token_is_both_trained_on_and_held_out() {
        for heldout_one_in in [2, 3, 64] {
            for block_tokens in [2, 17, 33] {
                for tokens in [2, 3, 5, 63, 64, 65, 127, 128, 191, 200].map(|b| b * block_tokens) {
                    for extra in [0, 1, block_tokens - 1] {
                        for seq_len in [1, 2, 5, block_tokens - 1] {
                            let rule = SplitRule::new(block_tokens, heldout_one_in, tokens);
                            if seq_len < block_tokens {
                                check(rule, tokens + extra, seq_len);
                            }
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
        for (block_tokens, heldout_one_in) in [(1, 64), (0, 64), (u64::MAX, 64), (17, 1), (17, 0)] {
            let rule = SplitRule::new(block_tokens, heldout_one_in, 0);
            assert!(matches!(Split::new(rule, 1 << 40), Err(DataError::OutOfRange { .. })));
        }
    }

    #[test]
    fn blocks_shrink_with_the_corpus() {
        let blocks = [0, 3000, 8200, 66_000, 140_000, 270_000, 530_000, 1 << 40];
        assert_eq!(
            blocks.map(SplitRule::default_block_tokens),
            [17, 257, 1025, 1025, 2049, 4097, 8193, 8193]
        );
    }
}
