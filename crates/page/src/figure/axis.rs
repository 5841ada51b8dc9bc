//! Maps values to positions on an axis, and chooses its ticks.

use neuroshard_base::units::{format_number, format_si};

use crate::Scale;
use crate::text::format_count;

/// Maps values to positions from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Extent {
    low: f64,
    high: f64,
    is_log: bool,
}

impl Extent {
    /// A linear axis from `low` to `high`.
    pub fn linear(low: f64, high: f64) -> Self {
        Self { low, high, is_log: false }
    }

    /// The axis that holds all finite `values`.
    pub fn around(values: impl Iterator<Item = f64>, scale: Scale) -> Self {
        let bounds = (f64::INFINITY, f64::NEG_INFINITY);
        let finite = values.filter(|value| value.is_finite());
        let (low, high) = finite.fold(bounds, |(low, high), it| (low.min(it), high.max(it)));
        if low > high {
            return Self::linear(0.0, 1.0);
        }
        // On a narrower axis, the three digits of the labels could not tell the ticks apart.
        let margin = if low == 0.0 && high == 0.0 { 1.0 } else { 0.03 * low.abs() };
        if high - low < 2.0 * margin {
            return Self::linear(low - margin, high + margin);
        }
        let is_wide = match scale {
            Scale::Linear => false,
            Scale::LogIfPositive => high / low >= 3.0,
            Scale::Auto => high / low >= 50.0,
        };
        Self { low, high, is_log: low > 0.0 && is_wide }
    }

    /// A linear axis from zero, or from the lowest value if that is negative.
    pub fn from_zero(values: impl Iterator<Item = f64>) -> Self {
        let finite = values.filter(|value| value.is_finite());
        let (low, high) = finite.fold((0.0, 0.0), |(low, high), it| (it.min(low), it.max(high)));
        Self::linear(low, if high > low { high } else { 1.0 })
    }

    pub fn is_log(&self) -> bool {
        self.is_log
    }

    /// The position of `value`, clamped to the axis.
    pub fn position(&self, value: f64) -> f64 {
        let scaled = |value: f64| if self.is_log { value.ln() } else { value };
        let position = (scaled(value) - scaled(self.low)) / (scaled(self.high) - scaled(self.low));
        if position.is_nan() { 0.0 } else { position.clamp(0.0, 1.0) }
    }

    /// At most about `count` round values on the axis.
    pub fn ticks(&self, count: usize) -> Vec<f64> {
        let is_inside = |value: &f64| (self.low..=self.high).contains(value);
        if self.is_log && self.high / self.low >= 8.0 {
            let powers = self.low.log10().floor() as i32..=self.high.log10().ceil() as i32;
            let digits: &[f64] =
                if self.high / self.low < 100.0 { &[1.0, 2.0, 5.0] } else { &[1.0] };
            let all = powers.flat_map(|power| digits.iter().map(move |it| it * 10f64.powi(power)));
            let all: Vec<f64> = all.filter(is_inside).collect();
            return all.iter().copied().step_by(all.len().div_ceil(count + 1).max(1)).collect();
        }
        let step = round_up((self.high - self.low) / count as f64);
        let first = (self.low / step).ceil();
        (0..=count).map(|index| (first + index as f64) * step).filter(is_inside).collect()
    }
}

/// The smallest number of the sequence 1, 2, 5, 10, 20... that is at least `value`.
pub(super) fn round_up(value: f64) -> f64 {
    let power = 10f64.powf(value.log10().floor());
    [1.0, 2.0, 5.0].map(|it| it * power).into_iter().find(|it| *it >= value).unwrap_or(10.0 * power)
}

/// The label of a tick: `2.5`, `10,000` or `20 M`, or with a `unit`, `20 MB`.
pub(super) fn tick_label(value: f64, unit: &str) -> String {
    match value {
        _ if !unit.is_empty() => format_si(value, unit),
        1e3..1e5 if value.fract() == 0.0 => format_count(value as u64),
        1e5..1e18 => format_si(value, ""),
        _ => format_number(value, 4),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticks(low: f64, high: f64) -> Vec<String> {
        let extent = Extent::around([low, f64::NAN, high].into_iter(), Scale::Auto);
        extent.ticks(5).into_iter().map(|tick| tick_label(tick, "")).collect()
    }

    #[test]
    fn ticks_are_round_and_few() {
        assert_eq!(ticks(1.7, 6.2), ["2", "3", "4", "5", "6"]);
        assert_eq!(ticks(0.0, 4e6), ["0", "1 M", "2 M", "3 M", "4 M"]);
        assert_eq!(ticks(2.0, 3e4), ["10", "100", "1,000", "10,000"]);
        assert_eq!(ticks(655_360.0, 655_372.0), ["640 k", "650 k", "660 k", "670 k"]);
        for (low, high) in [(5e-324, f64::MAX), (f64::MIN, f64::MAX), (1.0, 1.0), (0.0, 5e-324)] {
            assert!(ticks(low, high).len() <= 6, "{low} to {high}");
        }
    }

    #[test]
    fn the_scale_decides_when_an_axis_is_logarithmic() {
        let is_log = |values: [f64; 2]| {
            [Scale::Linear, Scale::Auto, Scale::LogIfPositive]
                .map(|scale| Extent::around(values.into_iter(), scale).is_log())
        };
        assert_eq!(is_log([3.0, 11.0]), [false, false, true]);
        assert_eq!(is_log([3.0, 1e6]), [false, true, true]);
        assert_eq!(is_log([0.0, 1e6]), [false; 3]);
        let log = Extent::around([1.0, 100.0].into_iter(), Scale::Auto);
        assert!((log.position(10.0) - 0.5).abs() < 1e-12);
    }
}
