//! How anything is timed and compared: candidates take turns, and their medians are divided.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// How much a measurement may cost.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    /// It ends with the first round after this time, once it has had `min_rounds`.
    pub time: Duration,
    pub min_rounds: usize,
    /// Maximum size of the buffer that clears the caches, in bytes.
    pub flush_at_most: usize,
}

impl Effort {
    /// For reliable numbers.
    pub const FULL: Self =
        Self { time: Duration::from_secs(10), min_rounds: 5, flush_at_most: 2 << 30 };
    /// Only for the device's limits.
    pub const BRIEF: Self = Self { flush_at_most: 128 << 20, ..Self::QUICK };
    /// To test quickly that everything runs. One round has no error, so nothing is concluded.
    pub const QUICK: Self = Self { time: Duration::ZERO, min_rounds: 1, flush_at_most: 1 << 20 };

    /// The effort for each of this many `parts`.
    pub fn divided(self, parts: usize) -> Self {
        Self { time: self.time.div_f64(parts.max(1) as f64), ..self }
    }

    /// Whether another round follows these `rounds`, which have taken `elapsed`.
    pub(super) fn allows_round(self, rounds: usize, elapsed: Duration) -> bool {
        rounds < self.min_rounds || (rounds < MAX_ROUNDS && elapsed < self.time)
    }
}

/// Calls `run` for each of `count` candidates in turn, round after round, so that a change in the
/// machine's speed affects all alike. Returns the results of each, without a first round that warms
/// up.
pub fn alternate<T, E>(
    count: usize,
    effort: Effort,
    mut run: impl FnMut(usize) -> Result<T, E>,
) -> Result<Vec<Vec<T>>, E> {
    let start = Instant::now();
    let mut results = Vec::from_iter((0..count).map(|_| Vec::new()));
    for candidate in 0..count {
        run(candidate)?;
    }
    let mut rounds = 0;
    while effort.allows_round(rounds, start.elapsed()) {
        for (candidate, results) in results.iter_mut().enumerate() {
            results.push(run(candidate)?);
        }
        rounds += 1;
    }
    Ok(results)
}

/// A measured time, or a ratio of two.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Estimate {
    pub value: f64,
    /// Half the width of a confidence interval of about 99%, as a share of the value. At 1, nothing
    /// is known.
    pub error: f64,
}

impl Estimate {
    /// The median of at least one sample. They are in the order in which they were taken.
    ///
    /// Neighboring samples are disturbed alike, so many of them are worth less than it seems. The
    /// error therefore comes from the medians of a few consecutive batches.
    pub fn from_samples(samples: impl IntoIterator<Item = f64>) -> Self {
        let samples = Vec::from_iter(samples);
        let value = quantile(&samples, 0.5);
        let batches = samples.chunks(samples.len().div_ceil(BATCHES));
        let medians = Vec::from_iter(batches.map(|batch| quantile(batch, 0.5)));
        let spread = quantile(&medians, 0.75) - quantile(&medians, 0.25);
        let error = NOTCH * spread / (medians.len() as f64).sqrt() / value;
        // `min` also replaces the NaN of a time that is too short for the clock.
        Self { value, error: if samples.len() > 1 { error.min(1.0) } else { 1.0 } }
    }

    /// This time divided by `other`.
    pub fn ratio_to(self, other: Self) -> Self {
        Self { value: self.value / other.value, error: self.error.hypot(other.error).min(1.0) }
    }

    /// Whether its whole interval is above `limit`.
    pub fn is_above(self, limit: f64) -> bool {
        self.value * (1.0 - self.error) > limit
    }

    /// Whether its whole interval is below `limit`.
    pub fn is_below(self, limit: f64) -> bool {
        self.value < limit * (1.0 - self.error)
    }
}

/// The value below which `share` of the `samples` lie, interpolated between the two nearest.
fn quantile(samples: &[f64], share: f64) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    let place = share * (sorted.len() - 1) as f64;
    let [below, above] = [place.floor(), place.ceil()].map(|index| sorted[index as usize]);
    below + place.fract() * (above - below)
}

/// Bounds the memory for the results of very short steps.
const MAX_ROUNDS: usize = 5000;
const BATCHES: usize = 12;
/// The interval of a median is this many interquartile ranges, over the root of their number. It
/// is the notch of a box plot (McGill, Tukey and Larsen 1978), widened from 95% to 99%.
const NOTCH: f64 = 2.4;
