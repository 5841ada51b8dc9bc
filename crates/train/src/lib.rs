//! Training within one cluster, whose ranks trust each other: the NeuroLLM
//! [`model`](neuroshard_model), its optimizers, collectives and parallelism, checkpoints, the
//! training loop ([`train`]), differential privacy, and the replay of a run against its receipts
//! ([`run_audit`]).
//!
//! It knows nothing about federations, starts no async runtime, and computes through a
//! `&dyn Kernels` instead of choosing a device. A result may not depend on the number of ranks.

pub mod bench;
pub mod checkpoint;
pub mod defaults;
pub mod export;
pub mod generation;
pub mod parallel;
pub mod privacy;
pub mod run_audit;
pub mod train;
