//! The `[aggregate]` table, and the limits of one round.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[aggregate]`: how the clusters' updates are combined by a Byzantine-robust rule (see
/// docs/internals/aggregation.md). It is part of the job, so it must be identical on all clusters.
/// If no update can be Byzantine, the aggregate is the weighted mean, whatever this table says.
/// If one update has more than half of the weight, it is the weighted mean after `clip`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The aggregation rule, which runs once per tensor, or per 4M elements of a larger one.
    pub rule: Rule,
    /// Norm clipping, applied first. `"equal"` also caps the norm of every chunk, and limits drift.
    pub clip: Clip,
    /// Whether the updates of private members skip the filter of `"filtered_mean"`, as long as
    /// those members have at most `federation.byzantine_fraction` of all shares. Their text may
    /// then differ from the others'. `federation create` sets it to true. Default: `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exempt_private: Option<bool>,
}

/// The bounds that the caller knows about one round.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RoundLimits {
    /// The weight that may be adversarial (f), in the unit of the inputs' weights. The inputs must
    /// weigh more than twice as much; it is never lowered to fit them. With 0 the aggregate is the
    /// weighted mean.
    pub byzantine_weight: u64,
    /// The sum of the scheduled inner learning rates over the round's steps, **times
    /// `optim::Config::max_lr_factor`**. The root mean square of each chunk of the aggregate is
    /// capped at [`STEP_CAP`](super::STEP_CAP) times this. 0: no such cap.
    pub lr_sum: f64,
}

/// An aggregation rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Rule {
    /// The mean. Without clipping, a single cheater can move it arbitrarily.
    Mean,
    /// The mean without the updates whose direction agrees with the others clearly less than is
    /// typical. It relies on `clip` to bound norms.
    #[default]
    FilteredMean,
    /// The coordinate-wise median, over the updates that contain each coordinate.
    Median,
    /// The coordinate-wise mean without the f lowest and f highest values, over the updates that
    /// contain each coordinate.
    TrimmedMean,
    /// Krum after nearest-neighbour mixing: every update is replaced by the mean of its n - f
    /// nearest, and the result is the mean that is closest to its nearest neighbours.
    Krum,
    /// Multi-Krum after the same mixing: the average of the n - f means that are closest to their
    /// nearest neighbours.
    MultiKrum,
}

/// A norm clipping method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Clip {
    /// No clipping and no chunk caps. Unsafe; for experiments.
    None,
    /// Rescale all updates to the median norm, so that only their directions differ.
    /// Otherwise a cheater's small update would be a near neighbour of every other update.
    #[default]
    Equal,
}

impl Rule {
    /// Whether the rule treats every element separately.
    pub fn is_coordinate_wise(self) -> bool {
        matches!(self, Self::Median | Self::TrimmedMean)
    }
}

impl Config {
    /// The plain mean without clipping or caps: the baseline of experiments.
    pub fn plain_mean() -> Self {
        Self { rule: Rule::Mean, clip: Clip::None, exempt_private: None }
    }

    /// Whether its rule has a filter for agreement, and private members may skip that.
    pub fn exempts_private(&self) -> bool {
        self.exempt_private == Some(true) && self.rule == Rule::FilteredMean
    }
}
