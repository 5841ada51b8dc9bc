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

/// Learns from all training text, or from every n-th part so that about [`TEXT_BYTES`] are used.
pub(super) fn learn_from_text(
    out: &Path,
    Survey { inputs, found, .. }: &Survey,
    read_options: ReadOptions<'_>,
    options: &Options,
    report: &dyn Fn(PrepareStage, u64),
) -> Result<Tokenizer, DataError> {
    let path = out.join(Manifest::TOKENIZER_FILE);
    if options.vocab_size == crate::MIN_VOCAB {
        return TokenizerTrainer::new().finish(&path, options.vocab_size, &[]);
    }
    let found = &found[..inputs.partition_point(|input| input.split.is_train())];
    let total_bytes: u64 = found.iter().map(|found| found.text_bytes).sum();
    let stride = total_bytes.div_ceil(TEXT_BYTES).max(1);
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
    let mut trainer = TokenizerTrainer::new();
    let mut done_bytes = 0;
    let keep = |sample, _| Ok(sample);
    read_in_order(group_inputs(found), EARLY_SAMPLES, read, keep, &mut |sample: Sample| {
        let Sample { texts, read_bytes } = sample;
        texts.into_iter().for_each(|text| trainer.feed(text));
        done_bytes += read_bytes;
        report(PrepareStage::TrainTokenizer, done_bytes);
        Ok(())
    })?;
    report(PrepareStage::MergePairs, 0);
    trainer.finish(&path, vocab_size(options, total_bytes), &[])
}

/// The texts that are chosen from some bytes of the inputs.
#[derive(Default)]
struct Sample {
    texts: Vec<String>,
    read_bytes: u64,
}

/// Learns from the first [`TEXT_BYTES`] of the training chats' messages, and adds `chatml`.
pub(super) fn learn_from_chats(
    out: &Path,
    inputs: &[Input],
    options: &Options,
) -> Result<Tokenizer, DataError> {
    let heldout_below = find_threshold(inputs, options)?;
    let mut trainer = TokenizerTrainer::new();
    let mut total_bytes = 0;
    for input in inputs.iter().filter(|input| input.split.is_train()) {
        input.read_parsed_chats(|chat| {
            let is_trained = Conversation::new(chat).key >= heldout_below;
            for message in &chat.messages {
                let text = format!("{}\n{}", message.role, message.content_with_calls());
                total_bytes += text.len() as u64;
                if is_trained && total_bytes <= TEXT_BYTES {
                    trainer.feed(text);
                }
            }
        })?;
    }
    let path = &out.join(Manifest::TOKENIZER_FILE);
    let tokenizer = trainer.finish(path, vocab_size(options, total_bytes), &CHATML_TOKENS)?;
    ChatTemplate::attach(Path::new(CHATML), path, tokenizer)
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

/// The vocabulary that `options` ask for, or else one that suits the amount of text. A larger one
/// has tokens that are too rare to learn, and makes every step slower.
fn vocab_size(options: &Options, text_bytes: u64) -> usize {
    if options.vocab_size > 0 {
        return options.vocab_size;
    }
    // 1,024 from 128 KiB, and twice as many for eight times the text.
    let doublings = (text_bytes >> 14).max(1).ilog(8);
    512 << doublings.min(6)
}

const CHATML_TOKENS: [&str; 2] = ["<|im_start|>", "<|im_end|>"];
/// About how many bytes of text are used.
const TEXT_BYTES: u64 = 1 << 30;
const SAMPLE_BYTES: u64 = 1 << 20;
const EARLY_SAMPLES: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_vocabulary_grows_with_the_text() {
        let sizes = [0, 100_000, 200_000, 1_200_000, 15_000_000, 1 << 30, u64::MAX];
        let found = sizes.map(|bytes| vocab_size(&Options::default(), bytes));
        assert_eq!(found, [512, 512, 1024, 2048, 4096, 16384, 32768]);
        assert_eq!(vocab_size(&Options { vocab_size: 300, ..Options::default() }, 1 << 30), 300);
    }
}
