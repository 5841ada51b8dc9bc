//! The outer weights and their optimizer.

use std::ops::Range;

use neuroshard_kernels::ops::digest::host_checksum;
use rayon::prelude::*;

use super::Settings;
use crate::codec::BLOCK;

/// Consecutive elements of the outer state, which all clusters share: one rank's slice, a
/// single slab, or all of it.
///
/// A pseudo-gradient is old minus new, `outer - local`: a gradient, in that subtracting it moves
/// the outer weights toward the local ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OuterState {
    /// The outer weights.
    pub weights: Vec<f32>,
    /// As many elements, or none if the optimizer has no momentum.
    pub momentum: Vec<f32>,
}

/// The rates of one outer step, from [`Settings::rates`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OuterRates {
    /// The learning rate (eta).
    pub lr: f32,
    /// The momentum (mu).
    pub momentum: f32,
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
    /// w = w - eta·(a + mu·b), or w - eta·a if the state has no momentum
    /// ```
    pub fn step(&mut self, rates: OuterRates, first: usize, aggregate: &[f32]) {
        let OuterRates { lr: eta, momentum: mu } = rates;
        let weights = self.weights[first..][..aggregate.len()].par_chunks_mut(BLOCK);
        let blocks = weights.zip(aggregate.par_chunks(BLOCK));
        if self.momentum.is_empty() {
            return blocks.for_each(|(w, a)| w.iter_mut().zip(a).for_each(|(w, a)| *w -= eta * a));
        }
        blocks.zip(self.momentum[first..].par_chunks_mut(BLOCK)).for_each(|((w, a), b)| {
            for ((w, a), b) in w.iter_mut().zip(a).zip(b) {
                *b = mu * *b + a;
                *w -= eta * (a + mu * *b);
            }
        });
    }
}

/// [`host_checksum`] on all threads.
pub(super) fn parallel_checksum(values: &[f32]) -> u64 {
    values.par_chunks(BLOCK).map(host_checksum).reduce(|| 0, u64::wrapping_add)
}
