//! Update compression, the drift limit, snapshots, coded steps, and Merkle openings of the history.

mod codec;
mod drift;
#[allow(dead_code, reason = "shared with the tests of the ledger")]
#[path = "../../../protocol/tests/protocol/federation.rs"]
mod federation;
mod mutations;
mod sequences;
mod snapshot;
mod steps;
