//! The library API: everything that the command line does, without flags or printing.

mod arithmetic;
mod device;
mod error;
mod ranks;
mod setup;

pub(crate) use arithmetic::{all_prefer_amx, warn_of_amx};
pub(crate) use device::open_device;
pub(crate) use error::Blame;
pub use error::Error;
pub use ranks::Rank;
pub(crate) use ranks::RankMesh;
pub(crate) use setup::{attachments, check_vocab, deadline, plan_for};
pub(crate) use setup::{memory_of_ranks, place_in_memory, place_layers};

/// Name of the tokenizer file in a checkpoint.
pub(crate) const TOKENIZER_FILE: &str = "tokenizer.json";
