//! The outer weights and their optimizer.

use std::ops::Range;

use neuroshard_kernels::ops::digest::host_checksum;
use rayon::prelude::*;
use tracing::trace_span;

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

    /// The elements in `range`.
    pub(crate) fn part(&mut self, range: Range<usize>) -> OuterPart<'_> {
        let momentum = self.momentum.get_mut(range.clone()).unwrap_or_default();
        OuterPart { weights: &mut self.weights[range], momentum }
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
        self.part(first..first + aggregate.len()).step(rates, aggregate)
    }
}

/// Some elements of an [`OuterState`]. Threads can update disjoint parts at the same time.
pub(crate) struct OuterPart<'a> {
    pub weights: &'a mut [f32],
    /// As many elements, or none.
    momentum: &'a mut [f32],
}

impl OuterPart<'_> {
    /// Removes the first `len` elements, and returns them.
    pub fn split_off_first(&mut self, len: usize) -> Self {
        let [weights, momentum] = [&mut self.weights, &mut self.momentum]
            .map(|values| values.split_off_mut(..len).unwrap_or_default());
        Self { weights, momentum }
    }

    /// As [`OuterState::checksum`].
    pub fn checksum(&self) -> u64 {
        parallel_checksum(self.weights).wrapping_add(parallel_checksum(self.momentum))
    }

    /// As [`OuterState::step`].
    pub fn step(&mut self, rates: OuterRates, aggregate: &[f32]) -> Option<Vec<u8>> {
        let momentum = (!self.momentum.is_empty()).then_some(&mut *self.momentum);
        if !rates.is_coded {
            visit_step(rates, aggregate, momentum, self.weights, |w, s| *w -= s);
            return None;
        }
        let mut step = vec![0.0; aggregate.len()];
        visit_step(rates, aggregate, momentum, &mut step, |out, s| *out = s);
        let code = codec::step::encode(&step);
        codec::step::subtract(&code, self.weights);
        Some(code)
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
    let _region = trace_span!("parallel_region").entered();
    let blocks = out.par_chunks_mut(BLOCK).zip(aggregate.par_chunks(BLOCK));
    let Some(momentum) = momentum else {
        return blocks.for_each(|(out, a)| {
            let _task = trace_span!("task").entered();
            out.iter_mut().zip(a).for_each(|(out, a)| visit(out, eta * a));
        });
    };
    blocks.zip(momentum.par_chunks_mut(BLOCK)).for_each(|((out, a), b)| {
        let _task = trace_span!("task").entered();
        for ((out, a), b) in out.iter_mut().zip(a).zip(b) {
            *b = mu * *b + a;
            visit(out, eta * (a + mu * *b));
        }
    });
}

/// [`host_checksum`] on all threads.
pub(super) fn parallel_checksum(values: &[f32]) -> u64 {
    let _region = trace_span!("parallel_region").entered();
    let checksum = |block| trace_span!("task").in_scope(|| host_checksum(block));
    values.par_chunks(BLOCK).map(checksum).reduce(|| 0, u64::wrapping_add)
}
