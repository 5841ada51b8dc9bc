//! The outer weights of a fragment and their optimizer.

use rayon::prelude::*;
use serde::{Deserialize, Serialize};

use super::{Error, Optimizer, Settings, reduce};
use crate::crypto::{Domain, Hash, Hasher};

/// The state of a fragment that all clusters share: outer weights and momentum, flattened.
///
/// A pseudo-gradient is old minus new, `outer - local`: a gradient, in that subtracting it moves
/// the outer weights toward the local ones.
#[derive(Clone, Debug, PartialEq)]
pub struct OuterState {
    /// Outer steps taken: the number of the round that comes next.
    pub(super) round: u64,
    pub(super) weights: Vec<f32>,
    /// None without momentum.
    pub(super) momentum: Vec<f32>,
    /// The last aggregate; empty before the first one, or without `correlation`.
    pub(super) last: Vec<f32>,
}

/// What an outer step did.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct OuterStepStats {
    /// Norm of the aggregate.
    pub aggregate_norm: f64,
    /// Cosine between this aggregate and the previous one, if both exist and are nonzero.
    pub aggregate_lag1: Option<f64>,
    /// Norm of the step before clipping.
    pub step_norm: f64,
    /// The clipping factor.
    pub step_scale: f32,
}

impl OuterStepStats {
    /// No step.
    pub const NONE: Self =
        Self { aggregate_norm: 0.0, aggregate_lag1: None, step_norm: 0.0, step_scale: 1.0 };
}

impl OuterState {
    /// The initial outer state, from which every cluster starts.
    pub fn new(weights: Vec<f32>) -> Self {
        Self { round: 0, weights, momentum: Vec::new(), last: Vec::new() }
    }

    /// An outer state computed by another process: the next round's number, weights, and momentum
    /// (empty if there is none yet).
    ///
    /// # Panics
    /// If a momentum has a different length than the weights.
    pub fn from_parts(round: u64, weights: Vec<f32>, momentum: Vec<f32>) -> Self {
        assert!(momentum.is_empty() || momentum.len() == weights.len(), "elements of the momentum");
        Self { round, weights, momentum, last: Vec::new() }
    }

    /// Outer steps taken: the number of the round that comes next.
    pub fn round(&self) -> u64 {
        self.round
    }

    /// The outer weights.
    pub fn weights(&self) -> &[f32] {
        &self.weights
    }

    /// The momentum; empty if there is none yet.
    pub fn momentum(&self) -> &[f32] {
        &self.momentum
    }

    /// Moves the outer weights w against `aggregate` a (momentum in the form of PyTorch's SGD,
    /// which begins with b = a):
    ///
    /// ```text
    /// b = mu·b + a
    /// s = eta·(a + mu·b) with Nesterov, eta·b with heavy ball, eta·a without momentum
    /// w = w - s, or w - c·s where the norm of s is above its bound
    /// ```
    ///
    /// On an error nothing has changed.
    pub fn step(
        &mut self,
        settings: &Settings,
        aggregate: &[f32],
    ) -> Result<OuterStepStats, Error> {
        assert_eq!(aggregate.len(), self.weights.len(), "elements of the aggregate");
        let squares = reduce::sum_of_squares(aggregate);
        if !squares.is_finite() {
            return Err(Error::NonFinite { what: "the aggregate", round: self.round });
        }
        let aggregate_lag1 = self.compare(aggregate, squares);
        let rule = Rule::new(settings);
        let step_norm = rule.norm(&self.momentum, aggregate);
        if !step_norm.is_finite() {
            return Err(Error::NonFinite { what: "the outer step", round: self.round });
        }
        let bound = settings.max_step_norm;
        let is_long = bound > 0.0 && step_norm > bound;
        let step_scale = if is_long { (bound / step_norm) as f32 } else { 1.0 };
        if rule.has_momentum() && self.momentum.is_empty() {
            self.momentum = vec![0.0; aggregate.len()];
        }
        rule.apply(&mut self.weights, &mut self.momentum, aggregate, step_scale);
        self.round += 1;
        if settings.correlation {
            aggregate.clone_into(&mut self.last)
        } else {
            self.last = Vec::new()
        }
        Ok(OuterStepStats { aggregate_norm: squares.sqrt(), aggregate_lag1, step_norm, step_scale })
    }

    /// Advances the round number without an outer step.
    pub fn skip_outer_step(&mut self) {
        self.round += 1;
    }

    fn compare(&self, aggregate: &[f32], squares: f64) -> Option<f64> {
        if self.last.len() != aggregate.len() {
            return None;
        }
        let before = reduce::sum_of_squares(&self.last);
        reduce::cosine(squares, before, reduce::inner_product(aggregate, &self.last))
    }

    /// Hash of round, weights and momentum.
    pub fn hash(&self) -> Hash {
        let mut hasher = Hasher::new(Domain::OuterState);
        hasher.update(&self.round.to_le_bytes());
        self.hash_values(hasher)
    }

    /// Hash of weights and momentum, which a round without an outer step leaves unchanged.
    pub fn values_hash(&self) -> Hash {
        self.hash_values(Hasher::new(Domain::OuterState))
    }

    fn hash_values(&self, mut hasher: Hasher) -> Hash {
        for values in [&self.weights, &self.momentum] {
            hasher.update(&(values.len() as u64).to_le_bytes());
            hasher.update_rayon(bytemuck::cast_slice(values));
        }
        hasher.finish()
    }
}

/// Hash of the outer states of all fragments, in order.
pub fn outer_hash<'a>(parts: impl Iterator<Item = &'a OuterState>) -> Hash {
    let mut hasher = Hasher::new(Domain::OuterState);
    parts.for_each(|outer| {
        hasher.update(outer.hash().as_bytes());
    });
    hasher.finish()
}

#[derive(Clone, Copy)]
struct Rule {
    optimizer: Optimizer,
    mu: f32,
    eta: f32,
}

impl Rule {
    fn new(settings: &Settings) -> Self {
        let (mu, eta) = (settings.momentum as f32, settings.lr as f32);
        Self { optimizer: settings.optimizer, mu, eta }
    }

    fn has_momentum(&self) -> bool {
        self.optimizer != Optimizer::Sgd
    }

    /// The new momentum, and the step.
    fn step(&self, momentum: f32, aggregate: f32) -> (f32, f32) {
        let Self { mu, eta, .. } = *self;
        let b = mu * momentum + aggregate;
        match self.optimizer {
            Optimizer::Nesterov => (b, eta * (aggregate + mu * b)),
            Optimizer::HeavyBall => (b, eta * b),
            Optimizer::Sgd => (0.0, eta * aggregate),
        }
    }

    /// Norm of the whole step. An empty momentum counts as zero.
    fn norm(&self, momentum: &[f32], aggregate: &[f32]) -> f64 {
        let block = |first: usize, aggregate: &[f32]| {
            let mut room = [0.0f32; reduce::BLOCK];
            let steps = &mut room[..aggregate.len()];
            for (i, (step, &a)) in steps.iter_mut().zip(aggregate).enumerate() {
                let b = momentum.get(first + i).copied().unwrap_or(0.0);
                *step = self.step(b, a).1;
            }
            reduce::block_product(steps, steps)
        };
        let blocks = aggregate.par_chunks(reduce::BLOCK).enumerate();
        reduce::sum_blocks(blocks.map(|(i, a)| block(i * reduce::BLOCK, a)).collect()).sqrt()
    }

    /// Takes the step, multiplied by `scale`.
    fn apply(&self, weights: &mut [f32], momentum: &mut [f32], aggregate: &[f32], scale: f32) {
        let moved = weights.par_iter_mut().zip(aggregate);
        // Multiplying by 1 is exact.
        if self.has_momentum() {
            moved.zip(momentum).for_each(|((w, &a), b)| {
                let (next, step) = self.step(*b, a);
                (*b, *w) = (next, *w - scale * step);
            });
        } else {
            moved.for_each(|(w, &a)| *w -= scale * self.step(0.0, a).1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(optimizer: Optimizer, lr: f64, momentum: f64) -> Settings {
        Settings {
            inner_steps: 50,
            optimizer,
            lr,
            momentum,
            max_step_norm: 0.0,
            residual_decay: 0.95,
            fragments: 1,
            overlap_steps: 0,
            blend: 0.0,
            restart_ramp_steps: 0,
            correlation: true,
        }
    }

    #[test]
    fn a_step_moves_toward_where_the_peers_went() {
        let mut outer = OuterState::new(vec![1.0, -2.0]);
        let local = [2.0, -3.0];
        let delta = [-1.0, 1.0];
        let plain = settings(Optimizer::Sgd, 1.0, 0.0);
        outer.step(&plain, &delta).expect("finite");
        assert_eq!(outer.weights(), local);
        assert_eq!(outer.round(), 1);
        for optimizer in [Optimizer::Nesterov, Optimizer::HeavyBall, Optimizer::Sgd] {
            let mu = if optimizer == Optimizer::Sgd { 0.0 } else { 0.9 };
            let mut outer = OuterState::new(vec![1.0, -2.0]);
            for _ in 0..3 {
                let before = outer.clone();
                outer.step(&settings(optimizer, 0.1, mu), &delta).expect("finite");
                let toward = |i: usize| (outer.weights[i] - before.weights[i]) * (local[i] - 1.5);
                assert!(toward(0) > 0.0 && toward(1) > 0.0, "{optimizer:?}");
            }
        }
    }

    #[test]
    fn three_steps_are_those_of_the_formula_in_f64() {
        let aggregates = [[0.5f32, -1.25, 3.0], [0.25, 0.75, -2.0], [1.0, -0.5, 0.125]];
        for (optimizer, mu) in [
            (Optimizer::Nesterov, 0.9),
            (Optimizer::HeavyBall, 0.9),
            (Optimizer::Nesterov, 0.0),
            (Optimizer::Sgd, 0.0),
        ] {
            let (eta, mut outer) = (0.7, OuterState::new(vec![1.0, 2.0, -3.0]));
            let (mut w, mut b) = ([1.0f64, 2.0, -3.0], [0.0f64; 3]);
            for a in &aggregates {
                outer.step(&settings(optimizer, eta, mu), a).expect("finite");
                for i in 0..3 {
                    let a = f64::from(a[i]);
                    b[i] = mu * b[i] + a;
                    let step = match optimizer {
                        Optimizer::Nesterov => a + mu * b[i],
                        Optimizer::HeavyBall => b[i],
                        Optimizer::Sgd => a,
                    };
                    w[i] -= eta * step;
                }
            }
            for (got, want) in outer.weights.iter().zip(w) {
                assert!((f64::from(*got) - want).abs() < 2e-6, "{optimizer:?} {got} {want}");
            }
        }
    }

    #[test]
    fn a_step_past_its_bound_keeps_its_direction() {
        let bounded = Settings { max_step_norm: 2.5, ..settings(Optimizer::Sgd, 1.0, 0.0) };
        let mut outer = OuterState::new(vec![0.0, 0.0]);
        let moved = outer.step(&bounded, &[3.0, -4.0]).expect("finite");
        assert_eq!((moved.step_norm, moved.step_scale), (5.0, 0.5));
        assert_eq!(outer.weights(), [-1.5, 2.0]);
        let moved = outer.step(&bounded, &[1.5, -2.0]).expect("finite");
        assert_eq!((moved.step_norm, moved.step_scale), (2.5, 1.0));
        assert!(moved.aggregate_lag1.is_some_and(|c| (c - 1.0).abs() < 1e-15));
    }

    #[test]
    fn an_aggregate_that_is_not_finite_changes_nothing() {
        let fresh = OuterState::new(vec![1.0, 2.0]);
        let with = settings(Optimizer::Nesterov, 0.7, 0.9);
        let mut moved = fresh.clone();
        moved.step(&with, &[1.0, 1.0]).expect("finite");
        for before in [fresh, moved] {
            for bad in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY, f32::MAX] {
                let mut outer = before.clone();
                assert!(outer.step(&with, &[0.0, bad]).is_err(), "{bad}");
                assert_eq!(outer, before);
                assert_eq!(outer.hash(), before.hash());
            }
        }
    }
}
