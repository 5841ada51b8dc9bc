//! NeuroShard trains language models bitwise deterministically: on one machine, on a cluster, or in
//! a federation of clusters that do not trust each other. Because results do not depend on the
//! device or the number of ranks, anyone can audit a run by replaying part of it.
//!
//! The API is the [`job`] module; the `neuroshard` program is a thin layer over it. This trains a
//! tiny model on the built-in stories, audits the run and generates text:
//!
//! ```
//! use neuroshard::job::{RunAuditOptions, GenerateOptions, Model};
//! use neuroshard::job::{Job, JobConfig, JobEvent, JobOptions, TrainEvent};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let temp = tempfile::tempdir()?;
//! # let dir = temp.path().join("run");
//! // The methods are the flags of `neuroshard train`. `set` changes any other setting.
//! let config = JobConfig::default().out(&dir).steps(4).seq_len(32).set("model.layers", 1);
//! let outcome = Job::open(&config, JobOptions::default())?.train(|event| {
//!     if let JobEvent::Train(TrainEvent::Step(record)) = event {
//!         println!("step {}: loss {:.3}", record.step, record.loss);
//!     }
//! })?;
//! assert_eq!(outcome.step, 4);
//!
//! // Replay the steps, and compare the states with the receipts.
//! assert!(Job::audit_run(&dir, RunAuditOptions::default())?.passed());
//!
//! let options = GenerateOptions { max_tokens: 8, ..GenerateOptions::default() };
//! println!("{}", Model::open(&dir)?.generate("", options)?.text);
//! # Ok(())
//! # }
//! ```
//!
//! The default cargo feature `federation` adds everything between clusters: DiLoCo, the node, the
//! ledger and the simulator. The optional feature `mpi` links the MPI library of the build machine,
//! instead of loading one at run time.

#![warn(missing_docs)]
// Helpers that only the federation calls are unused without it. The default build checks them all.
#![cfg_attr(not(feature = "federation"), allow(dead_code, unused_imports))]

pub mod cli;
pub mod config;
pub mod job;
mod launch;
