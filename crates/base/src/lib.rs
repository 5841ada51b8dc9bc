//! What all other crates share.
//!
//! * [`crypto`]: BLAKE3 hashes, Merkle trees, Ed25519 keys and signatures. [`rng`]: counter-based
//!   random numbers.
//! * [`files`]: atomic writes, retries of file errors, directory locks, and access to rank 0's
//!   files.
//! * [`timeout`]: the limit on outages of file servers and links. [`limits`]: those on threads.
//! * [`metrics`]: the run directory, `metrics.jsonl` and TensorBoard events. [`json_lines`]: the
//!   reader of such logs.
//! * [`mod@format`]: the one reader of versioned JSON and TOML files, with their migrations.
//!   [`bounded_toml`]: parses untrusted TOML with a limit on its depth.
//! * [`event`]: an event in words. [`diagnostic`]: a failure as plain data, with its remedy and who
//!   is at fault. [`naming`]: how a message names a setting or an option.
//! * [`error_chain`], [`nearest`], [`validation`]: causes as text, suggestions for typos, and lists
//!   of invalid settings.
//! * [`address`], [`shell`], [`units`]: addresses of nodes, quoting, and formats of numbers.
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

// Only for its features, with which the program and the tests share one build of the libraries.
use getrandom as _;
