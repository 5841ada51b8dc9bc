//! The tokenizer that is given to a preparation, and its template.

use std::path::Path;

use neuroshard_base::crypto::{Domain, Hash};
use serde_json::Value;

use crate::input::{Input, MIN_CHAT_SEQ_LEN};
use crate::tokenization::end_token::read_side_file;
use crate::tokenization::unusable::Unusable;
use crate::{ChatTemplate, DataError, Options, Tokenizer};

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

pub(super) const CHATML: &str = "chatml";
/// The longest sequences of chats for a model whose context is unknown.
const USUAL_SEQ_LEN: u64 = 2048;
/// The same for a model with a long context. More would need much memory, so it must be asked for.
const LONG_SEQ_LEN: u64 = 8192;
