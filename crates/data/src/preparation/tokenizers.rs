//! The tokenizer of a preparation: the one that is given, or one that is trained on the inputs.

use std::path::Path;

use neuroshard_base::crypto::{Domain, Hash};
use serde_json::Value;

use super::encode::read_kept_documents;
use super::prepare::PrepareStage;
use super::scan::ScannedInput;
use crate::input::{Input, Item, MIN_CHAT_SEQ_LEN, NamedSplit, ReadOptions};
use crate::tokenization::end_token::read_side_file;
use crate::tokenization::training::TokenizerTrainer;
use crate::tokenization::unusable::Unusable;
use crate::{ChatTemplate, DataError, Manifest, Options, Tokenizer};

pub(super) fn given_tokenizer(options: &Options) -> Result<Option<Tokenizer>, DataError> {
    let load = |path| load_with_special_end(path, options.end_token.as_deref());
    let attach = |path| match &options.chat_template {
        Some(choice) => ChatTemplate::attach(choice, path, load(path)?),
        None => load(path),
    };
    options.tokenizer.as_deref().map(attach).transpose()
}

/// Exports make the end token a stop token. So an ordinary one would end answers wherever they have
/// its text, and is refused unless the tokenizer's own files name it.
fn load_with_special_end(path: &Path, end: Option<&str>) -> Result<Tokenizer, DataError> {
    let tokenizer = Tokenizer::load_pretrained(path, end)?;
    let token = tokenizer.end_of_text();
    let is_own =
        || Tokenizer::load_pretrained(path, None).is_ok_and(|it| it.end_of_text() == token);
    match end {
        Some(end) if !tokenizer.special_tokens().contains(token) && !is_own() => {
            Err(Unusable::OrdinaryEndToken(end.into()).in_file(path))
        }
        _ => Ok(tokenizer),
    }
}

/// Gives the tokenizer of `options` a template, unless it has one: that next to its file, or else
/// `chatml` if the options allow it. `first` is an input that needs it.
pub(super) fn with_template(
    tokenizer: Tokenizer,
    options: &Options,
    first: &Input,
) -> Result<Tokenizer, DataError> {
    let Some(path) = options.tokenizer.as_deref().filter(|_| tokenizer.template().is_none()) else {
        return Ok(tokenizer);
    };
    match ChatTemplate::next_to(path)? {
        Some(template) => tokenizer.with_template(template),
        None if options.add_missing_template => {
            ChatTemplate::attach(Path::new(CHATML), path, tokenizer)
        }
        None => Err(first.lacks_template()),
    }
}

/// The hash of everything that renders the chats of `tokenizer`.
pub(super) fn template_hash(tokenizer: &Tokenizer) -> Option<Hash> {
    let mut bytes = tokenizer.settings_json()?;
    // The settings name the end token, which `--end-token` changes without the template's variable.
    let end = tokenizer.token_text(tokenizer.end_of_text());
    let own = tokenizer.template()?.token("eos_token").filter(|own| Some(*own) != end.as_deref());
    bytes.extend(own.unwrap_or_default().bytes());
    Some(Hash::digest(Domain::Tokenizer, &bytes))
}

/// [`Options::max_seq_len`] or its default.
pub(super) fn max_seq_len(options: &Options) -> u64 {
    let context = || {
        let config = read_side_file(options.tokenizer.as_ref()?, "config.json").ok()??;
        serde_json::from_slice::<Value>(&config).ok()?["max_position_embeddings"].as_u64()
    };
    let of_model = || context().map(|context| context.clamp(MIN_CHAT_SEQ_LEN, LONG_SEQ_LEN));
    options.max_seq_len.or_else(of_model).unwrap_or(USUAL_SEQ_LEN)
}

/// Trains on the first [`TRAIN_BYTES`] of the messages in the train split, and adds `chatml`.
pub(super) fn train_on_chats(
    out: &Path,
    inputs: &[Input],
    options: &Options,
) -> Result<Tokenizer, DataError> {
    let mut trainer = TokenizerTrainer::new();
    let mut total_bytes = 0;
    for input in inputs.iter().filter(|input| input.split.is_train()) {
        input.read_messages(|text| {
            if total_bytes < TRAIN_BYTES {
                trainer.feed(text.to_owned());
            }
            total_bytes += text.len() as u64;
        })?;
    }
    let path = &out.join(Manifest::TOKENIZER_FILE);
    let tokenizer = trainer.finish(path, vocab_size(options, total_bytes), &CHATML_TOKENS)?;
    ChatTemplate::attach(Path::new(CHATML), path, tokenizer)
}

/// Trains on the train split, or on every n-th piece so that about [`TRAIN_BYTES`] are read.
pub(super) fn train_tokenizer(
    out: &Path,
    inputs: &[Input],
    found: &[ScannedInput],
    read_options: ReadOptions<'_>,
    options: &Options,
    report: &(dyn Fn(PrepareStage, u64) + Sync),
) -> Result<Tokenizer, DataError> {
    let count = inputs.partition_point(|input| input.split == NamedSplit::Train);
    let inputs = &inputs[..count];
    let found = &found[..count];
    let total_bytes: u64 = found.iter().map(|f| f.text_bytes).sum();
    let stride = total_bytes.div_ceil(TRAIN_BYTES).max(1);
    let mut trainer = TokenizerTrainer::new();
    let mut pieces = 0u64;
    let mut done_bytes = 0;
    read_kept_documents(inputs, found, read_options, &mut |item| {
        done_bytes += item.bytes();
        report(PrepareStage::TrainTokenizer, done_bytes);
        if let Item::Text(piece) = item {
            if pieces.is_multiple_of(stride) {
                trainer.feed(piece);
            }
            pieces += 1;
        }
        Ok(())
    })?;
    report(PrepareStage::MergePairs, 0);
    trainer.finish(&out.join(Manifest::TOKENIZER_FILE), vocab_size(options, total_bytes), &[])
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

const CHATML: &str = "chatml";
const CHATML_TOKENS: [&str; 2] = ["<|im_start|>", "<|im_end|>"];
/// The longest sequences of chats for a model whose context is unknown.
const USUAL_SEQ_LEN: u64 = 2048;
/// The same for a model with a long context. More would need much memory, so it must be asked for.
const LONG_SEQ_LEN: u64 = 8192;
/// About how many bytes of text are used to train the tokenizer.
const TRAIN_BYTES: u64 = 1 << 30;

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
