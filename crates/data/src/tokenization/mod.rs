//! Byte-level BPE tokenizers, and their special tokens.

mod byte_level;
mod encoder;
pub(crate) mod end_token;
pub(crate) mod side_files;
pub(crate) mod special_tokens;
mod splitter;
mod supported;
pub(crate) mod text_stream;
mod token_lengths;
pub(crate) mod tokenizer;
pub(crate) mod training;
pub(crate) mod unusable;
