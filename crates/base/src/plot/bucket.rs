//! Downsamples a series to the resolution of a chart.

use super::axis::AxisRange;

/// The points that have the same position on a line.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Bucket {
    /// Mean x of the points that have a value, or of all points if none has one.
    pub x: f64,
    /// Mean, smallest and largest value. `None` if no point has a value.
    pub y: Option<[f64; 3]>,
    /// Number of points whose value is infinite or NaN.
    pub num_invalid: usize,
}

/// Groups `points` (ascending in x) into at most `count` buckets of equal width on `range`. Points
/// outside the range are ignored.
pub(super) fn buckets(points: &[[f64; 2]], range: &AxisRange, count: usize) -> Vec<Bucket> {
    let alone = points.len() <= count;
    let mut out: Vec<(usize, BucketSums)> = Vec::with_capacity(points.len().min(count));
    for &[x, y] in points {
        let Some(place) = range.position(x) else { continue };
        let slot = ((place * count as f64) as usize).min(count.saturating_sub(1));
        match out.last_mut() {
            Some((last, gathered)) if *last == slot && !alone => gathered.add(x, y),
            _ => out.push((slot, BucketSums::new(x, y))),
        }
    }
    out.into_iter().map(|(_, gathered)| gathered.bucket()).collect()
}

/// The sums of a bucket that is not complete.
struct BucketSums {
    all: (f64, usize),
    good: [f64; 2],
    count: usize,
    least: f64,
    greatest: f64,
}

impl BucketSums {
    fn new(x: f64, y: f64) -> Self {
        let mut new = Self {
            all: (0.0, 0),
            good: [0.0; 2],
            count: 0,
            least: f64::INFINITY,
            greatest: f64::NEG_INFINITY,
        };
        new.add(x, y);
        new
    }

    fn add(&mut self, x: f64, y: f64) {
        self.all = (self.all.0 + x, self.all.1 + 1);
        if y.is_finite() {
            self.good = [self.good[0] + x, self.good[1] + y];
            self.count += 1;
            self.least = self.least.min(y);
            self.greatest = self.greatest.max(y);
        }
    }

    fn bucket(&self) -> Bucket {
        let (count, all) = (self.count as f64, self.all.1 as f64);
        if self.count == 0 {
            return Bucket { x: self.all.0 / all, y: None, num_invalid: self.all.1 };
        }
        // The sum of huge values can overflow although each value is finite.
        let mean = (self.good[1] / count).clamp(self.least, self.greatest);
        let y = Some([mean, self.least, self.greatest]);
        Bucket { x: self.good[0] / count, y, num_invalid: self.all.1 - self.count }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Scale;
    use super::*;

    fn range(points: &[[f64; 2]]) -> AxisRange {
        AxisRange::from_values(Scale::Linear, points.iter().map(|p| p[0]))
    }

    #[test]
    fn few_points_stay_as_they_are() {
        let points = [[0.0, 1.0], [0.0, 2.0], [1.0, f64::NAN], [5.0, f64::INFINITY]];
        let found = buckets(&points, &range(&points), 10);
        assert_eq!(found.len(), 4);
        assert_eq!(found[1], Bucket { x: 0.0, y: Some([2.0; 3]), num_invalid: 0 });
        assert_eq!(found[2], Bucket { x: 1.0, y: None, num_invalid: 1 });
        assert!(buckets(&[], &range(&[]), 10).is_empty());
    }

    #[test]
    fn many_points_keep_their_extremes_and_their_mean() {
        let mut points: Vec<[f64; 2]> =
            (0..100_000).map(|i| [f64::from(i), f64::from(i % 10)]).collect();
        points[50_000][1] = 1e6;
        points[70_000][1] = f64::NAN;
        let found = buckets(&points, &range(&points), 300);
        assert!((290..=300).contains(&found.len()), "{}", found.len());
        let greatest = found.iter().filter_map(|b| b.y).map(|y| y[2]).fold(0.0, f64::max);
        assert_eq!(greatest, 1e6);
        assert_eq!(found.iter().map(|b| b.num_invalid).sum::<usize>(), 1);
        let calm = found[3].y.expect("values");
        assert!((calm[0] - 4.5).abs() < 0.1 && calm[1] == 0.0 && calm[2] == 9.0);
        assert!(found.windows(2).all(|w| w[0].x < w[1].x));
    }
}
