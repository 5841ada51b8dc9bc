//! Founds a federation, either from scratch or as the successor of one that has halted.
//!
//! `target` resolves a request into settings, and `genesis` writes the genesis file with its
//! `corpora`. `predecessor` reads the halted federation, and `inheritance` derives the funds and
//! grants that carry over. `lasting_state` hands on a member's own files.

mod claim;
mod corpora;
mod fit;
mod genesis;
mod inheritance;
mod lasting_state;
mod model_settings;
mod predecessor;
mod target;

pub use genesis::{Founder, GenesisConfig};
pub use predecessor::Predecessor;
pub use target::{FederationTarget, TextStore, preview_genesis};
