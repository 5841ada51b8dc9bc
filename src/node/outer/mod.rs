//! The DiLoCo outer state, which every node computes from the accepted updates.

pub(super) mod file;
pub(super) mod follower;
pub(super) mod snapshot;

use std::io::Read;
use std::sync::Arc;

use super::Error;
use crate::aggregate::{Aggregator, RoundLimits, UpdateStats};
use crate::crypto::{Domain, Hash, Hasher, PeerId};
use crate::diloco::{
    Fragment, OuterState, OuterStepStats, Received, Rejection, Settings, aggregate_round,
};
use crate::genesis::{Genesis, UpdateFormat};
use crate::model::{Dims, Growth, Params, initial_weight};
use crate::ops::{Kernels, elementwise};
use crate::parallel::available_bytes;
use crate::tensor::ViewMut;
use crate::train::Plan;
use crate::validation::ValidationErrors;
use crate::{aggregate, diloco, train};
use file::{RestoreError, SavedOuter};

/// Outer weights, momentum and aggregation state, by fragment. Clones are copy-on-write.
#[derive(Clone, Debug)]
pub struct OuterModel {
    settings: Settings,
    rule: aggregate::Config,
    seed: u64,
    format: Arc<UpdateFormat>,
    /// How often it has grown.
    size: usize,
    parts: Vec<Part>,
}

#[derive(Clone, Debug)]
struct Part {
    fragment: Fragment,
    outer: Arc<OuterState>,
}

/// What an exchange did to the outer state.
#[derive(Clone, Debug)]
pub struct OuterStep {
    /// Size of the step, or none if there was none.
    pub moved: OuterStepStats,
    /// Updates that did not count although they were held, and why.
    pub rejected: Vec<(PeerId, Rejection)>,
    /// Outliers, to which the rule gave almost no weight.
    pub outvoted: Vec<PeerId>,
    /// Why there was no outer step.
    pub skipped: Option<String>,
}

impl OuterStep {
    pub(super) fn none(why: String) -> Self {
        let (rejected, outvoted) = Default::default();
        Self { moved: OuterStepStats::NONE, rejected, outvoted, skipped: Some(why) }
    }
}

impl OuterModel {
    /// The state before the first exchange. The weights are those of a new trainer.
    pub fn new(genesis: &Genesis, plan: &Plan, kernels: Arc<dyn Kernels>) -> Result<Self, Error> {
        let settings = genesis.outer_settings().map_err(Error::Genesis)?;
        let format = UpdateFormat::new(genesis).map_err(Error::Genesis)?;
        let (kernels, dims) = (kernels.as_ref(), &plan.dims);
        let shapes = Params::shapes(dims).into_named();
        let mut parts = Vec::new();
        for fragment in format.fragments_of(0).to_vec() {
            let mut weights = vec![0.0; fragment.layout.elements()];
            let mut rest = &mut weights[..];
            for &tensor in &fragment.tensors {
                let (name, shape) = &shapes[tensor];
                let (own, others) = rest.split_at_mut(shape.iter().product());
                let range = 0..own.len();
                let weight =
                    initial_weight(kernels, dims, plan.initialization(), name, range, shape);
                let weight = weight.map_err(train::Error::from)?;
                let to = ViewMut::from_slice(own, shape);
                elementwise::copy(kernels, to, weight.view()).map_err(train::Error::from)?;
                rest = others;
            }
            parts.push(Part { fragment, outer: Arc::new(OuterState::new(weights)) });
        }
        let (rule, seed, format) = (genesis.aggregate, plan.seed, Arc::new(format));
        Ok(Self { settings, rule, seed, format, size: 0, parts })
    }

    /// How often the model has grown.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Its dimensions.
    pub fn dims(&self) -> &Dims {
        self.format.dims(self.size)
    }

    /// Grows the model after an exchange, identically on all members. The aggregation state is
    /// reset, because it describes the old model.
    pub fn grow(&mut self, exchange: u64) -> Result<(), Error> {
        let step = exchange.saturating_add(1).saturating_mul(self.settings.inner_steps);
        let (from, to) = (*self.format.dims(self.size), *self.format.dims(self.size + 1));
        let Some(growth) = Growth::at_step(from, to, self.seed, step) else {
            let errors =
                ValidationErrors::single("federation.max_growths", "the model cannot grow");
            return Err(Error::Genesis(errors));
        };
        // Weights and momentum, here and as a file.
        let needed = to.parameters().saturating_mul(16);
        if let Some(free) = available_bytes().filter(|&free| free < needed) {
            let (parameters, needed_mib, free_mib) = (to.parameters(), needed >> 20, free >> 20);
            return Err(Error::LittleMemory { parameters, needed_mib, free_mib });
        }
        self.size += 1;
        for (part, fragment) in self.parts.iter_mut().zip(self.format.fragments_of(self.size)) {
            part.outer = Arc::new(part.outer.grow(&growth));
            part.fragment = fragment.clone();
        }
        Ok(())
    }

    /// Number of fragments.
    pub fn fragments(&self) -> usize {
        self.parts.len()
    }

    /// The outer state of the fragment of an exchange.
    pub fn outer(&self, exchange: u64) -> &Arc<OuterState> {
        &self.parts[self.fragment_of(exchange)].outer
    }

    /// The format of updates.
    pub fn format(&self) -> &Arc<UpdateFormat> {
        &self.format
    }

    /// Takes the outer step of an exchange, unless too few updates are valid for the rule. All
    /// nodes have the same updates and so compute the same state. `absent` is the missing members'
    /// weight.
    pub fn step(
        &mut self,
        exchange: u64,
        updates: &[Received],
        absent: u64,
    ) -> Result<OuterStep, Error> {
        let (id, index) = (self.format.id(exchange, PeerId([0; 32])), self.fragment_of(exchange));
        let part = &mut self.parts[index];
        let (codec, layout) = (self.format.codec.as_ref(), &part.fragment.layout);
        let outer = Arc::make_mut(&mut part.outer);
        let stake = absent + updates.iter().map(|update| update.weight).sum::<u64>();
        let limits = RoundLimits { byzantine_weight: stake.saturating_sub(1) / 3, lr_sum: 0.0 };
        match aggregate_round(&Aggregator::new(&self.rule), limits, &id, codec, layout, updates) {
            Ok(aggregated) => {
                let moved = match outer.step(&self.settings, &aggregated.aggregate) {
                    Ok(moved) => moved,
                    // All nodes have the same values, so all skip this step.
                    Err(error @ diloco::Error::NonFinite { .. }) => {
                        outer.skip_outer_step();
                        return Ok(OuterStep::none(error.to_string()));
                    }
                    Err(error) => return Err(error.into()),
                };
                let outvoted = outvoted(&aggregated.outcome.peers);
                Ok(OuterStep { moved, rejected: aggregated.rejected, outvoted, skipped: None })
            }
            Err(diloco::Error::Aggregate { source, .. }) => {
                outer.skip_outer_step();
                Ok(OuterStep::none(source.to_string()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Ends an exchange without an outer step.
    pub fn pass(&mut self, exchange: u64) {
        let index = self.fragment_of(exchange);
        Arc::make_mut(&mut self.parts[index].outer).skip_outer_step();
    }

    /// Hash of weights, momentum and aggregation state. It excludes round numbers, so an exchange
    /// without an outer step leaves it unchanged.
    pub fn hash(&self) -> Hash {
        let mut hasher = Hasher::new(Domain::OuterState);
        for part in &self.parts {
            hasher.update(part.outer.values_hash().as_bytes());
        }
        hasher.finish()
    }

    /// The state before exchange `next`, as the bytes of a file.
    pub fn to_bytes(&self, next: u64) -> Vec<u8> {
        let parts = self.parts.iter().map(|part| part.outer.as_ref());
        file::encode(self.format.job, next, self.size, parts)
    }

    /// Restores a state written by [`Self::to_bytes`] and returns the next exchange. An error
    /// changes nothing.
    pub fn restore(&mut self, file: impl Read) -> Result<u64, RestoreError> {
        let saved = SavedOuter::read(file, self.format.job, &self.format.all_elements())?;
        self.size = saved.size;
        let fragments = self.format.fragments_of(self.size);
        for ((part, fragment), outer) in self.parts.iter_mut().zip(fragments).zip(saved.parts) {
            part.fragment = fragment.clone();
            part.outer = Arc::new(outer);
        }
        Ok(saved.next)
    }

    /// Like [`Self::restore`], for untrusted bytes: accepts only the state before `exchange` with
    /// the agreed hash.
    pub fn restore_agreed(
        &mut self,
        bytes: &[u8],
        exchange: u64,
        agreed: Option<Hash>,
    ) -> Result<(), RestoreError> {
        let mut restored = self.clone();
        if restored.restore(bytes)? != exchange || agreed != Some(restored.hash()) {
            return Err(RestoreError::NotAgreed);
        }
        *self = restored;
        Ok(())
    }

    fn fragment_of(&self, exchange: u64) -> usize {
        (exchange % self.parts.len() as u64) as usize
    }
}

/// The members whose updates got almost no weight as outliers. Rules also drop an update that is
/// only slightly farther than the rest, which is not worth reporting.
fn outvoted(updates: &[UpdateStats]) -> Vec<PeerId> {
    let median = |number: fn(&UpdateStats) -> f64| {
        let mut all: Vec<f64> = updates.iter().map(number).collect();
        all.sort_by(f64::total_cmp);
        all.get(all.len() / 2).copied().unwrap_or(0.0)
    };
    let (distance, norm) = (median(|update| update.distance), median(|update| update.norm));
    let is_other = |update: &&UpdateStats| {
        let is_far = update.distance > FAR * distance || update.norm * 10.0 < norm;
        is_far && update.weight.is_some_and(|weight| weight < LITTLE_WEIGHT * update.share)
    };
    updates.iter().filter(is_other).map(|update| update.peer).collect()
}

/// An update counts as outvoted below this part of its own weight, ...
const LITTLE_WEIGHT: f64 = 0.25;
/// ... and if it is this many times as far from the aggregate as usual.
const FAR: f64 = 2.0;
