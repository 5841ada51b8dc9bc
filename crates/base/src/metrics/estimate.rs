//! Means with standard errors, and whether a difference exceeds the noise.
//!
//! The noise is that of the choice of sequences or items. That between seeds is not measured.

/// A mean over sequences or items.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Estimate {
    /// The mean.
    pub value: f64,
    /// Its standard error. One sequence has none, nor has a score of an earlier release.
    pub standard_error: Option<f64>,
}

impl Estimate {
    /// `Σy / Σx` of independent `(y, x)`, such as the loss and the tokens of each sequence. The
    /// error is the delta method's. If every `x` is 1, that is the usual error of a mean.
    pub fn from_ratio(pairs: impl Iterator<Item = (f64, f64)> + Clone) -> Self {
        let add = |(count, ys, xs), (y, x)| (count + 1.0, ys + y, xs + x);
        let (count, ys, xs): (f64, f64, f64) = pairs.clone().fold((0.0, 0.0, 0.0), add);
        let value = ys / xs;
        let squares: f64 = pairs.map(|(y, x)| (y - value * x) * (y - value * x)).sum();
        let error = (squares * count / (count - 1.0)).sqrt() / xs;
        Self { value, standard_error: Some(error).filter(|it| count > 1.0 && it.is_finite()) }
    }

    /// The mean of independent estimates with these weights.
    pub fn from_weighted(parts: impl IntoIterator<Item = (f64, Self)>) -> Self {
        let mut weights = 0.0;
        let mut sum = 0.0;
        let mut variance = Some(0.0);
        for (weight, part) in parts {
            weights += weight;
            sum += weight * part.value;
            let error = part.standard_error.map(|error| weight * error);
            variance = variance.zip(error).map(|(variance, error)| variance + error * error);
        }
        let error = variance.map(|variance: f64| variance.sqrt() / weights);
        Self { value: sum / weights, standard_error: error.filter(|it| it.is_finite()) }
    }
}

/// What a score measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// Nats per token. It depends on the tokenizer.
    Loss,
    /// The loss in bits per byte of text.
    BitsPerByte,
    /// The share of items whose likeliest choice is the right one.
    Accuracy,
    /// The same, with each log-likelihood divided by the characters of its choice.
    NormalizedAccuracy,
}

impl Metric {
    /// Its key in JSON and CSV.
    pub fn name(self) -> &'static str {
        match self {
            Self::Loss => "loss",
            Self::BitsPerByte => "bits_per_byte",
            Self::Accuracy => "acc",
            Self::NormalizedAccuracy => "acc_norm",
        }
    }

    /// Whether it is a loss, and not an accuracy.
    pub fn is_lower_better(self) -> bool {
        matches!(self, Self::Loss | Self::BitsPerByte)
    }
}

/// One score minus another.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Difference {
    /// What was compared.
    pub metric: Metric,
    /// The first score minus the second.
    pub value: f64,
    /// Its standard error, if both scores have one.
    pub standard_error: Option<f64>,
    /// Whether both are of the same sequences or items, whose difficulty then cancels.
    pub is_paired: bool,
    /// Those of the standard error.
    pub degrees_of_freedom: u64,
}

impl Difference {
    /// Half the width of its 95% confidence interval.
    pub fn noise(&self) -> Option<f64> {
        Some(self.standard_error? * t_quantile(self.degrees_of_freedom))
    }

    /// Whether a two-sided t-test at 5% tells it from zero. `None` without a standard error.
    pub fn exceeds_noise(&self) -> Option<bool> {
        Some(self.value.abs() > self.noise()?)
    }

    /// Whether the first score is the better one, by however little.
    pub fn is_better(&self) -> bool {
        if self.metric.is_lower_better() { self.value < 0.0 } else { self.value > 0.0 }
    }
}

/// The 97.5% quantile of Student's t, within 0.2%.
fn t_quantile(degrees_of_freedom: u64) -> f64 {
    match degrees_of_freedom {
        0 | 1 => 12.706,
        2 => 4.303,
        3 => 3.182,
        4 => 2.776,
        // The Cornish-Fisher expansion around the normal quantile.
        _ => {
            let x = 1.0 / degrees_of_freedom as f64;
            1.95996 + x * (2.37227 + x * (2.8225 + x * 2.55585))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_mean_has_the_usual_error() {
        let mean = Estimate::from_ratio([1.0, 2.0, 6.0].into_iter().map(|y| (y, 1.0)));
        assert_eq!(mean.value, 3.0);
        assert!((mean.standard_error.unwrap() - (7.0f64 / 3.0).sqrt()).abs() < 1e-12);
        assert_eq!(Estimate::from_ratio([(1.0, 2.0)].into_iter()).standard_error, None);
    }

    #[test]
    fn sequences_that_differ_only_in_length_have_no_noise() {
        let mean = Estimate::from_ratio([(2.0, 1.0), (200.0, 100.0)].into_iter());
        assert_eq!(mean, Estimate { value: 2.0, standard_error: Some(0.0) });
    }

    #[test]
    fn errors_of_weighted_parts_add_in_quadrature() {
        let part = |value, error| Estimate { value, standard_error: error };
        let parts = [(3.0, part(1.0, Some(1.0))), (1.0, part(5.0, Some(4.0)))];
        assert_eq!(Estimate::from_weighted(parts), part(2.0, Some(1.25)));
        assert_eq!(Estimate::from_weighted([parts[0], (1.0, part(5.0, None))]), part(2.0, None));
    }

    #[test]
    fn quantiles_match_the_tables() {
        for (degrees, expected) in [(5, 2.571), (10, 2.228), (31, 2.040), (1000, 1.962)] {
            assert!((t_quantile(degrees) / expected - 1.0).abs() < 0.002, "{degrees}");
        }
    }
}
