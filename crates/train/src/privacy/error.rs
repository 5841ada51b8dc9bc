//! Invalid DP-SGD parameters.

/// An invalid parameter. Each variant holds the given value.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// The sampling rate is not a probability.
    #[error("{0} is not a probability; use the batch size divided by the number of sequences")]
    SamplingRate(f64),
    /// The noise multiplier is negative, above 1e100 or NaN.
    #[error("{0} is not a valid noise multiplier; use a number from 0 to 1e100, such as 1")]
    Noise(f64),
    /// Delta is not between 0 and 1.
    #[error(
        "{0} is not between 0 and 1; use less than 1 divided by the number of sequences, such as \
         1e-9"
    )]
    Delta(f64),
    /// No noise is known to give this epsilon.
    #[error("{0} cannot be reached; use a number from 0.001 to 100, such as 2")]
    Epsilon(f64),
}
