//! The state machines of `protocol`: alone, and together in a simulated network.

mod bisection;
mod checks;
mod consensus;
mod deterrence;
mod federation;
mod golden;
mod hostile;
mod ledger;
mod moves;
mod mutations;
mod participant;
mod random;
mod replicas;
mod simulator;
mod steps;
#[path = "../../../../tests/support/sweep.rs"]
mod sweep;
