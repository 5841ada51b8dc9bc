//! The network services of a federation: QUIC connections and blob transfer ([`p2p`]), a member's
//! daemon ([`node`]), and pools of remote machines ([`pool`]). `billing` and `tunnel` add
//! payments and encrypted connections to the inference server of `neuroshard-serve`. Members,
//! volunteers and pools share the text of an [`invitation`].
//!
//! It does not train, and it makes no protocol decisions: it feeds the state machines of
//! `neuroshard-protocol` and executes their effects.

// For the test support that other crates share.
#[cfg(test)]
extern crate self as neuroshard_node;

pub mod customers;
pub mod invitation;
pub mod node;
pub mod p2p;
pub mod pool;
pub mod pool_error;
