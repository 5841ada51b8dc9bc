//! Federations with real sockets and real processes: nodes, trainers, and both together.

#[allow(dead_code, reason = "the tests of the program use the rest")]
#[path = "../support/chats.rs"]
mod chat_data;
mod corpora;
#[path = "../support/damage.rs"]
mod damage;
mod demo;
mod lab;
mod library;
mod member_trainer;
mod one_process;
mod pool;

#[path = "../support/program.rs"]
mod program;
#[path = "../support/terminal.rs"]
mod terminal;
