//! The DiLoCo outer state, which every member computes from the closed exchanges.

use std::sync::{Arc, OnceLock};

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
use crate::protocol::{ClosedExchange, ExchangePlan};
use crate::tensor::ViewMut;
use crate::train::Plan;
use crate::validation::ValidationErrors;
use crate::{diloco, train};

/// What defines a federation's outer states, without any weights. Clones are cheap.
#[derive(Clone, Debug)]
pub struct OuterSetup {
    settings: Settings,
    aggregator: Aggregator,
    format: Arc<UpdateFormat>,
    plan: Arc<Plan>,
    /// Only for the initial weights.
    kernels: Arc<dyn Kernels>,
}

/// The outer weights and momentum before an exchange, by fragment. Clones are copy-on-write.
#[derive(Clone, Debug)]
pub struct OuterModel {
    setup: OuterSetup,
    next: u64,
    size: usize,
    parts: Vec<Part>,
}

#[derive(Clone, Debug)]
struct Part {
    outer: Arc<OuterState>,
    /// Cached, so that an exchange hashes only its own fragment.
    hash: OnceLock<Hash>,
}

/// What an exchange did to the outer state.
#[derive(Clone, Debug)]
pub struct OuterStep {
    /// The size of the step.
    pub moved: OuterStepStats,
    /// Accepted updates that aggregation rejected, and why.
    pub rejected: Vec<(PeerId, Rejection)>,
    /// Outliers, to which the rule gave almost no weight.
    pub outvoted: Vec<PeerId>,
    /// Why there was no outer step.
    pub skipped: Option<String>,
}

impl OuterSetup {
    /// The setup for `plan`, which is [`Genesis::plan`] in any arithmetic.
    pub fn new(genesis: &Genesis, plan: &Plan, kernels: Arc<dyn Kernels>) -> Result<Self, Error> {
        Ok(Self {
            settings: genesis.outer_settings().map_err(Error::Genesis)?,
            aggregator: Aggregator::new(&genesis.aggregate),
            format: Arc::new(UpdateFormat::new(genesis).map_err(Error::Genesis)?),
            plan: Arc::new(plan.clone()),
            kernels,
        })
    }

    /// The format of updates.
    pub fn format(&self) -> &Arc<UpdateFormat> {
        &self.format
    }

    /// The bounds for aggregating an exchange.
    pub fn limits(&self, closed: &ClosedExchange) -> RoundLimits {
        let lr_sum = self.settings.lr_sum(&self.plan, &closed.plan);
        RoundLimits { byzantine_weight: closed.byzantine_weight, lr_sum }
    }

    fn initial_weights(&self, fragment: &Fragment) -> Result<Vec<f32>, train::Error> {
        let (kernels, dims) = (self.kernels.as_ref(), self.format.dims(0));
        let (shapes, init) = (Params::shapes(dims).into_named(), self.plan.initialization());
        let mut weights = vec![0.0; fragment.layout.elements()];
        let mut rest = &mut weights[..];
        for &tensor in &fragment.tensors {
            let (name, shape) = &shapes[tensor];
            let (own, others) = rest.split_at_mut(shape.iter().product());
            let weight = initial_weight(kernels, dims, init, name, 0..own.len(), shape)?;
            elementwise::copy(kernels, ViewMut::from_slice(own, shape), weight.view())?;
            rest = others;
        }
        Ok(weights)
    }
}

impl OuterModel {
    /// The state before the first exchange: [`OuterSetup::new`], then [`Self::initial`].
    pub fn new(genesis: &Genesis, plan: &Plan, kernels: Arc<dyn Kernels>) -> Result<Self, Error> {
        Self::initial(&OuterSetup::new(genesis, plan, kernels)?)
    }

    /// The state before the first exchange. Its weights are those of a new trainer.
    pub fn initial(setup: &OuterSetup) -> Result<Self, Error> {
        let fragments = setup.format.fragments_of(0).iter();
        let parts = fragments.map(|fragment| setup.initial_weights(fragment).map(OuterState::new));
        Ok(Self::from_parts(setup, 0, 0, parts.collect::<Result<_, _>>()?))
    }

    /// The model before exchange `next`, from the states of its fragments at this model `size`.
    pub fn from_parts(setup: &OuterSetup, next: u64, size: usize, parts: Vec<OuterState>) -> Self {
        Self { setup: setup.clone(), next, size, parts: parts.into_iter().map(Part::new).collect() }
    }

    /// What defines this federation's outer states.
    pub fn setup(&self) -> &OuterSetup {
        &self.setup
    }

    /// The format of updates.
    pub fn format(&self) -> &Arc<UpdateFormat> {
        &self.setup.format
    }

    /// The first exchange that has not been applied.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// How often the model has grown.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Its dimensions.
    pub fn dims(&self) -> &Dims {
        self.setup.format.dims(self.size)
    }

    /// Its fragments.
    pub fn fragments(&self) -> &[Fragment] {
        self.setup.format.fragments_of(self.size)
    }

    /// The fragment that an exchange updates.
    pub fn fragment_of(&self, exchange: u64) -> usize {
        (exchange % self.parts.len() as u64) as usize
    }

    /// The outer state of a fragment. [`Self::apply`] copies it if a clone is still alive.
    pub fn outer(&self, fragment: usize) -> &Arc<OuterState> {
        &self.parts[fragment].outer
    }

    /// The hash of all weights and momentum, which receipts name as their outer state.
    pub fn hash(&self) -> Hash {
        let mut hasher = Hasher::new(Domain::OuterState);
        for part in &self.parts {
            // Not `get_or_init`: hashing uses the thread pool, which could re-enter it.
            let hash = part.hash.get().copied().unwrap_or_else(|| part.outer.values_hash());
            hasher.update(part.hash.get_or_init(|| hash).as_bytes());
        }
        hasher.finish()
    }

    /// Applies the next exchange, given its counted updates: aggregation, outer step and growth.
    /// A step that fails for all members alike is skipped. An error changes nothing.
    pub fn apply(
        &mut self,
        closed: &ClosedExchange,
        updates: &[Received],
    ) -> Result<OuterStep, Error> {
        let exchange = closed.plan.exchange;
        if (exchange, usize::from(closed.plan.size)) != (self.next, self.size) {
            return Err(Error::OutOfOrder { exchange, next: self.next });
        }
        let growth = closed.grows.then(|| self.growth(&closed.plan)).transpose()?;
        let step = match self.step(closed, updates) {
            Ok(step) => step,
            Err(diloco::Error::Aggregate { source, .. }) => self.skip(source.to_string()),
            Err(error @ diloco::Error::NonFinite { .. }) => self.skip(error.to_string()),
            Err(error) => return Err(error.into()),
        };
        if let Some(growth) = growth {
            self.parts.iter_mut().for_each(|part| *part = Part::new(part.outer.grow(&growth)));
            self.size += 1;
        }
        self.next += 1;
        Ok(step)
    }

    fn step(
        &mut self,
        closed: &ClosedExchange,
        updates: &[Received],
    ) -> Result<OuterStep, diloco::Error> {
        let index = self.fragment_of(self.next);
        let OuterSetup { settings, aggregator, format, .. } = &self.setup;
        let (id, limits) = (format.id(self.next, PeerId([0; 32])), self.setup.limits(closed));
        let (codec, layout) = (format.codec.as_ref(), &self.fragments()[index].layout);
        let round = aggregate_round(aggregator, limits, &id, codec, layout, updates)?;
        let part = &mut self.parts[index];
        let moved = Arc::make_mut(&mut part.outer).step(settings, &round.aggregate)?;
        part.hash.take();
        let outvoted = outvoted(&round.outcome.peers);
        Ok(OuterStep { moved, rejected: round.rejected, outvoted, skipped: None })
    }

    fn skip(&mut self, why: String) -> OuterStep {
        let index = self.fragment_of(self.next);
        Arc::make_mut(&mut self.parts[index].outer).skip_outer_step();
        let (rejected, outvoted) = Default::default();
        OuterStep { moved: OuterStepStats::NONE, rejected, outvoted, skipped: Some(why) }
    }

    /// The growth after an exchange, if the larger model fits in memory.
    fn growth(&self, exchange: &ExchangePlan) -> Result<Growth, Error> {
        let step = exchange.first_step.saturating_add(exchange.steps);
        let (from, to) = (*self.dims(), *self.setup.format.dims(self.size + 1));
        let growth = Growth::at_step(from, to, self.setup.plan.seed, step).ok_or_else(|| {
            Error::Genesis(ValidationErrors::single("federation.max_growths", "is exceeded"))
        })?;
        // Weights, momentum and an aggregate.
        let needed = to.parameters().saturating_mul(12);
        if let Some(free) = available_bytes().filter(|&free| free < needed) {
            let (parameters, needed_mib, free_mib) = (to.parameters(), needed >> 20, free >> 20);
            return Err(Error::LittleMemory { parameters, needed_mib, free_mib });
        }
        Ok(growth)
    }
}

impl Part {
    fn new(outer: OuterState) -> Self {
        Self { outer: Arc::new(outer), hash: OnceLock::new() }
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
