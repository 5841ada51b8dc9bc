//! The state machines of `protocol`: alone, and together in a simulated network.

mod bisection;
mod consensus;
mod federation;
mod frozen;
mod hostile;
mod known_vulnerabilities;
mod ledger;
mod moves;
mod mutations;
mod network;
mod participant;
mod replicas;
mod simulator;
#[path = "../../../../tests/support/sweep.rs"]
mod sweep;
