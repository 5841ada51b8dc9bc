//! Times a case with cold caches and compares it with the device's roofline.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use neuroshard_kernels::cases::{Bound, Case};
use neuroshard_kernels::ops::{Kernels, OpError, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor};

/// How much time measurements take.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    /// Minimum duration of the warm-up, which has at least two calls.
    pub warm_up: Duration,
    /// Minimum duration of the measured calls of a case, within the limits of `rounds`.
    pub time: Duration,
    /// Minimum and maximum number of measured calls.
    pub rounds: (usize, usize),
    /// How often the device's limit is measured before each case; the median counts. 0: only once
    /// for all cases.
    pub ceilings: usize,
    /// Maximum size of the buffer that clears the caches, in bytes.
    pub flush_at_most: usize,
}

impl Effort {
    /// Only the device's limits, as medians of three short measurements.
    pub const BRIEF: Self = Self {
        warm_up: Duration::ZERO,
        time: Duration::ZERO,
        rounds: (1, 1),
        ceilings: 3,
        flush_at_most: 128 << 20,
    };
}

impl Effort {
    /// For reliable numbers.
    pub const FULL: Self = Self {
        warm_up: Duration::from_millis(50),
        time: Duration::from_millis(500),
        rounds: (5, 200),
        ceilings: 3,
        flush_at_most: 2 << 30,
    };
    /// To test quickly that everything runs.
    pub const QUICK: Self = Self {
        warm_up: Duration::ZERO,
        time: Duration::ZERO,
        rounds: (2, 2),
        ceilings: 0,
        flush_at_most: 1 << 20,
    };
}

/// The device's measured roofline.
#[derive(Debug)]
pub struct Ceilings {
    /// Two buffers, together at least twice as large as the largest cache. They are copied to
    /// measure the speed of memory, and to clear the caches.
    room: [Tensor; 2],
    /// All measurements, per second.
    measured: BTreeMap<CeilingKind, Vec<f64>>,
    /// See [`Effort::ceilings`].
    times: usize,
}

/// A kind of limit. It can be sorted, for charts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CeilingKind {
    /// Copied bytes.
    Copy,
    /// FLOPs with the instruction of the profile of this name.
    Matmul(&'static str),
}

/// The measurements of one case.
#[derive(Clone, Debug)]
pub struct Measured {
    /// Durations of the measured calls in seconds, ascending. There is at least one.
    pub seconds: Vec<f64>,
    /// The limit measured just before, in bytes per second or FLOP/s.
    pub ceiling: f64,
}

impl Measured {
    /// A quantile of the durations in seconds (nearest rank): `share` of the calls took at most
    /// this long.
    pub fn quantile(&self, share: f64) -> f64 {
        let rank = (share * self.seconds.len() as f64).ceil() as usize;
        self.seconds.get(rank.max(1) - 1).copied().unwrap_or(f64::NAN)
    }
}

impl Ceilings {
    /// Allocates the buffers in the memory of `kernels`.
    pub fn new(kernels: &dyn Kernels, effort: &Effort) -> Result<Self, OpError> {
        let bytes = (2 * kernels.cache_bytes()).min(effort.flush_at_most);
        let room = || kernels.zeros(DType::F32, &[bytes.div_ceil(size_of::<f32>()).max(1)]);
        Ok(Self { room: [room()?, room()?], measured: BTreeMap::new(), times: effort.ceilings })
    }

    /// The current limit for `bound`.
    pub fn rate(&mut self, kernels: &dyn Kernels, bound: Bound) -> Result<f64, OpError> {
        let kind = match bound {
            Bound::Copy => CeilingKind::Copy,
            Bound::Matmul(precision) => CeilingKind::Matmul(precision.name()),
        };
        let known = self.measured.entry(kind).or_default();
        if let (0, Some(&rate)) = (self.times, known.last()) {
            return Ok(rate);
        }
        let [out, inp] = &mut self.room;
        let mut once = || match bound {
            Bound::Copy => kernels.measure_copy_bandwidth(out.view_mut(), inp.view()),
            Bound::Matmul(precision) => kernels.measure_flops(precision),
        };
        let rates = (0..self.times.max(1)).map(|_| once()).collect::<Result<Vec<_>, _>>()?;
        let rate = median(rates);
        known.push(rate);
        Ok(rate)
    }

    /// The median of each measured limit, in bytes or FLOPs per second.
    pub fn medians(&self) -> Vec<(CeilingKind, f64)> {
        let measured = self.measured.iter().filter(|(_, rates)| !rates.is_empty());
        measured.map(|(kind, rates)| (*kind, median(rates.clone()))).collect()
    }

    /// Flushes the caches with an addition, because a copy might bypass them.
    fn flush(&mut self, kernels: &dyn Kernels) -> Result<(), OpError> {
        let [out, inp] = &mut self.room;
        elementwise::add(kernels, out.view_mut(), inp.view())
    }
}

/// Measures `case`: a warm-up, then single calls, each with cold caches.
pub fn measure(
    kernels: &dyn Kernels,
    case: &Case,
    ceilings: &mut Ceilings,
    effort: &Effort,
) -> Result<Measured, OpError> {
    let mut prepared = case.prepare(kernels)?;
    let start = Instant::now();
    let mut calls = 0;
    while calls < 2 || start.elapsed() < effort.warm_up {
        prepared.run(kernels)?;
        kernels.synchronize()?;
        calls += 1;
    }
    let ceiling = ceilings.rate(kernels, case.bound)?;
    let start = Instant::now();
    let (least, most) = effort.rounds;
    let mut seconds = Vec::new();
    while seconds.len() < least || (seconds.len() < most && start.elapsed() < effort.time) {
        ceilings.flush(kernels)?;
        seconds.push(kernels.time(&mut || prepared.run(kernels))?.as_secs_f64());
    }
    seconds.sort_by(f64::total_cmp);
    Ok(Measured { seconds, ceiling })
}

/// The median of at least one number.
fn median(mut rates: Vec<f64>) -> f64 {
    rates.sort_by(f64::total_cmp);
    rates.get(rates.len() / 2).copied().unwrap_or(f64::NAN)
}
