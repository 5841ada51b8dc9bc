//! Which tokens of a dataset are for training, and where its sequences lie.
//!
//! The shards hold three streams in a row: the training tokens, the held-out tokens and those of
//! test files. Sequence `j` of a stream has its tokens `j * seq_len ..= (j + 1) * seq_len`: the
//! inputs, and the next token of each. Chats are packed into blocks, and each block is read like a
//! stream of its own. docs/internals/datasets.md, section 5, is the specification.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::heldout_blocks::HeldOutBlocks;
use crate::{DataError, NamedSplit};

/// The rule in the manifest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SplitRule {
    /// Number of tokens in a block, which is one more than in the longest sequence. 0 for text,
    /// which has no blocks from version 4 on.
    pub block_tokens: u64,
    /// Up to version 3, one in this many blocks is held out. Later 0.
    pub heldout_one_in: u64,
    /// Up to version 3, the key for the choice of held-out blocks. Later 0.
    pub seed: u64,
    /// Number of tokens in the held-out stream. Up to version 3, only validation files have one.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub validation_tokens: u64,
    /// Number of tokens from test files.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub test_tokens: u64,
    /// The pieces of the training files whose keys are below this are held out.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub heldout_below: u64,
    /// Number of training tokens that only fill up the blocks of chats. 0 up to version 3.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub padding_tokens: u64,
}

fn is_zero(tokens: &u64) -> bool {
    *tokens == 0
}

impl SplitRule {
    /// The rule for a corpus without validation or test files.
    pub fn new(block_tokens: u64, heldout_one_in: u64, seed: u64) -> Self {
        Self { block_tokens, heldout_one_in, seed, ..Self::default() }
    }

    /// Whether all held-out tokens are in a stream of their own, as from version 4 on.
    pub fn has_streams(&self) -> bool {
        self.heldout_one_in == 0
    }

    /// Whether the held-out tokens come from validation files.
    pub fn has_validation_files(&self) -> bool {
        self.validation_tokens > 0 && self.heldout_below == 0
    }

    /// What the held-out and test streams add to the hashes: nothing if there are none.
    pub(crate) fn file_split_bytes(&self) -> Vec<u8> {
        match [self.validation_tokens, self.test_tokens] {
            [0, 0] => Vec::new(),
            counts => counts.map(u64::to_le_bytes).concat(),
        }
    }

    /// Checks the numbers against the `tokens` before the held-out stream.
    fn check(&self, tokens: u64) -> Result<(), DataError> {
        let Self { block_tokens, heldout_below, padding_tokens, .. } = *self;
        let is_text = self.has_streams() && block_tokens == 0;
        let (key, value, bounds) = if !is_text && !(2..=MAX_SEQ_LEN + 1).contains(&block_tokens) {
            ("block_tokens", block_tokens, "2 to 16777217")
        } else if heldout_below > 0 && !self.has_streams() {
            ("heldout_below", heldout_below, "0 if blocks are held out")
        } else if padding_tokens > 0 && (padding_tokens >= tokens || !self.has_streams()) {
            ("padding_tokens", padding_tokens, "below the training tokens of version 4")
        } else {
            return Ok(());
        };
        Err(DataError::OutOfRange { key, value, bounds })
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
    /// Number of tokens before the held-out stream.
    tokens: u64,
    /// Those among them that are held out, up to version 3.
    blocks: Option<HeldOutBlocks>,
    /// False if the held-out tokens must not be scored.
    pub has_heldout: bool,
    /// If so, it need not have a training sequence.
    pub is_for_validation: bool,
}

impl Split {
    /// Applies the rule to a corpus of `tokens`.
    pub fn new(rule: SplitRule, tokens: u64) -> Result<Self, DataError> {
        let tokens = tokens.saturating_sub(rule.validation_tokens).saturating_sub(rule.test_tokens);
        rule.check(tokens)?;
        let blocks = if rule.has_streams() { None } else { HeldOutBlocks::choose(rule, tokens)? };
        let least = rule.block_tokens.max(2);
        if tokens < least {
            return Err(DataError::TooLittleText { tokens, seq_len: least - 1, least });
        }
        Ok(Self { rule, tokens, blocks, has_heldout: true, is_for_validation: false })
    }

    /// The split of a dataset that a run only evaluates on: all but its test files are held out,
    /// unless it has validation files.
    pub fn for_validation(self) -> Self {
        let skipped = if self.rule.has_validation_files() { self.tokens } else { 0 };
        let validation_tokens = self.tokens + self.rule.validation_tokens - skipped;
        let rule = SplitRule { validation_tokens, ..self.rule };
        Self { rule, tokens: skipped, blocks: None, is_for_validation: true, ..self }
    }

    /// The same training sequences, and no held-out ones.
    pub fn without_heldout(self) -> Self {
        Self { has_heldout: false, ..self }
    }

    /// The length of the longest sequences that fit a block, if there are blocks.
    pub fn max_seq_len(&self) -> u64 {
        self.rule.block_tokens.checked_sub(1).unwrap_or(MAX_SEQ_LEN)
    }

    /// Number of sequences in `subset`. `seq_len` is from 1 to [`Self::max_seq_len`].
    pub fn count(&self, subset: Subset, seq_len: u64) -> u64 {
        let tokens = self.subset_tokens(subset);
        let count = match self.block_tokens(seq_len) {
            0 => tokens.saturating_sub(1) / seq_len,
            block => {
                let in_tail = (tokens % block).saturating_sub(1) / seq_len;
                tokens / block * ((block - 1) / seq_len) + in_tail
            }
        };
        let may_be_short = subset == Subset::HeldOut && self.rule.has_streams();
        count.max(u64::from(may_be_short && tokens > 1))
    }

    /// The inputs and targets of sequence `index` of `subset`, which is below [`Self::count`].
    /// Only the sequence of a held-out stream that has no whole one is shorter than `seq_len + 1`.
    pub fn sequence(&self, subset: Subset, mut index: u64, seq_len: u64) -> Range<u64> {
        if subset == Subset::HeldOut && self.rule.has_streams() {
            index = spread(index, self.count(subset, seq_len));
        }
        let offset = match self.block_tokens(seq_len) {
            0 => index * seq_len,
            block => {
                let per_block = (block - 1) / seq_len;
                index / per_block * block + index % per_block * seq_len
            }
        };
        let start = match (self.blocks, subset) {
            (Some(blocks), _) => blocks.locate(subset, offset),
            (None, Subset::Training) => offset,
            (None, Subset::HeldOut) => self.tokens + offset,
        };
        start..start + self.subset_tokens(subset).min(seq_len + 1)
    }

    /// The first token of training sequence `index`, which is below [`Self::num_train`].
    pub fn train_start(&self, index: u64, seq_len: u64) -> u64 {
        self.sequence(Subset::Training, index, seq_len).start
    }

    /// Number of training sequences.
    pub fn num_train(&self, seq_len: u64) -> u64 {
        self.count(Subset::Training, seq_len)
    }

    /// The tokens of a split, in order. The held-out tokens count as validation.
    pub fn ranges(&self, split: NamedSplit) -> Vec<Range<u64>> {
        let blocks = Vec::from_iter(self.blocks.iter().flat_map(HeldOutBlocks::ranges));
        let test = self.tokens + self.rule.validation_tokens;
        let mut ranges = Vec::new();
        match split {
            NamedSplit::Train => {
                let starts = [0].into_iter().chain(blocks.iter().map(|block| block.end));
                let ends = blocks.iter().map(|block| block.start).chain([self.tokens]);
                ranges.extend(starts.zip(ends).map(|(start, end)| start..end));
            }
            NamedSplit::Validation => {
                ranges = blocks;
                ranges.push(self.tokens..test);
            }
            NamedSplit::Test => ranges.push(test..test + self.rule.test_tokens),
        }
        ranges.retain(|range| !range.is_empty());
        ranges
    }

    fn subset_tokens(&self, subset: Subset) -> u64 {
        let in_blocks = self.blocks.map_or(0, |blocks| blocks.tokens());
        match subset {
            Subset::Training => self.tokens - in_blocks,
            Subset::HeldOut if self.has_heldout => in_blocks + self.rule.validation_tokens,
            Subset::HeldOut => 0,
        }
    }

    /// The size of the blocks that sequences stay in, or 0. Sequences that do not fill a block of
    /// chats go across the blocks, since they would otherwise never read its end.
    fn block_tokens(&self, seq_len: u64) -> u64 {
        let leaves_rest = !self.rule.block_tokens.saturating_sub(1).is_multiple_of(seq_len);
        if self.rule.has_streams() && leaves_rest { 0 } else { self.rule.block_tokens }
    }
}

/// A permutation of `0..count` whose first elements are spread evenly, however many they are: it
/// takes steps of about `count` divided by the golden ratio.
fn spread(index: u64, count: u64) -> u64 {
    let count = u128::from(count);
    let mut stride = (count * GOLDEN_RATIO) >> 64;
    while greatest_common_divisor(stride, count) > 1 {
        stride += 1;
    }
    (u128::from(index) * stride % count) as u64
}

pub(crate) fn greatest_common_divisor(a: u128, b: u128) -> u128 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}

/// The most predictions in a sequence.
pub(crate) const MAX_SEQ_LEN: u64 = 1 << 24;
/// Its fractional part, times 2^64.
const GOLDEN_RATIO: u128 = 0x9e37_79b9_7f4a_7c15;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_heldout_sequences_come_from_every_part_of_the_stream() {
        for count in (1..300).chain([1024, 30_030, 1 << 20]) {
            let mut order = Vec::from_iter((0..count).map(|index| spread(index, count)));
            if count >= 1024 {
                let eighth = |part| order[..32].iter().filter(|&it| it * 8 / count == part).count();
                assert!((0..8).all(|part| (3..=5).contains(&eighth(part))), "{count}");
            }
            order.sort_unstable();
            assert!(order.into_iter().eq(0..count), "{count}");
        }
    }

    #[test]
    fn a_short_heldout_stream_is_one_short_sequence() {
        let split = |validation_tokens| {
            Split::new(SplitRule { validation_tokens, ..SplitRule::default() }, 100).unwrap()
        };
        assert_eq!(
            [0, 1, 2, 17, 33].map(|it| split(it).count(Subset::HeldOut, 16)),
            [0, 0, 1, 1, 2]
        );
        assert_eq!(split(5).sequence(Subset::HeldOut, 0, 16), 95..100);
        assert_eq!(split(5).for_validation().count(Subset::HeldOut, 16), 1);
    }
}
