//! What a round did, for logs.

use serde::{Deserialize, Serialize};

use super::OuterStepStats;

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

/// A completed round of one fragment. All values are bitwise deterministic.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct RoundRecord {
    /// Which round of the fragment, from 0.
    pub round: u64,
    /// Which fragment, from 0.
    pub fragment: usize,
    /// Inner steps done when it was applied.
    pub step: u64,
    /// This cluster's contribution, if the round included one.
    pub contributed: Option<ContributionStats>,
    /// The outer step that all took.
    pub moved: OuterStepStats,
}
