//! Federations with real sockets and real processes: nodes, trainers, and both together.

mod lab;
mod localnet;
mod member_trainer;
mod network;

#[path = "../support/program.rs"]
mod program;
