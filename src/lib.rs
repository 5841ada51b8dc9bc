//! NeuroShard: an SPMD trainer for clusters that do not trust each other.
//!
//! Modules are listed in layer order; each imports only from those above it. See `ARCHITECTURE.md`.

pub mod crypto;
pub mod error_chain;
pub mod files;
pub mod http;
pub mod nearest;
pub mod plot;
pub mod rng;
pub mod tensor;
pub mod validation;

pub mod codec;
pub mod metrics;
pub mod ops;
pub mod protocol;

pub mod aggregate;
#[allow(unsafe_code, reason = "SIMD intrinsics; see backend/mod.rs")]
pub mod backend;
pub mod data;
pub mod model;
pub mod privacy;

#[allow(unsafe_code, reason = "foreign functions of MPI, shared memory; see collective/mod.rs")]
pub mod collective;
pub mod optim;

pub mod bench;

pub mod checkpoint;
pub mod export;

pub mod parallel;

pub mod train;

pub mod audit;
pub mod diloco;

pub mod genesis;
pub mod launch;
pub mod p2p;
pub mod report;
pub mod spool;
pub mod watch;

pub mod member;
pub mod node;
pub mod serve;
pub mod simulate;

pub mod config;

pub mod job;

pub mod cli;
