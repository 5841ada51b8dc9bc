//! Applies an aggregation rule to the updates of all peers, one slab at a time.

use rayon::prelude::*;

use super::caps::ChunkCap;
use super::combine::{Combination, CombineMethod};
use super::coordinate::{CoordinateMean, CoordinateRule};
use super::drift::factor;
use super::gram::Gram;
use super::points::clip_factors;
use super::products::Pairs;
use super::rules::{filtered_mean, krum};
use super::weights::Weights;
use super::{AggregationStats, Clip, Config, Error, Input, RoundLimits, Rule, UpdateStats};
use crate::codec::{Layout, Slab};

/// An aggregation rule. It has no state: the aggregate of a slab depends only on that slab of
/// the round's updates, their weights and the [`RoundLimits`].
#[derive(Clone, Copy, Debug)]
pub struct Aggregator {
    config: Config,
}

impl Aggregator {
    pub fn new(config: &Config) -> Self {
        Self { config: *config }
    }

    /// Overwrites `out` (flat, of `layout`) with the aggregate of `inputs`, one per peer, in any
    /// order.
    ///
    /// If an update cannot be decoded, the error names its peer (the first by ID in the first such
    /// slab). After an error `out` is unspecified.
    ///
    /// # Panics
    /// If `out` does not have as many elements as `layout`.
    pub fn aggregate(
        &self,
        limits: RoundLimits,
        layout: &Layout,
        inputs: &[Input<'_>],
        out: &mut [f32],
    ) -> Result<AggregationStats, Error> {
        assert_eq!(out.len(), layout.elements(), "elements of an aggregate");
        let mut rest = out;
        let split = layout.slabs().iter().map(|slab| {
            let (own, others) = std::mem::take(&mut rest).split_at_mut(slab.range.len());
            rest = others;
            own
        });
        let parts = split.collect::<Vec<_>>().into_par_iter().zip(layout.slabs());
        let done = parts.map(|(out, slab)| self.aggregate_slab(limits, layout, slab, inputs, out));
        let mut whole = AggregationStats::default();
        for stats in done.collect::<Vec<_>>() {
            whole.merge(&stats?);
        }
        Ok(whole)
    }

    /// Like [`Self::aggregate`], for one slab of `layout` alone, with bitwise identical results. It
    /// reads only that slab's blocks, twice. A thread holds one block of every update.
    ///
    /// # Panics
    /// If `out` does not have as many elements as the slab.
    pub fn aggregate_slab(
        &self,
        limits: RoundLimits,
        layout: &Layout,
        slab: &Slab,
        inputs: &[Input<'_>],
        out: &mut [f32],
    ) -> Result<AggregationStats, Error> {
        assert_eq!(out.len(), slab.range.len(), "elements of a slab");
        let inputs = sorted_by_peer(inputs)?;
        let each: Vec<u64> = inputs.iter().map(|input| input.weight).collect();
        let weights = Weights::new(&each, limits.byzantine_weight)?;
        let config = self.config_for(&weights);
        let vectors: Vec<_> = inputs.iter().map(|input| input.update).collect();
        let blocks = slab.blocks.clone();

        let pairs = if config.rule.is_coordinate_wise() { Pairs::Squares } else { Pairs::All };
        let gram = Gram::from_blocks(layout, &vectors, blocks.clone(), pairs)
            .map_err(|fault| fault.into_error(&inputs))?;
        let norms: Vec<f64> = (0..inputs.len()).map(|i| gram.norm(i)).collect();
        let factors = clip_factors(config.clip, &norms, &weights);
        let exempt = Vec::from_iter(inputs.iter().map(|input| input.is_exempt));
        let method = solve(config.rule, &gram, &weights, &factors, &exempt, out.len());
        let cap = (config.clip != Clip::None).then(|| ChunkCap::new(&norms, &weights, out.len()));

        let scales = inputs.iter().map(|it| factor(it.scale)).collect();
        let lr_sum = limits.lr_sum;
        let how = Combination { weights: &weights, factors, scales, cap, method, lr_sum };
        let stats = how.combine(layout, &vectors, blocks, out);
        let stats = stats.map_err(|fault| fault.into_error(&inputs))?;
        // The step cap keeps it finite.
        if limits.lr_sum <= 0.0 && !out.par_iter().all(|x| x.is_finite()) {
            return Err(Error::Overflow { tensor: layout.tensors()[slab.tensor].name.clone() });
        }
        let coefficients = match &how.method {
            CombineMethod::WeightedSum(coefficients) => Some(coefficients),
            CombineMethod::PerCoordinate(_) => None,
        };
        let share = |i: usize| weights.weight(i) / weights.total();
        let is_empty = norms.iter().all(|norm| *norm == 0.0);
        let kept = |i: usize| kept_part(coefficients.map(|it| it[i]), share(i), how.factors[i]);
        let update = |(i, input): (usize, &Input<'_>)| UpdateStats {
            peer: input.peer,
            norm: norms[i],
            clip: how.factors[i],
            weight: coefficients.map(|coefficients| coefficients[i]),
            kept: factor(input.scale) * if is_empty { 1.0 } else { kept(i) },
            capped_chunks: stats.capped[i],
        };
        Ok(AggregationStats {
            peers: inputs.iter().enumerate().map(update).collect(),
            elements: out.len() as u64,
            capped_chunks: stats.capped_steps,
        })
    }

    /// The rule for updates with these weights.
    fn config_for(&self, weights: &Weights) -> Config {
        if weights.faulty() == 0.0 {
            Config::plain_mean()
        } else if weights.has_majority() {
            // Every robust rule would return the heaviest update, and waste all others.
            Config { clip: self.config.clip, ..Config::plain_mean() }
        } else {
            self.config
        }
    }
}

/// The part of its `share` that an update has in one slab. It cannot be derived from the means over
/// all slabs, because each slab has its own `clip` factor.
fn kept_part(coefficient: Option<f64>, share: f64, clip: f64) -> f64 {
    if clip == 0.0 { 0.0 } else { coefficient.map_or(1.0, |it| it / (share * clip)) }
}

/// Decides how to combine the updates.
fn solve<'a>(
    rule: Rule,
    gram: &Gram,
    weights: &'a Weights,
    factors: &[f64],
    exempt: &[bool],
    elements: usize,
) -> CombineMethod<'a> {
    let per_coordinate =
        |middle| CombineMethod::PerCoordinate(CoordinateRule::new(middle, weights));
    let coefficients = match rule {
        Rule::Median => return per_coordinate(CoordinateMean::Median),
        Rule::TrimmedMean => return per_coordinate(CoordinateMean::Trimmed),
        Rule::FilteredMean => filtered_mean::solve(gram, weights, factors, exempt, elements),
        Rule::Krum => krum::solve(gram, weights, factors, 1),
        Rule::MultiKrum => krum::solve(gram, weights, factors, weights.honest()),
        Rule::Mean => {
            let total: f64 = weights.each().sum();
            weights.each().zip(factors).map(|(weight, factor)| weight * factor / total).collect()
        }
    };
    CombineMethod::WeightedSum(coefficients)
}

/// The weighted inputs, sorted by peer ID. Two inputs from one peer are an error.
fn sorted_by_peer<'a>(inputs: &[Input<'a>]) -> Result<Vec<Input<'a>>, Error> {
    let mut inputs = inputs.to_vec();
    inputs.sort_by_key(|input| input.peer);
    match inputs.windows(2).find(|pair| pair[0].peer == pair[1].peer) {
        Some(pair) => Err(Error::Duplicate { peer: pair[0].peer }),
        None => {
            inputs.retain(|input| input.weight > 0);
            Ok(inputs)
        }
    }
}
