//! The state machines of `protocol`: alone, and together in a simulated network.

mod agents;
mod amendments;
mod audits;
mod bisection;
mod blocks;
mod consensus;
mod data_division;
mod disputes;
mod economy;
mod federation;
mod frozen;
mod game;
mod growth;
mod hostile;
mod known_vulnerabilities;
mod ledger;
mod ledger_attacks;
mod ledger_steps;
mod moves;
mod mutations;
mod network;
mod participant;
mod private_members;
mod probation;
mod replicas;
mod simulator;
#[path = "../../../../tests/support/sweep.rs"]
mod sweep;
