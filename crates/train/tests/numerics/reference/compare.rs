//! Tolerances for comparisons with the reference.

use neuroshard_kernels::ops::Profile;
use neuroshard_model::Dims;

/// The allowed error of a logit, a loss, or a gradient of the mean loss of `rows` tokens. It is
/// relative to the root mean square of the tensor.
///
/// A gradient is the result of about `8·(L + 1)` operations forward and as many backward. Their
/// errors are independent, so their squares add.
///
/// * f32: an operation sums up to K terms in a chain. Each addition has a rounding error of 2^-24,
///   relative to a growing sum: about `sqrt(K / 2) · 2^-24`.
/// * Mixed precision: an operation rounds its result, a weight or gradient, and the activation that
///   its backward pass reads. Each of these three roundings to bf16 has an error of at most 2^-9,
///   and 2^-9 / sqrt(3) on average: `sqrt(3 / 3) · 2^-9`. In short groups, the step of the grid is
///   mostly finer than that of bf16.
///
/// The tolerance is twice this in f32, because norms, softmax and cancellation make errors larger.
/// In mixed precision it is three times this, because norms and softmax use small differences of
/// rounded values.
pub fn tolerance(precision: Profile, dims: &Dims, rows: usize) -> f64 {
    let longest = dims.width.max(2 * dims.ffn).max(dims.vocab).max(rows) as f64;
    let (allowed, each) = match precision {
        Profile::F32 => (2.0, (longest / 2.0).sqrt() * 2f64.powi(-24)),
        Profile::Bf16 | Profile::Grid => (3.0, 2f64.powi(-9)),
    };
    allowed * each * (2.0 * 8.0 * (dims.layers + 1) as f64).sqrt()
}

/// Checks that the root mean square of the error is at most `tolerance` times that of `want`, and
/// that no single error is larger than [`PEAK`] times this.
///
/// Errors are relative to the whole tensor, because an element that is small by cancellation has
/// the rounding errors of the large terms. If the variable `SHOW_ERRORS` is set (with
/// `--nocapture`), every comparison prints its error relative to the tolerance.
pub fn assert_close(what: &str, got: &[f32], want: &[f64], tolerance: f64) {
    assert_eq!(got.len(), want.len(), "{what}: number of elements");
    let size = root_mean_square(want.iter().copied());
    let errors = || got.iter().zip(want).map(|(&got, &want)| f64::from(got) - want);
    let error = root_mean_square(errors());
    let worst = errors().map(f64::abs).enumerate().max_by(|a, b| a.1.total_cmp(&b.1));
    let Some((index, peak)) = worst else { return };
    if std::env::var_os("SHOW_ERRORS").is_some() {
        println!("{what}: {:.2} of the tolerance", error / (tolerance * size));
    }
    // Written so that NaN fails.
    let close = error <= tolerance * size && peak <= PEAK * tolerance * size;
    assert!(
        close,
        "{what}: error {error:e} at RMS {size:e}, tolerance {tolerance:e}; the worst of {} \
         is [{index}]: {} is not {}, {:.1} ulp",
        got.len(),
        got[index],
        want[index],
        peak / ulp(want[index]),
    );
}

fn root_mean_square(values: impl ExactSizeIterator<Item = f64>) -> f64 {
    let count = values.len().max(1) as f64;
    (values.map(|x| x * x).sum::<f64>() / count).sqrt()
}

/// Distance between `x` and the next f32.
fn ulp(x: f64) -> f64 {
    let x = (x as f32).abs();
    f64::from(x.next_up()) - f64::from(x)
}

/// Errors differ: among ten thousand normally distributed ones, the largest is four standard
/// deviations. Rows with large activations have larger errors.
const PEAK: f64 = 16.0;
