//! A member's daemon, and the network below it.
//!
//! * [`node`]: the event loop, storage, state sync, joining, and the status with its log.
//! * [`p2p`]: QUIC messages and blob transfer, over UDP or a member's TCP relay.
//! * [`invitation`]: the text of an invitation for a member, a volunteer or a pool's machine.
//! * [`customers`]: the accounts of a member that sells completions, which a successor inherits.
//! * [`pool_error`]: why a machine cannot lead or join a pool.
//!
//! It does not train, renders no page, and makes no protocol decisions: it feeds the state machines
//! of `neuroshard-protocol` and executes their effects.

// For the test support that other crates share.
#[cfg(test)]
extern crate self as neuroshard_node;

pub mod customers;
pub mod invitation;
pub mod node;
pub mod p2p;
pub mod pool_error;
