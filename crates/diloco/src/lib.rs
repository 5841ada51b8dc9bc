//! Training between clusters that do not trust each other: the DiLoCo outer loop ([`diloco`]),
//! update compression ([`codec`]), Byzantine-robust aggregation ([`aggregate`]), the public
//! [`history`] from which every round can be replayed, fraud proofs ([`dispute`]), and the trainer
//! of a [`member`].
//!
//! It opens no connection to another member and never holds a node's key. A trainer reaches its
//! node only through a directory, the [`spool`].

pub mod aggregate;
pub mod codec;
pub mod diloco;
pub mod dispute;
pub mod genesis;
pub mod history;
pub mod member;
pub mod simulate;
pub mod spool;

// SHIMS
#[allow(unused_imports)]
use neuroshard_base::{
    address, crypto, error_chain, files, limits, metrics, nearest, plot, rng, validation,
};
#[allow(unused_imports)]
use neuroshard_data as data;
#[allow(unused_imports)]
use neuroshard_kernels::{backend, ops, tensor};
#[allow(unused_imports)]
use neuroshard_protocol as protocol;
#[allow(unused_imports)]
use neuroshard_train::{
    audit, bench, checkpoint, collective, export, model, optim, parallel, privacy, train,
};
// END SHIMS
