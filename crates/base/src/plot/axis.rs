//! Maps values to axis positions, and chooses tick marks.

use super::number::{format_si, trim_zeros};

/// The scale of an axis.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scale {
    #[default]
    Linear,
    /// Logarithmic if all values are positive.
    LogIfPositive,
    /// Logarithmic if all values are positive and the largest is at least 50 times the median.
    Auto,
}

/// The range of values on an axis.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct AxisRange {
    pub low: f64,
    pub high: f64,
    pub is_log: bool,
}

impl AxisRange {
    /// The range of the finite `values`, with a small margin.
    pub fn from_values(scale: Scale, values: impl Iterator<Item = f64>) -> Self {
        let mut all: Vec<f64> = values.filter(|x| x.is_finite()).collect();
        let is_log = match scale {
            Scale::Linear => false,
            Scale::LogIfPositive => !all.is_empty() && all.iter().all(|x| *x > 0.0),
            Scale::Auto => is_wide(&mut all),
        };
        let low = all.iter().copied().fold(f64::INFINITY, f64::min);
        let high = all.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        let (low, high) = match () {
            _ if all.is_empty() => (0.0, 1.0),
            _ if low == high && is_log => (low / 2.0, high * 2.0),
            _ if low == high => (low - 0.5 * low.abs().max(1.0), high + 0.5 * high.abs().max(1.0)),
            // A margin of 2% on each side.
            _ if is_log => {
                let margin = ratio(low, high).powf(0.02);
                (low / margin, high * margin)
            }
            _ => (low - 0.02 * (high - low), high + 0.02 * (high - low)),
        };
        // The margin can overflow, or underflow to zero, and there would be no end to the ticks.
        let least = if is_log { 0f64.next_up() } else { f64::MIN };
        Self { low: low.max(least), high: high.min(f64::MAX), is_log }
    }

    /// The position of `x`: 0 at `low`, 1 at `high`. `None` if `x` cannot be shown.
    pub fn position(&self, x: f64) -> Option<f64> {
        let place = match self.is_log {
            true if x <= 0.0 => return None,
            true => (x / self.low).ln() / (self.high / self.low).ln(),
            false => (x - self.low) / (self.high - self.low),
        };
        place.is_finite().then_some(place)
    }

    /// About `count` ticks with their labels.
    pub fn ticks(&self, count: usize) -> Vec<(f64, String)> {
        let decades = ratio(self.low, self.high).log10();
        let values = if self.is_log && decades >= 1.0 {
            self.log_ticks(decades, count)
        } else {
            // Logarithmic axes have more space between the lower ticks.
            linear_ticks(self.low, self.high, if self.is_log { count + 2 } else { count })
        };
        let step = values.windows(2).map(|w| w[1] - w[0]).fold(f64::INFINITY, f64::min);
        // On a log axis, each tick has its own unit.
        let largest = values.iter().fold(0.0, |max: f64, x| max.max(x.abs()));
        let of = |x: f64| if decades >= 1.0 && self.is_log { x.abs() } else { largest };
        values.into_iter().map(|x| (x, label(x, step, of(x)))).collect()
    }

    /// 1, 2 and 5 of each decade if there are few decades, else powers of ten.
    fn log_ticks(&self, decades: f64, count: usize) -> Vec<f64> {
        let first = self.low.log10().floor() as i32;
        let last = self.high.log10().ceil() as i32;
        let within = |x: &f64| (self.low * 0.999..=self.high * 1.001).contains(x);
        let digits: &[f64] =
            if 3.0 * decades <= 1.5 * count as f64 { &[1.0, 2.0, 5.0] } else { &[1.0] };
        let skip = ((decades / count as f64).ceil() as i32).max(1);
        let powers = (first..=last).filter(|p| p.rem_euclid(skip) == 0);
        powers.flat_map(|p| digits.iter().map(move |d| d * 10f64.powi(p))).filter(within).collect()
    }
}

/// `high / low`, kept finite even if the ratio overflows.
fn ratio(low: f64, high: f64) -> f64 {
    (high / low).min(f64::MAX)
}

/// Whether a logarithmic scale shows the values better.
fn is_wide(values: &mut [f64]) -> bool {
    if values.is_empty() || values.iter().any(|x| *x <= 0.0) {
        return false;
    }
    let middle = values.len() / 2;
    let (_, median, above) = values.select_nth_unstable_by(middle, f64::total_cmp);
    let largest = above.iter().copied().fold(*median, f64::max);
    largest >= 50.0 * *median
}

/// Multiples of 1, 2 or 5 times a power of ten.
fn linear_ticks(low: f64, high: f64, count: usize) -> Vec<f64> {
    let raw = (high - low) / count.max(1) as f64;
    let power = 10f64.powf(raw.log10().floor());
    let step = [1.0, 2.0, 5.0, 10.0].map(|m| m * power).into_iter().find(|s| *s >= raw * 0.75);
    let step = step.unwrap_or(10.0 * power);
    if !step.is_finite() || step <= 0.0 {
        return Vec::new();
    }
    let first = (low / step).ceil();
    let of = |i: usize| (first + i as f64) * step;
    (0..4 * count + 4).map(of).take_while(|x| *x <= high).collect()
}

/// The label of a tick at `x` if the next one is `step` away. If `largest` is 10,000 or more,
/// labels are in thousands, millions and so on.
fn label(x: f64, step: f64, largest: f64) -> String {
    let step = if step.is_finite() { step } else { x.abs() };
    if x == 0.0 {
        return "0".to_owned();
    }
    if largest >= 0.9999e4 {
        let unit = [1e15, 1e12, 1e9, 1e6, 1e3].into_iter().find(|u| largest >= 0.9999 * u);
        let unit = unit.unwrap_or(1.0);
        let digits = trim_zeros(format!("{:.*}", decimals(step.min(x.abs()) / unit), x / unit));
        let prefix = format_si(unit, "").trim_start_matches(['1', ' ']).to_owned();
        return format!("{digits} {prefix}").trim_end().to_owned();
    }
    if largest < 1e-3 || x.abs() < 1e-3 {
        format!("{x:.1e}").replace(".0e", "e")
    } else {
        trim_zeros(format!("{x:.*}", decimals(step.min(x.abs()))))
    }
}

/// Number of decimals that give a number of this size two significant digits.
fn decimals(size: f64) -> usize {
    if size > 0.0 { (1.0 - size.log10().floor()).clamp(0.0, 9.0) as usize } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticks(scale: Scale, values: &[f64]) -> Vec<String> {
        let range = AxisRange::from_values(scale, values.iter().copied());
        range.ticks(5).into_iter().map(|m| m.1).collect()
    }

    #[test]
    fn ticks_are_round_and_distinct() {
        assert_eq!(ticks(Scale::Linear, &[0.0, 10.0]), ["0", "2", "4", "6", "8", "10"]);
        assert_eq!(ticks(Scale::Linear, &[3.1, 3.9]), ["3.2", "3.4", "3.6", "3.8"]);
        assert_eq!(ticks(Scale::Linear, &[0.0, 2e6]), ["0", "0.5 M", "1 M", "1.5 M", "2 M"]);
        assert_eq!(
            ticks(Scale::Linear, &[0.0, 12_000.0]),
            ["0", "2 k", "4 k", "6 k", "8 k", "10 k", "12 k"]
        );
        assert_eq!(ticks(Scale::LogIfPositive, &[3.1, 9.0]), ["4", "5", "6", "7", "8", "9"]);
        assert_eq!(ticks(Scale::LogIfPositive, &[1.0, 1e6]), ["1", "100", "10 k", "1 M"]);
        assert_eq!(ticks(Scale::LogIfPositive, &[1.0, 20.0]), ["1", "2", "5", "10", "20"]);
        assert_eq!(
            ticks(Scale::LogIfPositive, &[1e-4, 1e-2]),
            ["1e-4", "2e-4", "5e-4", "0.001", "0.002", "0.005", "0.01"]
        );
        for values in [&[][..], &[5.0], &[0.0], &[f64::NAN], &[-3.0, -3.0], &[5e-324, 1e308]] {
            for scale in [Scale::Linear, Scale::LogIfPositive, Scale::Auto] {
                let range = AxisRange::from_values(scale, values.iter().copied());
                assert!(range.low < range.high, "{values:?} {scale:?} {range:?}");
                assert_eq!(range.position(range.low), Some(0.0), "{range:?}");
                assert!(range.high.is_finite(), "{range:?}");
                let all = range.ticks(5);
                assert!(all.len() <= 44, "{values:?} {scale:?}: {all:?}");
            }
        }
    }

    #[test]
    fn positions_lie_within_the_range() {
        for (scale, middle) in [(Scale::Linear, 500.5), (Scale::LogIfPositive, 1000f64.sqrt())] {
            let range = AxisRange::from_values(scale, [1.0, 1000.0].into_iter());
            let at = |x| range.position(x).expect("a place");
            assert_eq!((at(range.low), at(range.high)), (0.0, 1.0));
            assert!((at(middle) - 0.5).abs() < 1e-12, "{range:?}");
        }
        let log = AxisRange::from_values(Scale::LogIfPositive, [1.0, 10.0].into_iter());
        assert_eq!(
            (log.position(0.0), log.position(-1.0), log.position(f64::NAN)),
            (None, None, None)
        );
    }

    #[test]
    fn wide_ranges_use_a_log_scale() {
        let of =
            |values: &[f64]| AxisRange::from_values(Scale::Auto, values.iter().copied()).is_log;
        assert!(!of(&[3.0, 4.0, 11.0]));
        assert!(of(&[3.0, 4.0, 5.0, 1e6]));
        assert!(!of(&[0.0, 4.0, 5.0, 1e6]));
    }
}
