//! The parts of the ledger's state. Each keeps its own invariants, and none refers to the ledger.

pub mod accounts;
pub mod clocks;
pub mod convictions;
pub mod credits;
pub mod deposits;
pub mod pending;
pub mod proposals;
pub mod restore_points;
pub mod rounds;
pub mod spans;
pub mod trainers;
