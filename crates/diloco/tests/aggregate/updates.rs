//! Updates for tests, and their values in f64.

use neuroshard_base::crypto::PeerId;
use neuroshard_base::rng::{Address, Purpose};
use neuroshard_diloco::aggregate::{
    AggregationStats, Aggregator, Clip, Config, Contribution, Error, Input, RoundLimits, Rule,
};
use neuroshard_diloco::codec;
use neuroshard_diloco::codec::{CHUNK, CodecKind, Codes, Layout, MAX_CODE, MIN_EXPONENT};
use neuroshard_protocol::UpdateScale;

/// A decoded update in memory.
#[derive(Clone, Debug)]
pub struct Vector {
    blocks: Vec<Codes>,
    /// The block that cannot be decoded.
    pub broken: Option<usize>,
}

impl Contribution for Vector {
    fn block(&self, index: usize, codes: &mut Codes) -> Result<(), codec::Error> {
        if self.broken == Some(index) {
            return Err(codec::Error::Truncated { bytes: index, place: "a test" });
        }
        codes.clone_from(&self.blocks[index]);
        Ok(())
    }
}

impl Vector {
    pub fn of_blocks(blocks: Vec<Codes>) -> Self {
        Self { blocks, broken: None }
    }

    /// All of `values`, with 24 bits relative to the largest of their chunk, times `2^shift`.
    pub fn dense(layout: &Layout, values: &[f64], shift: i32) -> Self {
        let block = |range: &std::ops::Range<usize>| {
            let mut codes = Codes::default();
            for chunk in values[range.clone()].chunks(CHUNK) {
                let largest = chunk.iter().fold(0.0f64, |m, x| m.max(x.abs()));
                let mut exponent = MIN_EXPONENT;
                while largest / 2f64.powi(exponent) > f64::from(MAX_CODE) {
                    exponent += 1;
                }
                let code = |x: &f64| (x / 2f64.powi(exponent)).round() as i32;
                codes.push(exponent + shift, chunk.iter().map(code));
            }
            codes
        };
        Self::of_blocks(layout.blocks().iter().map(block).collect())
    }

    /// `values` after compression with a codec.
    pub fn encoded(layout: &Layout, values: &[f64], kind: CodecKind) -> Self {
        let codec = codec::Config { kind }.codec();
        let block = |range: &std::ops::Range<usize>| {
            let values: Vec<f32> = values[range.clone()].iter().map(|x| *x as f32).collect();
            let mut codes = Codes::default();
            codec.encode(&values, &mut codes, &mut Vec::new());
            codes
        };
        Self::of_blocks(layout.blocks().iter().map(block).collect())
    }

    pub fn values(&self, layout: &Layout) -> Vec<f64> {
        let mut all = vec![0.0f32; layout.elements()];
        for (codes, range) in self.blocks.iter().zip(layout.blocks()) {
            codes.write_to(&mut all[range.clone()]);
        }
        all.into_iter().map(f64::from).collect()
    }
}

/// Reproducible numbers in [-1, 1).
pub fn noise(seed: u64, elements: usize) -> Vec<f64> {
    let at = |index| Address { seed, purpose: Purpose::Test, step: 0, index };
    (0..elements).map(|i| 2.0 * at(i as u64).uniform_f64() - 1.0).collect()
}

/// `count` random updates around a common direction.
pub fn honest(layout: &Layout, count: usize, seed: u64) -> Vec<Vec<f64>> {
    let common = noise(seed, layout.elements());
    let one = |i: usize| {
        let own = noise(seed + 1 + i as u64, layout.elements());
        common.iter().zip(own).map(|(c, o)| c + 0.5 * o).collect()
    };
    (0..count).map(one).collect()
}

pub fn dense(layout: &Layout, values: &[Vec<f64>]) -> Vec<Vector> {
    values.iter().map(|v| Vector::dense(layout, v, 0)).collect()
}

pub fn inputs(vectors: &[impl Contribution]) -> Vec<Input<'_>> {
    weighted(vectors, &vec![1; vectors.len()])
}

pub fn weighted<'a, V: Contribution>(vectors: &'a [V], weights: &[u64]) -> Vec<Input<'a>> {
    let input = |(i, (update, &weight)): (usize, (&'a V, &u64))| Input {
        peer: PeerId::from_index(i as u64),
        weight,
        scale: UpdateScale::FULL,
        is_exempt: false,
        update,
    };
    vectors.iter().zip(weights).enumerate().map(input).collect()
}

/// The settings of a rule, and the weight that may be Byzantine.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub rule: Rule,
    pub clip: Clip,
    pub f: u64,
}

impl Case {
    /// `rule` with the default clipping.
    pub fn new(rule: Rule, f: u64) -> Self {
        Self { rule, clip: Clip::default(), f }
    }

    /// `rule` without clipping or caps.
    pub fn bare(rule: Rule, f: u64) -> Self {
        Self { rule, clip: Clip::None, f }
    }

    pub fn aggregator(&self) -> (Aggregator, RoundLimits) {
        let Self { rule, clip, f } = *self;
        let config = Config { rule, clip, ..Config::default() };
        (Aggregator::new(&config), RoundLimits { byzantine_weight: f, lr_sum: 0.0 })
    }

    pub fn try_run(
        &self,
        layout: &Layout,
        inputs: &[Input<'_>],
    ) -> Result<(Vec<f32>, AggregationStats), Error> {
        let (aggregator, limits) = self.aggregator();
        let mut out = vec![f32::NAN; layout.elements()];
        let stats = aggregator.aggregate(limits, layout, inputs, &mut out)?;
        assert!(out.iter().all(|x| x.is_finite()), "{self:?}");
        Ok((out, stats))
    }

    #[track_caller]
    pub fn run(&self, layout: &Layout, inputs: &[Input<'_>]) -> (Vec<f32>, AggregationStats) {
        self.try_run(layout, inputs).unwrap_or_else(|error| panic!("{self:?}: {error}"))
    }
}

/// The aggregate of updates of weight 1.
#[track_caller]
pub fn aggregate(case: &Case, layout: &Layout, vectors: &[Vector]) -> (Vec<f32>, AggregationStats) {
    case.run(layout, &inputs(vectors))
}

const RULES: [Rule; 6] =
    [Rule::Mean, Rule::FilteredMean, Rule::Median, Rule::TrimmedMean, Rule::Krum, Rule::MultiKrum];

/// All rules, without and with clipping.
pub fn all_cases(f: u64) -> Vec<Case> {
    RULES.into_iter().flat_map(|rule| [Case::bare(rule, f), Case::new(rule, f)]).collect()
}

pub fn distance(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).map(|(a, b)| (a - b) * (a - b)).sum::<f64>().sqrt()
}

pub fn mean(vectors: &[&Vec<f64>]) -> Vec<f64> {
    let at = |k: usize| vectors.iter().map(|v| v[k]).sum::<f64>() / vectors.len() as f64;
    (0..vectors[0].len()).map(at).collect()
}

pub fn wide(values: &[f32]) -> Vec<f64> {
    values.iter().map(|&x| f64::from(x)).collect()
}
