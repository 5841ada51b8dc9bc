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
//! The default cargo feature `federation` adds everything between clusters: DiLoCo, the node, the
//! ledger and the simulator.

// Modules are listed in layer order (ARCHITECTURE.md). All but `job` are public only for the tests
// and benchmarks, and are hidden from the docs unless rustdoc gets `--cfg internals`. A plain
// `#[doc(hidden)]` would also turn off the checks for missing docs and broken links.

// Helpers that only the federation calls are unused without it. The default build checks them all.
#![cfg_attr(not(feature = "federation"), allow(dead_code, unused_imports))]

#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod address;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod crypto;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod error_chain;
mod files;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod http;
mod limits;
mod nearest;
mod plot;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod rng;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod tensor;
mod validation;

#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod codec;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod metrics;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod ops;
#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod protocol;

#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod aggregate;
#[allow(unsafe_code, reason = "SIMD intrinsics; see backend/mod.rs")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod backend;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod data;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod model;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod privacy;

#[allow(unsafe_code, reason = "foreign functions of MPI, shared memory; see collective/mod.rs")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod collective;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod optim;

#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod bench;

#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod checkpoint;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod export;

#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod parallel;

#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod train;

#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod audit;
#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod diloco;

#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod genesis;
mod launch;
#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod p2p;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod report;

#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod history;
#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod pool;

#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod dispute;
#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod spool;

#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod member;
#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod node;
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod serve;
#[cfg(feature = "federation")]
#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod simulate;

#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod config;

pub mod job;

#[cfg_attr(all(doc, not(internals)), doc(hidden))]
pub mod cli;
