//! Minimizes a unimodal function.

/// The minimizer of `function` in `low..high` (both positive), by golden-section search on a log
/// scale. The relative error is about 1e-5.
pub fn minimize(low: f64, high: f64, function: impl Fn(f64) -> f64) -> f64 {
    let at = |position: f64| function(libm::exp(position));
    let (mut low, mut high) = (libm::log(low), libm::log(high));
    let mut left = high - GOLDEN * (high - low);
    let mut right = low + GOLDEN * (high - low);
    let (mut at_left, mut at_right) = (at(left), at(right));
    while high - low > 1e-5 {
        if at_left <= at_right {
            (high, right, at_right) = (right, left, at_left);
            left = high - GOLDEN * (high - low);
            at_left = at(left);
        } else {
            (low, left, at_left) = (left, right, at_right);
            right = low + GOLDEN * (high - low);
            at_right = at(right);
        }
    }
    libm::exp((low + high) / 2.0)
}

/// `(sqrt(5) - 1) / 2`
const GOLDEN: f64 = 0.618_033_988_749_894_9;
