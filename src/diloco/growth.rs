//! Grows the outer state to a larger model, between two rounds.

use super::OuterState;
use crate::model::{GrownState, Growth, Params};

impl OuterState {
    /// Maps weights and momentum to a larger model with `growth`. Requires a single fragment.
    pub fn grow(&self, growth: &Growth) -> Self {
        let momentum = if self.momentum.is_empty() {
            Vec::new()
        } else {
            grow_values(growth, GrownState::Moments, &self.momentum)
        };
        let weights = grow_values(growth, GrownState::Weights, &self.weights);
        Self { round: self.round, weights, momentum, last: Vec::new() }
    }
}

/// Maps per-weight values, in canonical order, to a larger model.
fn grow_values(growth: &Growth, state: GrownState, old: &[f32]) -> Vec<f32> {
    let sizes = |dims| {
        let shapes = Params::shapes(dims).into_named();
        shapes.into_iter().map(|(name, shape)| (name, shape.iter().product::<usize>()))
    };
    let mut sections = Vec::new();
    let mut begin = 0;
    for (name, len) in sizes(growth.from()) {
        sections.push((name, begin..begin + len));
        begin += len;
    }
    let mut new = vec![0.0; sizes(growth.to()).map(|(_, len)| len).sum()];
    let mut rest = &mut new[..];
    for (name, len) in sizes(growth.to()) {
        let (own, others) = rest.split_at_mut(len);
        let source = growth.source(&name);
        let section = sections.iter().find(|(known, _)| *known == source);
        let section = section.map_or(0..0, |(_, section)| section.clone());
        growth.fill(state, &name, &old[section], own);
        rest = others;
    }
    new
}
