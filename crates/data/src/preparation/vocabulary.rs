//! Learns a tokenizer from the text that is trained on, without what is held out.

use std::ops::Range;
use std::path::Path;

use super::conversation::Conversation;
use super::frame::Frame;
use super::in_order::{Sink, read_in_order};
use super::parts::{Part, group_inputs, read_parts};
use super::prepare::PrepareStage;
use super::survey::Survey;
use super::threshold::LowestKeys;
use super::tokenizers::CHATML;
use crate::input::{Input, Item, ReadOptions};
use crate::tokenization::training::TokenizerTrainer;
use crate::{ChatTemplate, DataError, Manifest, NamedSplit, Options, Tokenizer};

/// Learns the tokenizer of a single corpus of text.
pub(super) fn learn_from_text(
    out: &Path,
    survey: &Survey,
    read_options: ReadOptions<'_>,
    options: &Options,
    report: &dyn Fn(PrepareStage, u64),
) -> Result<Tokenizer, DataError> {
    let mut learner = Learner::new(options.vocab_size, TEXT_BYTES);
    if options.vocab_size != crate::MIN_VOCAB {
        let report_bytes = |done_bytes| report(PrepareStage::TrainTokenizer, done_bytes);
        learner.read_text(survey, read_options, &report_bytes)?;
        report(PrepareStage::MergePairs, 0);
    }
    learner.finish(&out.join(Manifest::TOKENIZER_FILE))
}

/// Learns the tokenizer of a single corpus of chats, and adds `chatml`.
pub(super) fn learn_from_chats(
    out: &Path,
    inputs: &[Input],
    options: &Options,
) -> Result<Tokenizer, DataError> {
    let mut learner = Learner::new(options.vocab_size, TEXT_BYTES);
    learner.read_chats(inputs, options)?;
    let path = &out.join(Manifest::TOKENIZER_FILE);
    ChatTemplate::attach(Path::new(CHATML), path, learner.finish(path)?)
}

/// Reads one corpus after the other.
pub(super) struct Learner {
    trainer: TokenizerTrainer,
    /// As [`Options::vocab_size`].
    vocab_size: usize,
    /// About how much it takes of each corpus.
    limit_bytes: u64,
    /// All text of the training files so far.
    total_bytes: u64,
    has_chats: bool,
}

impl Learner {
    pub fn new(vocab_size: usize, limit_bytes: u64) -> Self {
        let trainer = TokenizerTrainer::new();
        Self { trainer, vocab_size, limit_bytes, total_bytes: 0, has_chats: false }
    }

    /// Takes all training text, or every n-th part of it. `report` gets the bytes that are read.
    pub fn read_text(
        &mut self,
        Survey { inputs, found, .. }: &Survey,
        read_options: ReadOptions<'_>,
        report: &dyn Fn(u64),
    ) -> Result<(), DataError> {
        let found = &found[..inputs.partition_point(|input| input.split.is_train())];
        let total_bytes: u64 = found.iter().map(|found| found.text_bytes).sum();
        self.total_bytes += total_bytes;
        let stride = total_bytes.div_ceil(self.limit_bytes).max(1);
        let read = |indices: Range<usize>, send: Sink<'_, Sample>| {
            let mut sample = Sample::default();
            let mut count = indices.start as u64;
            for index in indices {
                let add = &mut |Part { split, item, .. }| {
                    sample.read_bytes += item.bytes();
                    if let (NamedSplit::Train, Item::Text(text)) = (split, item) {
                        sample.texts.extend(count.is_multiple_of(stride).then_some(text));
                        count += 1;
                    }
                    let is_full = sample.read_bytes >= SAMPLE_BYTES * stride;
                    if is_full { send(std::mem::take(&mut sample)) } else { Ok(()) }
                };
                read_parts(&inputs[index], &found[index], read_options, &Frame::default(), add)?;
            }
            send(sample)
        };
        let mut done_bytes = 0;
        let keep = |sample, _| Ok(sample);
        read_in_order(group_inputs(found), EARLY_SAMPLES, read, keep, &mut |sample: Sample| {
            let Sample { texts, read_bytes } = sample;
            texts.into_iter().for_each(|text| self.trainer.feed(text));
            done_bytes += read_bytes;
            report(done_bytes);
            Ok(())
        })
    }

    /// Takes the first messages of the training chats.
    pub fn read_chats(&mut self, inputs: &[Input], options: &Options) -> Result<(), DataError> {
        let heldout_below = find_threshold(inputs, options)?;
        let mut total_bytes = 0;
        for input in inputs.iter().filter(|input| input.split.is_train()) {
            input.read_parsed_chats(|chat| {
                let is_trained = Conversation::new(chat).key >= heldout_below;
                for message in &chat.messages {
                    let text = format!("{}\n{}", message.role, message.content_with_calls());
                    total_bytes += text.len() as u64;
                    if is_trained && total_bytes <= self.limit_bytes {
                        self.trainer.feed(text);
                    }
                }
            })?;
        }
        self.total_bytes += total_bytes;
        self.has_chats = true;
        Ok(())
    }

    /// The tokenizer, with the tokens of `chatml` if there were chats. `path` is for errors.
    pub fn finish(self, path: &Path) -> Result<Tokenizer, DataError> {
        let special = if self.has_chats { &CHATML_TOKENS[..] } else { &[] };
        self.trainer.finish(path, vocab_size(self.vocab_size, self.total_bytes), special)
    }
}

/// The texts that are chosen from some bytes of the inputs.
#[derive(Default)]
struct Sample {
    texts: Vec<String>,
    read_bytes: u64,
}

/// The threshold that the scan of these chats will find, once there is a tokenizer for it.
fn find_threshold(inputs: &[Input], options: &Options) -> Result<u64, DataError> {
    let mut lowest = LowestKeys::default();
    let mut has_validation = false;
    for input in inputs.iter().filter(|input| input.split != NamedSplit::Test) {
        input.read_parsed_chats(|chat| {
            let Conversation { key, bytes } = Conversation::new(chat);
            lowest.add(key, bytes);
            has_validation |= !input.split.is_train();
        })?;
    }
    Ok(if has_validation { 0 } else { lowest.threshold(options.heldout_one_in) })
}

/// The vocabulary that is `wanted`, or for 0 one that suits the amount of text. A larger one
/// has tokens that are too rare to learn, and makes every step slower.
fn vocab_size(wanted: usize, text_bytes: u64) -> usize {
    if wanted > 0 {
        return wanted;
    }
    // 1,024 from 128 KiB, and twice as many for eight times the text.
    let doublings = (text_bytes >> 14).max(1).ilog(8);
    512 << doublings.min(6)
}

const CHATML_TOKENS: [&str; 2] = ["<|im_start|>", "<|im_end|>"];
/// About how many bytes of text are used.
pub(super) const TEXT_BYTES: u64 = 1 << 30;
const SAMPLE_BYTES: u64 = 1 << 20;
const EARLY_SAMPLES: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_vocabulary_grows_with_the_text() {
        let sizes = [0, 100_000, 200_000, 1_200_000, 15_000_000, 1 << 30, u64::MAX];
        let found = sizes.map(|bytes| vocab_size(0, bytes));
        assert_eq!(found, [512, 512, 1024, 2048, 4096, 16384, 32768]);
        assert_eq!(vocab_size(300, 1 << 30), 300);
    }
}
