//! The outer weights and their optimizer.

use std::ops::Range;

use neuroshard_kernels::ops::digest::host_checksum;
use rayon::prelude::*;

use super::Settings;
use crate::codec::{self, BLOCK};

/// Consecutive elements of the outer state, which all clusters share: one rank's slice, a
/// single slab, or all of it.
///
/// A pseudo-gradient is old minus new, `outer - local`: a gradient, in that subtracting it moves
/// the outer weights toward the local ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OuterState {
    /// The outer weights.
    pub weights: Vec<f32>,
    /// As many elements, or none if the optimizer has no momentum or the state follows coded steps.
    pub momentum: Vec<f32>,
}

/// What an outer state is computed from. Both give the same weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OuterSource {
    /// The updates of all members, which are aggregated. This is an invited member's way.
    Updates,
    /// The coded outer steps, which need no momentum. This is a volunteer's way.
    Steps,
}

/// The rates of one outer step, from [`Settings::rates`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OuterRates {
    /// The learning rate (eta).
    pub lr: f32,
    /// The momentum (mu).
    pub momentum: f32,
    /// Whether the step is rounded by [`codec::step`] before it is taken.
    pub is_coded: bool,
}

impl OuterState {
    /// The state before the first outer step.
    pub fn new(settings: &Settings, weights: Vec<f32>) -> Self {
        let momentum = vec![0.0; if settings.has_momentum() { weights.len() } else { 0 }];
        Self { weights, momentum }
    }

    /// The checksum of the weights and the momentum in `range`. Those of disjoint ranges add up.
    pub(crate) fn checksum(&self, range: Range<usize>) -> u64 {
        let momentum = self.momentum.get(range.clone()).unwrap_or_default();
        parallel_checksum(&self.weights[range]).wrapping_add(parallel_checksum(momentum))
    }

    /// Moves the weights w from element `first` on against `aggregate` a. Nesterov momentum has the
    /// form of PyTorch's SGD:
    ///
    /// ```text
    /// b = mu·b + a
    /// s = eta·(a + mu·b), or eta·a if the state has no momentum
    /// w = w - s, or w - decode(encode(s)) if the step is coded
    /// ```
    ///
    /// Returns the code of a coded step. Its chunks count from `first`, so `aggregate` must then be
    /// one slab. The rounding error is not carried into the next round.
    pub fn step(&mut self, rates: OuterRates, first: usize, aggregate: &[f32]) -> Option<Vec<u8>> {
        let range = first..first + aggregate.len();
        let momentum = self.momentum.get_mut(range.clone());
        if !rates.is_coded {
            visit_step(rates, aggregate, momentum, &mut self.weights[range], |w, s| *w -= s);
            return None;
        }
        let mut step = vec![0.0; aggregate.len()];
        visit_step(rates, aggregate, momentum, &mut step, |out, s| *out = s);
        let code = codec::step::encode(&step);
        self.take_coded_step(range, &code);
        Some(code)
    }

    /// Moves the weights in `range`, which is one slab, by a valid coded step.
    pub fn take_coded_step(&mut self, range: Range<usize>, code: &[u8]) {
        codec::step::subtract(code, &mut self.weights[range]);
    }
}

/// Advances the momentum, and calls `visit` with each element of `out` and its step.
fn visit_step(
    rates: OuterRates,
    aggregate: &[f32],
    momentum: Option<&mut [f32]>,
    out: &mut [f32],
    visit: impl Fn(&mut f32, f32) + Sync,
) {
    let OuterRates { lr: eta, momentum: mu, .. } = rates;
    let blocks = out.par_chunks_mut(BLOCK).zip(aggregate.par_chunks(BLOCK));
    let Some(momentum) = momentum else {
        return blocks.for_each(|(out, a)| {
            out.iter_mut().zip(a).for_each(|(out, a)| visit(out, eta * a));
        });
    };
    blocks.zip(momentum.par_chunks_mut(BLOCK)).for_each(|((out, a), b)| {
        for ((out, a), b) in out.iter_mut().zip(a).zip(b) {
            *b = mu * *b + a;
            visit(out, eta * (a + mu * *b));
        }
    });
}

/// [`host_checksum`] on all threads.
pub(super) fn parallel_checksum(values: &[f32]) -> u64 {
    values.par_chunks(BLOCK).map(host_checksum).reduce(|| 0, u64::wrapping_add)
}
