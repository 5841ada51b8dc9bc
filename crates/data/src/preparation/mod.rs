//! From input files to a prepared dataset: scan, split, tokenize, and write shards.

pub(crate) mod attribution;
pub(crate) mod encode;
pub(crate) mod glance;
pub(crate) mod inputs;
pub(crate) mod left_out;
pub(crate) mod options;
pub(crate) mod prepare;
pub(crate) mod scan;
pub(crate) mod shard_writer;
pub(crate) mod shuffle;
pub(crate) mod split;
pub(crate) mod staging;
pub(crate) mod survey;
pub(crate) mod text;
pub(crate) mod tokenizers;
