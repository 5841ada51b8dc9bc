//! Grows a cluster and the outer state to a larger model, between two rounds.

use std::path::Path;
use std::sync::Arc;

use super::cluster::{FragmentState, InFlight};
use super::{Cluster, Error, OuterState, Resume, fragments};
use crate::codec::Residual;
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

impl Cluster {
    /// Grows this cluster, including its residual, to the model of `resume`. If an update is in
    /// flight, the cluster must next end its round with an outer state of the larger model
    /// ([`Self::take_over`]). `scratch` is a directory that all ranks see; it is replaced and
    /// removed. Collective.
    ///
    /// # Panics
    /// If the plan does not grow the model, or if that has several fragments.
    pub fn grow(self, resume: &Resume<'_>, scratch: &Path) -> Result<Self, Error> {
        let Some(growth) = resume.plan.growth else { panic!("the plan grows the model") };
        let Self { trainer, mut parts, assignment, .. } = self;
        assert_eq!(parts.len(), 1, "fragments of a model that grows");
        let trainer = trainer.grow(resume.plan, resume.layers.clone(), scratch)?;
        let fragment = fragments(growth.to(), 1).swap_remove(0);
        let FragmentState { outer, residual, in_flight, .. } = parts.swap_remove(0);
        let residual = grow_values(&growth, GrownState::Moments, residual.values());
        let part = FragmentState {
            fragment,
            outer: Arc::new(outer.grow(&growth)),
            residual: Residual::from_values(residual),
            last: Vec::new(),
            // An update in flight has the old shape, and was already published.
            in_flight: in_flight.map(|sent| InFlight { bytes: Arc::default(), ..sent }),
        };
        Ok(Self::from_parts(resume.setup(trainer, assignment), vec![part]))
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
