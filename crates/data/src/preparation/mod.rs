//! From input files to a prepared dataset: scan, split, tokenize, and write shards.

pub(crate) mod attribution;
pub(crate) mod conversation;
mod cutting;
mod encode;
pub(crate) mod frame;
pub(crate) mod glance;
mod in_order;
pub(crate) mod inputs;
pub(crate) mod left_out;
pub(crate) mod options;
mod packing;
mod parts;
pub(crate) mod prepare;
mod scan;
pub(crate) mod shard_writer;
pub(crate) mod shared_tokenizer;
mod spill;
pub(crate) mod staging;
mod stream_writer;
mod survey;
pub(crate) mod text;
mod threshold;
pub(crate) mod tokenizers;
mod vocabulary;
