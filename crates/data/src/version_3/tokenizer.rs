//! Learns a byte-level BPE from the words of GPT-2's rule.

use std::path::Path;
use std::sync::mpsc::sync_channel;
use std::{panic, thread};

use neuroshard_base::crypto::{Domain, Hash};
use tokenizers::models::bpe::{BPE, BpeTrainer};
use tokenizers::pre_tokenizers::byte_level::ByteLevel;
use tokenizers::{
    AddedToken, DecoderWrapper, NormalizerWrapper, OffsetReferential, OffsetType,
    PostProcessorWrapper, PreTokenizedString, PreTokenizer, PreTokenizerWrapper, TokenizerImpl,
    Trainer,
};

use super::read::{Reader, Source};
use super::recipe::{NamedSplit, Options};
use super::scan::Scan;
use crate::input::{Item, chat_record};
use crate::tokenization::end_token;
use crate::{ChatTemplate, DataError, Tokenizer};

/// Learns from the first messages of the training files, and adds `chatml`. `path` is for errors.
pub(super) fn train_on_chats(
    path: &Path,
    sources: &[Source],
    options: &Options,
) -> Result<Tokenizer, DataError> {
    const SAMPLE_BYTES: u64 = 64 << 20;
    let mut sample = Vec::new();
    let mut bytes = 0;
    for source in sources.iter().filter(|source| source.entry.split == NamedSplit::Train) {
        let columns = source.chat_columns();
        let read = source.read_records(|record| {
            let chat = record.ok().and_then(|(_, it)| chat_record::parse(it, &columns).ok());
            for message in chat.iter().flat_map(|(chat, _)| &chat.messages) {
                let text = format!("{}\n{}", message.role, message.content_with_calls());
                let is_sampled = bytes < SAMPLE_BYTES;
                bytes += text.len() as u64;
                sample.extend(is_sampled.then_some(text));
            }
            Ok(())
        });
        match read {
            Err(DataError::Input { .. } | DataError::Row { .. }) => {}
            other => other?,
        }
    }
    let tokenizer = train(path, vocab_size(options, bytes), sample.into_iter(), 1)?;
    ChatTemplate::attach(Path::new("chatml"), path, tokenizer)
}

/// Learns from the training files, or from every n-th of their pieces if they exceed 1 GiB.
pub(super) fn train_on_text(
    path: &Path,
    scan: &Scan<'_>,
    options: &Options,
) -> Result<Tokenizer, DataError> {
    const SAMPLE_BYTES: u64 = 1 << 30;
    const LONG_WORDS_BYTES: u64 = 64 << 20;
    let inputs = scan.inputs.iter().flatten();
    let mut inputs = inputs.filter(|input| input.source.entry.split == NamedSplit::Train);
    let bytes: u64 = inputs.clone().map(|input| input.text_bytes).sum();
    thread::scope(|scope| {
        let (send, receive) = sync_channel(256);
        let reader = scope.spawn(move || {
            inputs.try_for_each(|input| {
                input.read_kept(Reader { chats: None }, &mut |item| match item {
                    Item::Text(piece) => send.send(piece).map_err(|_| DataError::Stopped),
                    _ => Ok(()),
                })
            })
        });
        let pieces = receive.into_iter().step_by(bytes.div_ceil(SAMPLE_BYTES).max(1) as usize);
        let long_parts_one_in = bytes.min(SAMPLE_BYTES).div_ceil(LONG_WORDS_BYTES);
        let tokenizer = train(path, vocab_size(options, bytes), pieces, long_parts_one_in);
        match reader.join().unwrap_or_else(|panic| panic::resume_unwind(panic)) {
            Ok(()) | Err(DataError::Stopped) => tokenizer,
            Err(error) => Err(error),
        }
    })
}

fn vocab_size(options: &Options, text_bytes: u64) -> usize {
    match options.vocab_size {
        0 => 512 << (text_bytes >> 14).max(1).ilog(8).min(6),
        given => given,
    }
}

fn train(
    path: &Path,
    vocab_size: usize,
    pieces: impl Iterator<Item = String> + Send,
    long_parts_one_in: u64,
) -> Result<Tokenizer, DataError> {
    let fail =
        |e: tokenizers::Error| DataError::Tokenizer { path: path.into(), reason: e.to_string() };
    let byte_level = ByteLevel::new(false, false, true);
    let mut trainer = BpeTrainer::builder()
        .show_progress(false)
        .vocab_size(vocab_size)
        .min_frequency(2)
        .initial_alphabet(ByteLevel::alphabet().into_iter().collect())
        .special_tokens(vec![AddedToken::from("<|endoftext|>", true)])
        .build();
    trainer
        .feed(pieces, |piece| split_words(byte_level, piece, long_parts_one_in))
        .map_err(fail)?;
    let mut model = BPE::default();
    let special_tokens = trainer.train(&mut model).map_err(fail)?;
    let mut learned = Learned::new(model);
    learned.with_pre_tokenizer(Some(byte_level)).with_decoder(Some(byte_level));
    learned.add_special_tokens(&special_tokens);
    let json = learned.to_string(true).map_err(fail)?;
    Tokenizer::build(path, json.into_bytes(), |inner| end_token::find(inner, &[]))
}

type Learned = TokenizerImpl<
    BPE,
    NormalizerWrapper,
    PreTokenizerWrapper,
    PostProcessorWrapper,
    DecoderWrapper,
>;

/// A very long word is cut into parts, and their hashes choose one of `long_parts_one_in`.
fn split_words(
    byte_level: ByteLevel,
    piece: &str,
    long_parts_one_in: u64,
) -> tokenizers::Result<Vec<String>> {
    const MAX_WORD_BYTES: usize = 2048;
    let is_chosen = |part: &str| {
        let hash = Hash::digest(Domain::Document, part.as_bytes());
        let number = hash.as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        number.is_multiple_of(long_parts_one_in.max(1))
    };
    let mut words = PreTokenizedString::from(piece);
    byte_level.pre_tokenize(&mut words)?;
    let mut parts = Vec::new();
    for (word, ..) in words.get_splits(OffsetReferential::Original, OffsetType::Byte) {
        let mut rest = word;
        while !rest.is_empty() {
            let (part, later) = rest.split_at(rest.floor_char_boundary(MAX_WORD_BYTES));
            if word.len() <= MAX_WORD_BYTES || is_chosen(part) {
                parts.push(part.to_owned());
            }
            rest = later;
        }
    }
    Ok(parts)
}
