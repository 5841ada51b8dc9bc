//! The outer weights and their optimizer.

use rayon::prelude::*;

use super::{Optimizer, Settings};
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

impl OuterState {
    /// The state before the first outer step.
    pub fn new(settings: &Settings, weights: Vec<f32>) -> Self {
        let momentum = vec![0.0; if settings.has_momentum() { weights.len() } else { 0 }];
        Self { weights, momentum }
    }

    /// Moves the weights w from element `first` on against `aggregate` a. Momentum has the form of
    /// PyTorch's SGD:
    ///
    /// ```text
    /// b = mu·b + a
    /// w = w - eta·(a + mu·b) with Nesterov, eta·b with heavy ball, eta·a without momentum
    /// ```
    pub fn step(&mut self, settings: &Settings, first: usize, aggregate: &[f32]) {
        let (mu, eta) = (settings.momentum as f32, settings.lr as f32);
        let weights = self.weights[first..][..aggregate.len()].par_chunks_mut(BLOCK);
        let blocks = weights.zip(aggregate.par_chunks(BLOCK));
        if !settings.has_momentum() {
            return blocks.for_each(|(w, a)| w.iter_mut().zip(a).for_each(|(w, a)| *w -= eta * a));
        }
        let is_nesterov = settings.optimizer == Optimizer::Nesterov;
        blocks.zip(self.momentum[first..].par_chunks_mut(BLOCK)).for_each(|((w, a), b)| {
            for ((w, a), b) in w.iter_mut().zip(a).zip(b) {
                *b = mu * *b + a;
                *w -= eta * if is_nesterov { a + mu * *b } else { *b };
            }
        });
    }
}
