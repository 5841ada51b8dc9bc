//! Differentially private run: DP-SGD (Abadi et al. 2016, arXiv:1607.00133).
//!
//! Documents are Poisson-sampled, and each gives one sequence. Its gradient is clipped, and
//! Gaussian noise hides whether it took part. docs/internals/privacy-accounting.md states the
//! guarantee, and docs/internals/arithmetic.md, section 18, the summation order.
//!
//! Per-sequence gradients are materialized one at a time, so their norms need no ghost clipping. On
//! a CPU this costs little: matmuls over a few hundred tokens are as efficient as larger ones. If a
//! rank never holds a full gradient (pipeline stages, ZeRO-2 and 3), a first pass measures the
//! norms and a second one accumulates.
//!
//! On a GPU, gradients stay on the device. The host receives one sum of squares per 4,096 weights
//! and, with a tied head, two rows per token. It uploads the noise once per step.

mod clipping;
mod config;
mod disclosure;
mod gradients;
mod noise;
mod run;
mod sampling;
mod secret;
mod statement;
mod step;
mod training;

pub(crate) use clipping::{Clipping, ClippingPass};
pub use config::PrivacyConfig;
pub use disclosure::Disclosure;
pub use noise::PrivacySecret;
pub(crate) use run::{SECRET_NAME_FILE, open_private};
pub use sampling::PoissonSampler;
pub use statement::PrivacyStatement;
pub use step::PrivateBatch;
pub use training::PrivateTraining;
