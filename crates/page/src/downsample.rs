//! Keeps sequences of any length in bounded memory.

use std::ops::Deref;

/// A sequence that is divided into at most 4,096 equal parts, each of which is kept as one item.
/// The first and the last item are parts of their own.
#[derive(Clone, Debug, PartialEq)]
pub struct Downsampled<T> {
    items: Vec<T>,
    max_items: usize,
    /// The length of a part.
    stride: usize,
    pushed: usize,
}

impl<T> Default for Downsampled<T> {
    fn default() -> Self {
        Self::new(MAX_ITEMS)
    }
}

impl<T> Downsampled<T> {
    fn new(max_items: usize) -> Self {
        // Apart from the first item and the last, the items must form pairs.
        Self { items: Vec::new(), max_items: max_items.max(4) / 2 * 2, stride: 1, pushed: 0 }
    }

    /// Appends an item. `merge` adds to a part what follows it.
    fn push_with(&mut self, item: T, merge: impl Fn(&mut T, T)) {
        // The previous item was only kept apart for being the last.
        let starts_part = self.pushed.saturating_sub(2).is_multiple_of(self.stride);
        let previous = self.items.pop();
        if starts_part && self.items.len() + 2 > self.max_items {
            let mut parts = self.items.split_off(1).into_iter();
            while let (Some(mut part), Some(next)) = (parts.next(), parts.next()) {
                merge(&mut part, next);
                self.items.push(part);
            }
            self.stride *= 2;
        }
        match (self.items.last_mut(), previous) {
            (Some(part), Some(previous)) if !starts_part => merge(part, previous),
            (_, previous) => self.items.extend(previous),
        }
        self.items.push(item);
        self.pushed += 1;
    }

    /// Appends an item. Each part is represented by its first item, which makes an unbiased sample.
    /// For a curve, use [`Downsampled::add`], which does not lose spikes.
    pub fn sample(&mut self, item: T) {
        self.push_with(item, |_, _| {});
    }
}

impl<T> Deref for Downsampled<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.items
    }
}

/// The points of a curve. Collect them from pairs `[x, y]`, or add them one by one.
pub type Points = Downsampled<Point>;

impl Points {
    /// Appends a point, unless its x is not finite. A y that is not finite is marked on the chart.
    pub fn add(&mut self, point: impl Into<Point>) {
        let point = point.into();
        if point.x.is_finite() {
            self.push_with(point, Point::merge);
        }
    }

    /// The same curve with at most `max_points`.
    pub(crate) fn reduced(&self, max_points: usize) -> Self {
        let mut reduced = Self::new(max_points);
        self.iter().for_each(|point| reduced.add(*point));
        reduced
    }
}

impl<P: Into<Point>> FromIterator<P> for Points {
    fn from_iter<I: IntoIterator<Item = P>>(points: I) -> Self {
        let mut all = Self::default();
        points.into_iter().for_each(|point| all.add(point));
        all
    }
}

/// A point of a curve, which may stand for several consecutive values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Point {
    /// The mean position of its finite values.
    pub x: f64,
    /// The mean of its finite values. It is not finite if there are none.
    pub y: f64,
    /// The smallest finite value.
    pub(crate) low: f64,
    /// The largest finite value.
    pub(crate) high: f64,
    finite_values: usize,
    /// Whether one of its values is not finite.
    pub(crate) has_gap: bool,
}

impl From<[f64; 2]> for Point {
    fn from([x, y]: [f64; 2]) -> Self {
        let finite_values = usize::from(y.is_finite());
        Self { x, y, low: y, high: y, finite_values, has_gap: finite_values == 0 }
    }
}

impl Point {
    fn merge(&mut self, next: Self) {
        let has_gap = self.has_gap || next.has_gap;
        if self.finite_values == 0 {
            *self = next;
        } else if next.finite_values > 0 {
            self.finite_values += next.finite_values;
            // A sum of huge values could overflow.
            let share = next.finite_values as f64 / self.finite_values as f64;
            self.x = (1.0 - share) * self.x + share * next.x;
            self.low = self.low.min(next.low);
            self.high = self.high.max(next.high);
            self.y = ((1.0 - share) * self.y + share * next.y).clamp(self.low, self.high);
        }
        self.has_gap = has_gap;
    }
}

const MAX_ITEMS: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_evenly_spaced_and_has_both_ends() {
        let mut list = Downsampled::new(8);
        list.sample(0);
        for item in 1..1000 {
            list.sample(item);
            let [0, middle @ .., last] = &list[..] else { panic!("{list:?}") };
            assert!(*last == item && list.len() <= 8, "{list:?}");
            assert!(middle.iter().zip(0..).all(|(it, i)| *it == 1 + i * list.stride), "{list:?}");
        }
        assert_eq!(list[..], [0, 1, 257, 513, 769, 999]);
    }

    #[test]
    fn a_short_curve_is_unchanged() {
        let points = Points::from_iter([[0.0, 1.0], [f64::NAN, 5.0], [0.0, 2.0], [1.0, 3.0]]);
        assert_eq!(points[..], [[0.0, 1.0], [0.0, 2.0], [1.0, 3.0]].map(Point::from));
    }

    #[test]
    fn a_long_curve_keeps_its_means_its_spikes_and_its_gaps() {
        let value = |step: i32| match step {
            1_234_567 => 1e6,
            1_500_000 => -1.0,
            1_700_000 => f64::NAN,
            _ => f64::from(step % 10),
        };
        let long = Points::from_iter((0..2_000_000).map(|step| [f64::from(step), value(step)]));
        for (points, most) in [(long.reduced(300), 300), (long, MAX_ITEMS)] {
            assert!((most / 2..=most).contains(&points.len()), "{}", points.len());
            assert_eq!(points.iter().map(|point| point.high).fold(0.0, f64::max), 1e6);
            assert_eq!(points.iter().map(|point| point.low).fold(0.0, f64::min), -1.0);
            assert_eq!(points.iter().filter(|point| point.has_gap).count(), 1);
            assert!((points[3].y - 4.5).abs() < 0.1 && points.is_sorted_by(|a, b| a.x < b.x));
            assert_eq!(points.last(), Some(&Point::from([1_999_999.0, 9.0])));
        }
    }
}
