//! NeuroShard trains language models bitwise deterministically: on one machine, on a cluster, or in
//! a federation of clusters that do not trust each other. Because results do not depend on the
//! device or the number of ranks, anyone can audit a run by replaying part of it.
//!
//! The API is the [`job`] module; the `neuroshard` program is a thin layer over it. This trains a
//! tiny model on the built-in synthetic stories, audits the run and generates text:
//!
//! ```
//! use neuroshard::job::{AuditOptions, GenerateOptions, Model};
//! use neuroshard::job::{Job, JobConfig, JobEvent, JobOptions, TrainEvent};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let temp = tempfile::tempdir()?;
//! # let dir = temp.path().join("run");
//! // Settings are those of `neuroshard train --set`; docs/CONFIG.md lists them.
//! let config = JobConfig::new(&dir)
//!     .set("model.layers", 1)
//!     .set("train.seq_len", 32)
//!     .set("train.steps", 4)
//!     .set("train.receipt_every", 2);
//! let outcome = Job::open(&config, JobOptions::default())?.train(|event| {
//!     if let JobEvent::Train(TrainEvent::Step(record)) = event {
//!         println!("step {}: loss {:.3}", record.step, record.loss);
//!     }
//! })?;
//! assert_eq!(outcome.step, 4);
//!
//! // Replay a random segment, and compare its final state with the receipt.
//! assert!(Job::audit(&dir, AuditOptions::default())?.passed());
//!
//! let options = GenerateOptions { max_tokens: 8, ..GenerateOptions::default() };
//! println!("{}", Model::open(&dir)?.generate("", options)?.text);
//! # Ok(())
//! # }
//! ```
//!
//! Modules are listed in layer order; each imports only from those above it. See `ARCHITECTURE.md`.
//! The default cargo feature `federation` adds everything between clusters: DiLoCo, the node, the
//! ledger and the simulator.

// Helpers that only the federation calls are unused without it. The default build checks them all.
#![cfg_attr(not(feature = "federation"), allow(dead_code, unused_imports))]

pub mod crypto;
pub mod error_chain;
pub mod files;
pub mod http;
pub mod nearest;
pub mod plot;
pub mod rng;
pub mod tensor;
pub mod validation;

#[cfg(feature = "federation")]
pub mod codec;
pub mod metrics;
pub mod ops;
#[cfg(feature = "federation")]
pub mod protocol;

#[cfg(feature = "federation")]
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
#[cfg(feature = "federation")]
pub mod diloco;

#[cfg(feature = "federation")]
pub mod genesis;
pub mod launch;
#[cfg(feature = "federation")]
pub mod p2p;
pub mod report;
#[cfg(feature = "federation")]
pub mod spool;
pub mod watch;

#[cfg(feature = "federation")]
pub mod member;
#[cfg(feature = "federation")]
pub mod node;
pub mod serve;
#[cfg(feature = "federation")]
pub mod simulate;

pub mod config;

pub mod job;

pub mod cli;
