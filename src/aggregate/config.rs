//! The `[aggregate]` table.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::weights::Weights;
use super::{Error, MAX_PEERS};
use crate::validation::ValidationErrors;

/// `[aggregate]`: how the clusters' updates are combined by a Byzantine-robust rule (see
/// docs/AGGREGATION.md). It is part of the job, so it must be identical on all clusters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The aggregation rule.
    pub rule: Rule,
    /// Number of Byzantine updates to tolerate (f) out of n. With weighted updates, attackers may
    /// hold the weight of the f heaviest. Default: less than a third of the total weight, which is
    /// `(n - 1) / 3` rounded down for equal weights; here n also counts federation members whose
    /// updates are missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub faulty: Option<usize>,
    /// Norm clipping, applied first.
    pub clip: Clip,
    /// Pre-aggregation, applied after clipping and before the rule.
    pub mix: Mix,
    /// Updates per bucket with `mix = "buckets"`; 2 or more.
    pub bucket_size: usize,
    /// Seed for the random assignment to buckets.
    pub seed: u64,
    /// Iterations of `geometric_median` and `centered_clipping`; 1 to 10000.
    pub iterations: usize,
    /// Smoothing of `geometric_median`: distances are clamped from below to this fraction of the
    /// median distance.
    pub smoothing: f64,
    /// Number of updates that `multi_krum` averages; at most n - f. Default: n - f.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chosen: Option<usize>,
    /// Clipping radius of `centered_clipping`, in the units of an update. Default: the median
    /// distance from the centre, recomputed in every iteration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tau: Option<f64>,
    /// Per-round decay of a peer's score in `trust_weighted` (an exponential moving average); below
    /// 1.
    pub trust_decay: f64,
    /// Softmax temperature that turns scores into weights in `trust_weighted`.
    pub trust_temperature: f64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            rule: Rule::default(),
            faulty: None,
            clip: Clip::default(),
            mix: Mix::default(),
            bucket_size: 2,
            seed: 1,
            iterations: 64,
            smoothing: 1e-6,
            chosen: None,
            tau: None,
            trust_decay: 0.9,
            trust_temperature: 0.1,
        }
    }
}

/// An aggregation rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Rule {
    /// The mean. Not robust: a single attacker can move it arbitrarily.
    Mean,
    /// The coordinate-wise median, over the updates that contain each coordinate.
    Median,
    /// The coordinate-wise mean without the f lowest and f highest values, over the updates that
    /// contain each coordinate.
    TrimmedMean,
    /// Krum: the single update that is closest to its nearest neighbours.
    Krum,
    /// Multi-Krum: the mean of the updates that are closest to their nearest neighbours.
    MultiKrum,
    /// The point that minimizes the sum of distances to all updates.
    #[default]
    GeometricMedian,
    /// The previous aggregate, moved towards each update by at most the clipping radius.
    CenteredClipping,
    /// A weighted mean that favours peers whose updates agreed with past aggregates.
    TrustWeighted,
}

/// A norm clipping method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Clip {
    /// No clipping.
    None,
    /// Clip all updates to the lower median norm.
    Median,
    /// Adaptive clipping: clip the `floor(2 f (n - f) / n)` largest updates to the largest norm
    /// among the rest.
    Adaptive,
    /// Rescale all updates to the lower median norm, so that only their directions differ.
    /// Otherwise an attacker's small update would be a near neighbour of every other update.
    #[default]
    Equal,
}

/// Pre-aggregation, applied after clipping and before the rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Mix {
    /// No pre-aggregation.
    None,
    /// Nearest-neighbour mixing: replace each update by the mean of its n - f nearest updates,
    /// including itself.
    #[default]
    Nearest,
    /// Bucketing: replace the updates by the means of random buckets.
    Buckets,
}

impl Rule {
    /// The rule's name in a config file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Mean => "mean",
            Self::Median => "median",
            Self::TrimmedMean => "trimmed_mean",
            Self::Krum => "krum",
            Self::MultiKrum => "multi_krum",
            Self::GeometricMedian => "geometric_median",
            Self::CenteredClipping => "centered_clipping",
            Self::TrustWeighted => "trust_weighted",
        }
    }

    /// Whether the rule treats every element separately.
    pub fn is_coordinate_wise(self) -> bool {
        matches!(self, Self::Median | Self::TrimmedMean)
    }
}

impl Config {
    /// The plain mean without clipping or mixing: the baseline of experiments.
    pub fn plain_mean() -> Self {
        Self { rule: Rule::Mean, clip: Clip::None, mix: Mix::None, ..Self::default() }
    }

    /// Validates the settings that do not depend on the number of peers.
    pub fn validate(&self) -> Result<(), ValidationErrors> {
        let positive = |x: f64| x.is_finite() && x > 0.0;
        let mut errors = ValidationErrors::new();
        let mut require = |holds, key: &str, reason: &str| {
            errors.require(holds, format!("aggregate.{key}"), reason)
        };
        require(
            self.bucket_size >= 2,
            "bucket_size",
            "must be 2 or more; to disable bucketing, set mix = \"none\"",
        );
        require((1..=MAX_ITERATIONS).contains(&self.iterations), "iterations", "1 to 10000");
        require(positive(self.smoothing), "smoothing", "must be a positive number, such as 1e-6");
        require(self.chosen != Some(0), "chosen", "must be 1 or more, or unset for n - f");
        require(self.tau.is_none_or(positive), "tau", "must be a positive number, or unset");
        require((0.0..1.0).contains(&self.trust_decay), "trust_decay", "must be in [0, 1)");
        require(positive(self.trust_temperature), "trust_temperature", "must be a positive number");
        require(
            self.rule != Rule::TrustWeighted || self.mix != Mix::Buckets,
            "mix",
            "trust_weighted scores individual peers, but buckets change every round; use \
             \"nearest\" or \"none\"",
        );
        errors.into_result()
    }

    /// Checks that the rule can be applied to `n` updates of equal weight.
    pub fn check(&self, n: usize) -> Result<(), Error> {
        match n {
            0..=MAX_PEERS => self.check_weights(&vec![1; n]),
            peers => Err(Error::TooMany { peers }),
        }
    }

    /// Checks that the rule can be applied to updates of these weights, all above 0.
    pub fn check_weights(&self, weights: &[u64]) -> Result<(), Error> {
        self.weigh(weights, 0).map(|_| ())
    }

    /// Normalizes `weights` and checks that the rule applies to them. Updates of total weight
    /// `absent` are missing.
    pub(super) fn weigh(&self, weights: &[u64], absent: u64) -> Result<Weights, Error> {
        match weights.len() {
            0 => return Err(Error::NoUpdates),
            1..=MAX_PEERS => {}
            peers => return Err(Error::TooMany { peers }),
        }
        let spare = if matches!(self.rule, Rule::Krum | Rule::MultiKrum) { 3 } else { 1 };
        let weights = Weights::new(weights, self.faulty, absent, spare)?;
        if self.mix == Mix::Buckets && !weights.are_equal() {
            return Err(Error::UnequalBuckets);
        }
        let (n, f) = (weights.total(), weights.faulty());
        let points = self.weights_of_points(&weights);
        let rule = self.rule.name();
        if self.clip != Clip::None && n <= 2.0 * f {
            return Err(self.too_few("aggregate.clip", &weights, &weights, 1));
        }
        match (self.mix, self.rule) {
            (Mix::Nearest, _) if n <= 2.0 * f => {
                Err(self.too_few("aggregate.mix = \"nearest\"", &weights, &weights, 1))
            }
            (_, Rule::Mean) => Ok(weights),
            (_, Rule::Krum | Rule::MultiKrum) if points.total() < 2.0 * f + 3.0 => {
                Err(self.too_few(rule, &weights, &points, 3))
            }
            (_, Rule::MultiKrum) if self.chosen.is_some_and(|m| !points.can_choose(m)) => {
                let (count, m) = (points.len(), self.chosen.unwrap_or(0));
                let most = (0..count).rev().find(|m| points.can_choose(*m)).unwrap_or(0);
                Err(Error::Condition {
                    rule,
                    faulty: self.faulty.unwrap_or(count.saturating_sub(1) / 3),
                    needs: format!("aggregate.chosen <= {most}"),
                    found: format!("it is {m}"),
                    remedy: "leave aggregate.chosen out".to_owned(),
                })
            }
            _ if points.total() <= 2.0 * f => Err(self.too_few(rule, &weights, &points, 1)),
            _ => Ok(weights),
        }
    }

    /// The weights of the rule's input points, given the weights of the updates.
    pub(super) fn weights_of_points(&self, weights: &Weights) -> Weights {
        match self.mix {
            Mix::Buckets => weights.of_buckets(weights.len().div_ceil(self.bucket_size.max(1))),
            Mix::None | Mix::Nearest => weights.clone(),
        }
    }

    /// Builds the error for a `rule` that needs `2 f + extra` points.
    fn too_few(
        &self,
        rule: &'static str,
        updates: &Weights,
        points: &Weights,
        extra: usize,
    ) -> Error {
        if !updates.are_equal() {
            let percent = (100.0 * updates.faulty() / updates.total()).round() as u32;
            let mut remedies = vec!["wait for more peers"];
            if extra > 1 {
                remedies.insert(0, "use geometric_median");
            }
            if self.faulty.is_some() {
                remedies.insert(0, "leave aggregate.faulty out, for less than a third");
            }
            return Error::FaultyWeight { rule, percent, remedy: remedies.join("; or ") };
        }
        let (n, points) = (updates.len(), points.len());
        let faulty = self.faulty.unwrap_or(updates.faulty() as usize);
        let mut remedies = Vec::new();
        if points >= extra {
            remedies.push(match (points - extra) / 2 {
                0 => "set aggregate.faulty to 0".to_owned(),
                most => format!("set aggregate.faulty to {most} or less"),
            });
        }
        if points < n {
            remedies.push("lower aggregate.bucket_size, or use aggregate.mix = \"nearest\"".into());
        }
        if extra > 1 {
            remedies.push("use geometric_median, which needs n >= 2f + 1".to_owned());
        }
        remedies.push("wait for more peers".to_owned());
        let what = if points < n { "buckets" } else { "updates" };
        Error::Condition {
            rule,
            faulty,
            needs: format!("2f + {extra} = {} {what}", 2 * faulty + extra),
            found: format!("there are {points}"),
            remedy: remedies.join("; or "),
        }
    }
}

/// More iterations would not change the aggregate, but only delay the round.
const MAX_ITERATIONS: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;

    fn config(rule: Rule, mix: Mix, faulty: usize) -> Config {
        Config { rule, mix, clip: Clip::None, faulty: Some(faulty), ..Config::default() }
    }

    #[test]
    fn conditions_are_those_of_the_rules() {
        // (rule, mix, f, the smallest n that is enough)
        let cases = [
            (Rule::Mean, Mix::None, 3, 1),
            (Rule::Mean, Mix::Nearest, 3, 7),
            (Rule::Median, Mix::None, 3, 7),
            (Rule::TrimmedMean, Mix::None, 2, 5),
            (Rule::Krum, Mix::None, 2, 7),
            (Rule::Krum, Mix::None, 0, 3),
            (Rule::MultiKrum, Mix::Nearest, 2, 7),
            (Rule::Krum, Mix::Buckets, 1, 9),
            (Rule::GeometricMedian, Mix::Nearest, 5, 11),
            (Rule::GeometricMedian, Mix::Buckets, 2, 9),
            (Rule::CenteredClipping, Mix::None, 1, 3),
            (Rule::TrustWeighted, Mix::None, 1, 3),
        ];
        for (rule, mix, f, least) in cases {
            let config = config(rule, mix, f);
            assert_eq!(config.check(0), Err(Error::NoUpdates));
            for n in 1..least {
                let error = config.check(n).expect_err("too few");
                assert!(matches!(error, Error::Condition { .. }), "{rule:?} {mix:?} {n}: {error}");
            }
            for n in least..least + 5 {
                assert_eq!(config.check(n), Ok(()), "{rule:?} {mix:?} {f} {n}");
            }
        }
        let clipped = Config { clip: Clip::Median, ..config(Rule::Mean, Mix::None, 2) };
        assert!(clipped.check(4).is_err() && clipped.check(5).is_ok());
        assert_eq!(
            Config::default().check(MAX_PEERS + 1),
            Err(Error::TooMany { peers: MAX_PEERS + 1 })
        );
    }

    #[test]
    fn errors_say_the_condition_and_the_remedy() {
        let text = config(Rule::Krum, Mix::None, 2).check(6).expect_err("too few").to_string();
        assert_eq!(
            text,
            "krum with f = 2 needs 2f + 3 = 7 updates, and there are 6: set aggregate.faulty to \
             1 or less; or use geometric_median, which needs n >= 2f + 1; or wait for more peers"
        );
        let many = Config { chosen: Some(7), ..config(Rule::MultiKrum, Mix::None, 2) };
        assert!(many.check(8).expect_err("too many").to_string().contains("aggregate.chosen <= 6"));
    }

    #[test]
    fn the_default_always_applies() {
        let config = Config::default();
        for n in 1..=64 {
            assert_eq!(config.check(n), Ok(()));
            let unequal: Vec<u64> = (0..n as u64).map(|i| 1000 + i).collect();
            assert_eq!(config.check_weights(&unequal), Ok(()));
        }
        assert_eq!(config.check_weights(&[1 << 31, 1, 1, 1]), Ok(()));
    }

    #[test]
    fn weights_that_a_rule_cannot_stand_are_errors_with_a_remedy() {
        let one = config(Rule::GeometricMedian, Mix::None, 1);
        let text = one.check_weights(&[10, 1, 1, 1]).expect_err("a giant").to_string();
        assert_eq!(
            text,
            "geometric_median cannot tolerate attackers with 77% of the weight: leave \
             aggregate.faulty out, for less than a third; or wait for more peers"
        );
        assert_eq!(one.check_weights(&[2, 3, 2, 2]), Ok(()));
        let buckets = config(Rule::GeometricMedian, Mix::Buckets, 1);
        assert_eq!(buckets.check_weights(&[3; 8]), Ok(()));
        assert_eq!(buckets.check_weights(&[3, 3, 3, 4]), Err(Error::UnequalBuckets));
    }

    #[test]
    fn all_validation_errors_come_at_once() {
        assert_eq!(Config::default().validate(), Ok(()));
        let wrong = Config {
            bucket_size: 1,
            iterations: 0,
            smoothing: f64::NAN,
            chosen: Some(0),
            tau: Some(-1.0),
            trust_decay: 1.0,
            trust_temperature: 0.0,
            rule: Rule::TrustWeighted,
            mix: Mix::Buckets,
            ..Config::default()
        };
        let errors = wrong.validate().unwrap_err();
        assert_eq!(errors.iter().len(), 8, "{errors}");
    }

    #[test]
    fn tables_come_back_from_text() {
        let config = Config { tau: Some(0.5), faulty: Some(3), ..Config::plain_mean() };
        let text = toml::to_string(&config).expect("text");
        assert_eq!(toml::from_str::<Config>(&text), Ok(config));
        assert_eq!(toml::from_str::<Config>(""), Ok(Config::default()));
        assert!(toml::from_str::<Config>("rule = \"bulyan\"").is_err());
        assert!(toml::from_str::<Config>("rules = \"mean\"").is_err());
    }
}
