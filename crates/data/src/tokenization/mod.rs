//! Byte-level BPE tokenizers, and their special tokens.

pub(crate) mod end_token;
pub(crate) mod side_files;
pub(crate) mod special_tokens;
mod supported;
pub(crate) mod text_stream;
mod token_lengths;
pub(crate) mod tokenizer;
pub(crate) mod tokenizer_training;
pub(crate) mod unusable;
mod word_cache;
