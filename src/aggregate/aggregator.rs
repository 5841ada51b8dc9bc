//! Applies an aggregation rule to the updates of all peers.

use std::ops::Range;

use super::combine::{CombineMethod, CombineStats, combine};
use super::config::{Mix, Rule};
use super::coordinate::{CoordinateMean, CoordinateRule};
use super::points::{Points, clip_factors, groups};
use super::products::Pairs;
use super::rules::{centered_clipping, geometric_median, krum, trust};
use super::space::{Point, Space, mean_of};
use super::{
    AggregationStats, AggregatorState, Config, Contribution, Error, Gram, Input, UpdateStats,
};
use crate::codec::Layout;
use crate::crypto::PeerId;

/// An aggregation rule and the state it carries between rounds.
///
/// [`Self::aggregate`] runs all phases. If several ranks share the blocks of a model, each calls
/// [`Self::gram`] for its own blocks. They merge the matrices in any order, and all call
/// [`Self::solve`] with the same arguments. Then each calls [`Self::combine`] for its blocks. The
/// result is bitwise identical to that of [`Self::aggregate`].
#[derive(Clone, Debug)]
pub struct Aggregator {
    config: Config,
    memory: AggregatorState,
    /// See [`Self::set_absent`].
    absent: u64,
}

/// The coefficients that a rule derived from the Gram matrix, for [`Aggregator::combine`].
#[derive(Clone, Debug)]
pub struct Solution {
    round: u64,
    /// The fraction of the weight that attackers may hold.
    faulty: f64,
    shares: Vec<UpdateStats>,
    how: CombineMethod,
    scores: Vec<f64>,
}

impl Aggregator {
    /// Creates an aggregator for `config`, with an empty state.
    pub fn new(config: &Config) -> Result<Self, Error> {
        config.validate()?;
        Ok(Self { config: config.clone(), memory: AggregatorState::default(), absent: 0 })
    }

    /// The state, for checkpoints.
    pub fn state(&self) -> &AggregatorState {
        &self.memory
    }

    /// Restores the state from a checkpoint.
    pub fn set_state(&mut self, memory: AggregatorState) {
        self.memory = memory;
    }

    /// Sets the total weight of the members whose updates are missing. Attackers with less than a
    /// third of all weight may hold more than a third of the weight that is present.
    pub fn set_absent(&mut self, weight: u64) {
        self.absent = weight;
    }

    /// Overwrites `out` (flat, of `layout`) with the aggregate of `inputs`, one per peer, in any
    /// order.
    ///
    /// If an update cannot be decoded, the error names its peer (the first by ID), so the caller
    /// can drop that peer and retry. After an error the state is unchanged, and `out` is
    /// unspecified.
    ///
    /// # Panics
    /// If `out` does not have as many elements as `layout`.
    pub fn aggregate(
        &mut self,
        round: u64,
        layout: &Layout,
        inputs: &[Input<'_>],
        out: &mut [f32],
    ) -> Result<AggregationStats, Error> {
        assert_eq!(out.len(), layout.elements(), "elements of an aggregate");
        let blocks = 0..layout.blocks().len();
        let gram = self.gram(layout, inputs, blocks.clone())?;
        let solution = self.solve(round, layout, inputs, &gram)?;
        let outcome = self.combine(layout, inputs, &solution, blocks, out)?;
        self.update_state(inputs, &solution, out)?;
        Ok(outcome)
    }

    /// The dot products that the rule needs, over some blocks of `inputs` (sorted by identity).
    /// They include the previous aggregate if the rule uses it.
    pub fn gram(
        &self,
        layout: &Layout,
        inputs: &[Input<'_>],
        blocks: Range<usize>,
    ) -> Result<Gram, Error> {
        let inputs = sorted_by_peer(inputs)?;
        self.config.weigh(&each_weight(&inputs), self.absent)?;
        let pairs = if self.config.rule.is_coordinate_wise() && self.config.mix != Mix::Nearest {
            Pairs::Squares
        } else {
            Pairs::All
        };
        let memory = (&self.memory, layout);
        Gram::from_blocks(layout, &self.vectors(&memory, &inputs), blocks, pairs)
            .map_err(|fault| fault.into_error(&inputs))
    }

    /// Decides how to combine the updates, from the dot products of all blocks.
    ///
    /// # Panics
    /// If `gram` belongs to other inputs.
    pub fn solve(
        &self,
        round: u64,
        layout: &Layout,
        inputs: &[Input<'_>],
        gram: &Gram,
    ) -> Result<Solution, Error> {
        let (inputs, config) = (sorted_by_peer(inputs)?, &self.config);
        let n = inputs.len();
        let weights = config.weigh(&each_weight(&inputs), self.absent)?;
        assert_eq!(gram.vectors(), n + usize::from(self.uses_previous(layout)), "vectors");
        let norms: Vec<f64> = (0..n).map(|i| gram.norm(i)).collect();
        let factors = clip_factors(config.clip, &norms, &weights);
        let share = |(i, input): (usize, &Input<'_>)| UpdateStats {
            peer: input.peer,
            share: weights.weight(i) / weights.total(),
            norm: norms[i],
            clip: factors[i],
            weight: None,
            distance: f64::NAN,
        };
        let shares = inputs.iter().enumerate().map(share).collect();
        let mut solution = Solution {
            round,
            faulty: weights.faulty() / weights.total(),
            shares,
            how: CombineMethod::WeightedSum(Vec::new()),
            scores: Vec::new(),
        };
        let mut groups = groups(config, n, round);
        let of_points = config.weights_of_points(&weights);
        let middle = match config.rule {
            Rule::Median => Some(CoordinateMean::Median),
            Rule::TrimmedMean => Some(CoordinateMean::Trimmed),
            _ => None,
        };
        if let Some(middle) = middle {
            if config.mix == Mix::Nearest {
                let space = Space::new(gram, &weights);
                groups = Points::new(&space, &factors, &groups, weights).mixed(&space).1;
            }
            let name = config.rule.name();
            solution.how = CombineMethod::PerCoordinate(CoordinateRule::new(
                middle, name, of_points, groups, factors,
            ));
            return Ok(solution);
        }
        let space = Space::new(gram, &weights);
        let mut points = Points::new(&space, &factors, &groups, of_points);
        if config.mix == Mix::Nearest {
            points = points.mixed(&space).0;
        }
        let peers: Vec<PeerId> = inputs.iter().map(|input| input.peer).collect();
        let previous = self.uses_previous(layout).then(|| space.vector(n));
        let point = self.rule(&space, &points, previous, &peers, &mut solution.scores);
        solution.set_weights(&space, &point);
        Ok(solution)
    }

    /// The aggregate, as a combination of the updates.
    fn rule(
        &self,
        space: &Space,
        points: &Points,
        previous: Option<Point>,
        peers: &[PeerId],
        scores: &mut Vec<f64>,
    ) -> Point {
        let (config, Points { rows, weights, .. }) = (&self.config, points);
        let honest = weights.total() - weights.faulty();
        let krum = |chosen| mean_of(rows, &krum::select(points, honest - 2.0, chosen));
        let median =
            || geometric_median::robust(space, points, config.smoothing, config.iterations);
        match config.rule {
            Rule::Krum => krum(1.0),
            Rule::MultiKrum => krum(config.chosen.map_or(honest, |m| weights.heaviest(m))),
            Rule::GeometricMedian => median(),
            Rule::CenteredClipping => {
                let start = previous.unwrap_or_else(|| space.origin());
                centered_clipping::iterate(space, points, start, config.tau, config.iterations)
            }
            Rule::TrustWeighted => {
                let old: Vec<_> = peers.iter().map(|peer| self.memory.score(peer)).collect();
                let known = previous.filter(|point| space.norm(point) > 0.0);
                let reference = known.unwrap_or_else(median);
                *scores = trust::update(space, rows, &reference, config.trust_decay, &old);
                trust::combine(space, points, scores, config.trust_temperature)
            }
            Rule::Mean | Rule::Median | Rule::TrimmedMean => mean_of(rows, &weights.all()),
        }
    }

    /// Writes the aggregate of `blocks` to `out`. The returned support counts, and the distances of
    /// coordinate-wise rules, cover only these blocks.
    ///
    /// # Panics
    /// If the length of `out` differs from that of `blocks`.
    pub fn combine(
        &self,
        layout: &Layout,
        inputs: &[Input<'_>],
        solution: &Solution,
        blocks: Range<usize>,
        out: &mut [f32],
    ) -> Result<AggregationStats, Error> {
        let inputs = sorted_by_peer(inputs)?;
        let memory = (&self.memory, layout);
        let vectors = self.vectors(&memory, &inputs);
        let stats = combine(layout, &vectors, &solution.how, blocks, out)
            .map_err(|fault| fault.into_error(&inputs))?;
        match stats.overflow {
            Some(element) => Err(Error::Overflow { element }),
            None => Ok(solution.outcome(stats)),
        }
    }

    /// Updates the state for the next round. `out` is the whole aggregate of `inputs`.
    pub fn update_state(
        &mut self,
        inputs: &[Input<'_>],
        solution: &Solution,
        out: &[f32],
    ) -> Result<(), Error> {
        if matches!(self.config.rule, Rule::CenteredClipping | Rule::TrustWeighted) {
            self.memory.set_previous(out);
        }
        let inputs = sorted_by_peer(inputs)?;
        let peers = inputs.iter().map(|input| input.peer);
        self.memory.update_scores(solution.round, peers.zip(solution.scores.iter().copied()));
        Ok(())
    }

    /// Whether the rule uses the previous aggregate. It is ignored if its layout differs.
    fn uses_previous(&self, layout: &Layout) -> bool {
        let needs_previous =
            matches!(self.config.rule, Rule::CenteredClipping | Rule::TrustWeighted);
        needs_previous && layout.elements() > 0 && self.memory.previous().len() == layout.elements()
    }

    fn vectors<'a>(
        &self,
        memory: &'a (&AggregatorState, &Layout),
        inputs: &[Input<'a>],
    ) -> Vec<&'a dyn Contribution> {
        let mut vectors: Vec<_> = inputs.iter().map(|input| input.update).collect();
        if self.uses_previous(memory.1) {
            vectors.push(memory);
        }
        vectors
    }
}

impl Solution {
    /// Sets the weights to the coefficients of `point`.
    fn set_weights(&mut self, space: &Space, point: &Point) {
        for (i, share) in self.shares.iter_mut().enumerate() {
            share.weight = Some(point[i]);
            share.distance = space.distance(&space.vector(i), point);
        }
        let vectors = point.len() - 1;
        self.how = CombineMethod::WeightedSum(point[..vectors].to_vec());
    }

    fn outcome(&self, stats: CombineStats) -> AggregationStats {
        let mut peers = self.shares.clone();
        for (share, squared) in peers.iter_mut().zip(&stats.squared) {
            share.distance = squared.sqrt();
        }
        let is_counted = matches!(self.how, CombineMethod::PerCoordinate(_));
        AggregationStats {
            peers,
            faulty: self.faulty,
            support: is_counted.then_some(stats.support),
        }
    }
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

fn each_weight(inputs: &[Input<'_>]) -> Vec<u64> {
    inputs.iter().map(|input| input.weight).collect()
}
