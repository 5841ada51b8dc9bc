//! Detection of silent data corruption, and of stragglers (docs/internals/self-checks.md).
//!
//! * `memory.rs`: checksums find every bit flip in weights and optimizer state.
//! * `spot_check.rs`: some steps are computed twice, and `verdict.rs` names the rank that differs.
//! * `recovery.rs`: a run rolls back to a verified checkpoint.
//!
//! Every decision follows from numbers that all ranks have gathered, so all make the same one. No
//! check changes a result.

pub(crate) mod checksums;
pub(crate) mod fault;
pub(crate) mod memory;
pub(crate) mod recovery;
pub(crate) mod spot_check;
pub(crate) mod straggler;
mod verdict;
