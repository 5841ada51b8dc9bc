//! Differential privacy accounting: bounds what a model can reveal about one training sequence.
//!
//! [`DpSgd`] describes a private run, and [`epsilon`] is the accountant. All results are upper
//! bounds and bitwise deterministic. See docs/train/differential-privacy.md.

mod calibration;
mod composition;
mod dp_sgd;
mod error;
mod fourier;
mod loss_distribution;
mod minimum;
mod moments;
mod pld;
mod rdp;

pub use calibration::least_noise;
pub use dp_sgd::DpSgd;
pub use error::Error;

/// An upper bound on a run's epsilon.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EpsilonBound {
    /// Epsilon, in nats. Infinite without noise. 0 if a sequence is read with a probability of at
    /// most delta.
    pub epsilon: f64,
    /// The accountant that gave the bound.
    pub accountant: Accountant,
}

/// A method for composing the privacy loss over all steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accountant {
    /// By the moments of the loss: Renyi differential privacy.
    Rdp,
    /// By the distribution of the loss. Almost always the smaller bound.
    Pld,
}

/// Returns the smaller of the two accountants' bounds on the epsilon of `training`.
///
/// Let `P` and `P'` be the probabilities of the outputs of all steps, for two datasets that differ
/// by one sequence. Then `P(S) <= exp(epsilon) P'(S) + delta` for every set `S` of results,
/// whichever of the two datasets has the sequence.
///
/// # Errors
/// [`Error::Delta`] if `delta` is not between 0 and 1.
pub fn epsilon(training: &DpSgd, delta: f64) -> Result<EpsilonBound, Error> {
    check_delta(delta)?;
    let rdp = |epsilon| EpsilonBound { epsilon, accountant: Accountant::Rdp };
    if training.use_probability() <= delta {
        return Ok(rdp(0.0));
    }
    let training = &training.in_fewest_steps();
    if training.noise < LEAST_NOISE {
        return Ok(rdp(f64::INFINITY));
    }
    let bound = rdp(rdp::epsilon(training, delta));
    let by_pld =
        pld::epsilon(training, delta).into_iter().chain(simple_composition(training, delta));
    let by_pld = by_pld.map(|epsilon| EpsilonBound { epsilon, accountant: Accountant::Pld });
    Ok(by_pld.fold(bound, |best, next| if next.epsilon < best.epsilon { next } else { best }))
}

/// The sum of the per-step bounds, each with its share of delta (Dwork and Roth 2014, theorem
/// 3.16). It wins only if a sequence is hardly ever sampled: the rounding errors of the composed
/// distribution then exceed what this bound loses.
fn simple_composition(training: &DpSgd, delta: f64) -> Option<f64> {
    let steps = training.steps as f64;
    if training.steps < 2 || training.use_probability() > RARE {
        return None;
    }
    let step = DpSgd::new(training.sampling_rate, training.noise, 1).ok()?;
    let epsilon = pld::epsilon(&step, delta / steps * (1.0 - 2.0 * f64::EPSILON))?;
    Some(steps * epsilon * (1.0 + 2.0 * f64::EPSILON))
}

/// A sequence counts as rarely sampled if the whole run reads it with less than this probability.
const RARE: f64 = 1e-3;

fn check_delta(delta: f64) -> Result<(), Error> {
    if (LEAST_DELTA..1.0).contains(&delta) { Ok(()) } else { Err(Error::Delta(delta)) }
}

/// With less noise, the loss of a step that reads the sequence is about 1000, which protects
/// nothing. Epsilon counts as infinite.
const LEAST_NOISE: f64 = 0.02;

/// Smaller probabilities lose floating-point precision.
const LEAST_DELTA: f64 = 1e-300;
