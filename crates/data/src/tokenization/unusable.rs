//! The reasons for rejecting a tokenizer.

use std::path::Path;

use neuroshard_base::naming::named;

use super::supported::MAX_ADDED_TOKEN_BYTES;
use super::tokenizer::MAX_VOCAB;
use crate::DataError;

/// Why a `tokenizer.json` cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unusable {
    #[error("not a tokenizer.json: {0}")]
    Parse(tokenizers::Error),
    #[error("is {0}; only byte-level BPE is supported (as in GPT-2, Llama 3 and Qwen)")]
    Model(&'static str),
    #[error("has dropout, so tokenization is not deterministic; set it to null")]
    Dropout,
    #[error(
        "its {0} has the unsupported or repeated step {1:?}; a byte-level BPE that round-trips \
         every text is needed"
    )]
    Step(&'static str, String),
    #[error("its post_processor adds unknown tokens, or too many; set it to null")]
    PostProcessor,
    #[error(
        "has an added token or unk_token of more than {MAX_ADDED_TOKEN_BYTES} bytes; remove it"
    )]
    LongToken,
    #[error("has an added token of white space, which rstrip would overlap; set rstrip to false")]
    StrippedToken,
    #[error("token {0}: at most {MAX_VOCAB} are supported")]
    TooLarge(u32),
    #[error("several tokens have the ID {0}, so decoding is ambiguous; restore the file")]
    DuplicateId(u32),
    #[error(
        "does not round-trip every text: it changes letters or spaces (see its \
         add_prefix_space), or lacks bytes; a byte-level BPE is needed"
    )]
    Lossy,
    #[error(
        "has no token {0:?} ({end_token})",
        end_token = named("end_token")
    )]
    NoSuchToken(String),
    #[error(
        "its token {0:?} is ordinary text; name a special token with {end_token}",
        end_token = named("end_token")
    )]
    OrdinaryEndToken(String),
    #[error(
        "has no known end-of-document token; name one with prepare {end_token} TEXT, or as \
         eos_token in a tokenizer_config.json next to the file. Its special tokens: {0:?}",
        end_token = named("end_token")
    )]
    NoEndToken(Vec<String>),
    #[error("{0} next to it is not valid JSON: {1}; restore it")]
    Settings(&'static str, serde_json::Error),
    #[error("{0} next to it is too large for a settings file; restore it")]
    LargeSettings(&'static str),
}

impl Unusable {
    /// The error for the tokenizer at `path`.
    pub fn in_file(self, path: &Path) -> DataError {
        DataError::Tokenizer { path: path.into(), reason: self.to_string() }
    }
}
