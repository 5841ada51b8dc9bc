//! Everything that listens on the internet: QUIC connections and blob transfer (`p2p`), a member's
//! daemon (`node`), pools of remote machines (`pool`), and the inference server ([`serve`]).
//! Without the cargo feature `federation`, only the server remains.
//!
//! It does not train, and it makes no protocol decisions: it feeds the state machines of
//! `neuroshard-protocol` and executes their effects. No other crate starts an async runtime.

pub mod http;
#[cfg(feature = "federation")]
pub mod node;
#[cfg(feature = "federation")]
pub mod p2p;
#[cfg(feature = "federation")]
pub mod pool;
pub mod serve;
