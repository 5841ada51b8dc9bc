//! What all other crates share: hashes, Merkle trees and signatures, counter-based random numbers,
//! atomic file writes, run metrics, and diagnostics.
//!
//! It knows nothing about tensors, models or the ledger, and opens no network connection.

pub mod address;
pub mod bounded_toml;
pub mod crypto;
pub mod diagnostic;
pub mod error_chain;
pub mod event;
pub mod files;
pub mod format;
pub mod json_lines;
pub mod limits;
pub mod metrics;
pub mod naming;
pub mod nearest;
pub mod rng;
pub mod shell;
pub mod timeout;
pub mod units;
pub mod validation;

/// The target of a position that does not count towards the loss, like PyTorch's `ignore_index`.
/// The data loader writes it, and the cross-entropy kernels skip it.
pub const IGNORE_INDEX: u32 = u32::MAX;
