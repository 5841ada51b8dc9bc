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

// SHIMS
#[allow(unused_imports)]
use neuroshard_base::{
    address, crypto, error_chain, files, limits, metrics, nearest, plot, rng, validation,
};
#[allow(unused_imports)]
use neuroshard_data as data;
#[allow(unused_imports)]
#[cfg(feature = "federation")]
use neuroshard_diloco::{
    aggregate, codec, diloco, dispute, genesis, history, member, simulate, spool,
};
#[allow(unused_imports)]
use neuroshard_kernels::{backend, ops, tensor};
#[allow(unused_imports)]
#[cfg(feature = "federation")]
use neuroshard_protocol as protocol;
#[allow(unused_imports)]
use neuroshard_train::{
    audit, bench, checkpoint, collective, export, model, optim, parallel, privacy, train,
};
// END SHIMS
