//! Packs the tokenized chats into blocks of one sequence each.
//!
//! The chats of a split are shuffled, because files are often sorted by label or by source. Each
//! window of that order is packed by best fit, long chats first, and its blocks are shuffled.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;

use super::spill::Spill;
use super::staging::Place;
use super::stream_writer::{StreamWriter, Streams};
use crate::{DataError, MASKED, NamedSplit, Permutation, Tokenizer, token_id};

/// An example of a chat, whose tokens wait in a [`Spill`].
#[derive(Clone, Debug)]
pub(super) struct SpilledChat {
    pub tokens: Range<u64>,
    /// The key of its conversation.
    pub key: u64,
    /// The line or row of its record.
    pub number: u64,
    /// The index of its first token that counts in the loss.
    pub first_target: u32,
    /// Whether it is the example of its record whose answer begins earliest.
    pub is_earliest: bool,
}

/// The chats of a dataset.
pub(super) struct Chats {
    pub spill: Spill,
    /// The place of each in `spill`, by split. None is longer than `seq_len`.
    pub places: [Vec<Range<u64>>; 3],
    pub seq_len: u64,
}

impl Chats {
    /// Writes all three streams, in the order of `seed`. `progress` receives the share done.
    pub fn write(
        &self,
        writer: &mut StreamWriter<'_>,
        separator: u32,
        seed: u64,
        progress: &dyn Fn(f64),
    ) -> Result<Streams, DataError> {
        let block_tokens = self.seq_len + 1;
        let mut tokens = [0; 3];
        let mut done = 0;
        for split in NamedSplit::ALL {
            for window in self.windows(split, seed) {
                let blocks = pack(window, block_tokens);
                for chats in shuffled(&blocks, seed) {
                    let place = Place { input: 0, part: tokens[split as usize] / block_tokens };
                    if !split.is_train() {
                        writer.write_other(&self.read_block(chats, separator)?)?;
                    } else if place >= writer.start() {
                        writer.write_training(&self.read_block(chats, separator)?, place)?;
                    }
                    tokens[split as usize] += block_tokens;
                    done += chats.len();
                }
                progress(done as f64 / self.places.iter().map(Vec::len).sum::<usize>() as f64);
            }
        }
        let training = &self.places[NamedSplit::Train as usize];
        let [training_tokens, validation_tokens, test_tokens] = tokens;
        Ok(Streams {
            validation_tokens,
            test_tokens,
            padding_tokens: training_tokens - training.iter().map(packed_tokens).sum::<u64>(),
            training_documents: training.len() as u64,
            separator: Some(separator),
        })
    }

    /// A masked token that is in no chat: the end of text, or else the lowest. Many templates end
    /// every turn with the former. A byte-level vocabulary has bytes that never occur in UTF-8.
    /// `dir` is for errors.
    pub fn separator(&self, tokenizer: &Tokenizer, dir: &Path) -> Result<u32, DataError> {
        let vocab_size = tokenizer.vocab_size();
        let mut occurs_masked = vec![false; vocab_size];
        for tokens in self.spill.chunks() {
            for token in tokens? {
                occurs_masked[token_id(token) as usize] |= token & MASKED != 0;
            }
        }
        let mut candidates = [tokenizer.end_of_text()].into_iter().chain(0..vocab_size as u32);
        let unused = candidates.find(|&token| !occurs_masked[token as usize]);
        unused.map(|token| token | MASKED).ok_or_else(|| DataError::Input {
            path: dir.to_owned(),
            reason: "the prompts use every token, so none can separate the chats; add a padding \
                     token to the tokenizer"
                .into(),
        })
    }

    /// The chats of `split` in a random order, in windows that fill [`WINDOW_BLOCKS`].
    fn windows(&self, split: NamedSplit, seed: u64) -> impl Iterator<Item = Vec<&Range<u64>>> {
        let mut chats = shuffled(&self.places[split as usize], seed);
        let window_tokens = WINDOW_BLOCKS * (self.seq_len + 1);
        std::iter::from_fn(move || {
            let mut window = Vec::new();
            let mut tokens = 0;
            while tokens < window_tokens
                && let Some(chat) = chats.next()
            {
                tokens += packed_tokens(chat);
                window.push(chat);
            }
            (tokens > 0).then_some(window)
        })
    }

    fn read_block(&self, chats: &[&Range<u64>], separator: u32) -> Result<Vec<u32>, DataError> {
        let mut block = Vec::with_capacity(self.seq_len as usize + 1);
        for &chat in chats {
            block.extend(self.spill.read(chat.clone())?);
            block.push(separator);
        }
        block.resize(self.seq_len as usize + 1, separator);
        Ok(block)
    }
}

/// The chats of each block. Each goes into the block that it leaves the least room in.
fn pack(mut chats: Vec<&Range<u64>>, block_tokens: u64) -> Vec<Vec<&Range<u64>>> {
    // Short chats keep their random order. Sorted, each block would have chats of only one kind.
    chats.sort_by_key(|chat| Reverse(packed_tokens(chat).max(block_tokens / 4)));
    let mut blocks: Vec<Vec<_>> = Vec::new();
    let mut by_room = BTreeSet::new();
    for chat in chats {
        let tokens = packed_tokens(chat);
        let best = by_room.range((tokens, 0)..).next().copied();
        let (room, index) = best.unwrap_or((block_tokens, blocks.len()));
        by_room.remove(&(room, index));
        by_room.insert((room - tokens, index));
        blocks.resize_with(blocks.len().max(index + 1), Vec::new);
        blocks[index].push(chat);
    }
    blocks
}

/// The tokens of a chat with its separator.
fn packed_tokens(chat: &Range<u64>) -> u64 {
    chat.end - chat.start + 1
}

fn shuffled<T>(items: &[T], seed: u64) -> impl Iterator<Item = &T> {
    let order = Permutation::new(items.len() as u64, seed, SHUFFLE_EPOCH);
    (0..).map_while(move |position| items.get(order.get(position)? as usize))
}

/// With this many, the last block of a window adds next to no padding.
const WINDOW_BLOCKS: u64 = 1024;
/// No run reaches this epoch, so the order is independent of a loader's with the same seed.
const SHUFFLE_EPOCH: u64 = (1 << 48) - 1;
