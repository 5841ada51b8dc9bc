//! What a round did, for logs.

use serde::{Deserialize, Serialize};

/// This cluster's part of a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ContributionStats {
    /// Norm of the pseudo-gradient.
    pub pseudo_gradient_norm: f64,
    /// Cosine between it and the previous round's, if both exist and are nonzero.
    pub pseudo_gradient_lag1: Option<f64>,
    /// Norm of the error-feedback residual.
    pub residual_norm: f64,
    /// Size of the update.
    pub update_bytes: u64,
    /// Bits per weight of the fragment.
    pub bits_per_weight: f64,
}
