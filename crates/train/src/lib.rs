//! Training within one cluster, whose ranks trust each other.
//!
//! * [`train`]: the training loop, with its receipts, stored weights and provenance.
//! * [`parallel`]: the device mesh, ZeRO partitions, the placement of layers on ranks and on pools,
//!   and forecasts of memory and time.
//! * [`defaults`]: the optimizer's defaults, each with its reason.
//! * [`privacy`]: the accountant of differential privacy.
//! * [`run_audit`]: the replay of a run's segments.
//! * [`mod@bench`]: the profiler of a step's operations, the roofline, and the statistics that
//!   compare two results.
//!
//! It knows nothing about federations, starts no async runtime, and computes through a `&dyn
//! Kernels` instead of choosing a device. A result may not depend on the number of ranks.

pub mod bench;
pub mod defaults;
pub mod parallel;
pub mod privacy;
pub mod run_audit;
pub mod train;
