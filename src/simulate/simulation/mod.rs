//! Runs the clusters of a scenario, one exchange at a time.
//!
//! The real ledger (`chain`) decides when an exchange closes, with which updates and weights, and
//! assigns data, learning rates and spans. The real outer loop, codec and aggregation rule compute
//! the result (`training`). Only the clock, the network and faults are simulated (`collect`).

mod attackers;
mod chain;
mod collect;
mod peer;
mod timing;
mod training;

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Error;
use super::network::{Delivery, Nanos, NetworkModel, to_s};
use super::objective::Objective;
use super::results::{PeerStatus, Record};
use super::scenario::Scenario;
use crate::codec::Codec;
use crate::crypto::{Domain, Hash, Hasher};
use crate::diloco::{Fragment, InnerTrainer, OuterState, Settings};
use crate::model::GrownState;
use crate::protocol::ExchangePlan;
use crate::train::StopSignal;
use attackers::{AttackerGroup, attacker_groups};
use chain::Chain;
use peer::SimulatedPeer;

pub use timing::slowest_step;

/// How a simulation ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The token budget is used up, or `train.stop_after` is reached.
    Finished,
    /// Training reached a value that is not finite.
    Diverged {
        /// The exchange.
        exchange: u64,
        /// Which value.
        why: String,
    },
    /// An exchange never reaches its quorum, so a federation would wait forever.
    Stalled {
        /// The exchange.
        exchange: u64,
    },
}

/// The result of a simulation, without its records.
#[derive(Clone, Debug)]
pub struct SimulationOutcome {
    /// How it ended.
    pub ending: Ending,
    /// Loss of the first weights on held-out data.
    pub first_loss: Option<f64>,
    /// Fraction of their time that the clusters spent computing updates that counted.
    pub utilization: f64,
    /// Identity of the outer weights and momentum at the end.
    pub outer_hash: Hash,
    /// Where this process spent its time.
    pub spent: TimeSpent,
}

/// Where this process spent its time. This depends on the machine.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct TimeSpent {
    /// Inner steps, including reading their batches.
    pub inner: Duration,
    /// Evaluations.
    pub evaluations: Duration,
    /// The total, including these.
    pub all: Duration,
}

/// Simulates `scenario`, which must be valid. Calls `each` after every exchange.
pub fn run<O: Objective>(
    scenario: &Scenario,
    objective: &O,
    stop: &StopSignal,
    each: &mut dyn FnMut(&Record) -> Result<(), Error>,
) -> Result<SimulationOutcome, Error> {
    let (begun, net) = (Instant::now(), NetworkModel::from_scenario(scenario));
    let mut simulation = Simulation::new(scenario, objective, &net)?;
    let first_loss = simulation.evaluate()?;
    let ending = loop {
        if stop.is_requested() {
            return Err(Error::Stopped);
        }
        let (record, ending) = simulation.exchange()?;
        each(&record)?;
        if let Some(ending) = ending {
            break ending;
        }
    };
    Ok(SimulationOutcome {
        ending,
        first_loss,
        utilization: fraction(simulation.useful_s, simulation.present_s),
        outer_hash: outer_hash(&simulation.outers),
        spent: TimeSpent { all: begun.elapsed(), ..simulation.spent },
    })
}

/// The state that lasts from exchange to exchange.
struct Simulation<'a, O: Objective> {
    scenario: &'a Scenario,
    objective: &'a O,
    net: &'a NetworkModel,
    settings: Settings,
    codec: Arc<dyn Codec>,
    chain: Chain,
    now: Nanos,
    peers: Vec<SimulatedPeer<'a, O::InnerTrainer>>,
    attackers: Vec<AttackerGroup>,
    fragments: Vec<Fragment>,
    /// By fragment: the outer state before the open exchange.
    outers: Vec<OuterState>,
    /// By fragment: the previous aggregate, for attackers.
    previous: Vec<Option<Vec<f32>>>,
    /// Measures the outer weights, whichever clusters are running.
    evaluator: O::InnerTrainer,
    /// Virtual seconds of all clusters: computing updates that counted, and in total.
    useful_s: f64,
    present_s: f64,
    spent: TimeSpent,
}

impl<'a, O: Objective> Simulation<'a, O> {
    fn new(scenario: &'a Scenario, objective: &'a O, net: &'a NetworkModel) -> Result<Self, Error> {
        let codec = scenario.codec.codec()?;
        let peers: Vec<_> = scenario.members().map(SimulatedPeer::new).collect();
        let evaluator = objective.inner(0, 0)?;
        let fragments = evaluator.fragments(scenario.outer.fragments);
        let settings = Settings::new(&scenario.outer, peers.len() as u64, &*codec, usize::MAX)?;
        let initial = fragments.iter().map(|fragment| fragment.read(&evaluator));
        let outers = initial.map(|weights| Ok(OuterState::new(&settings, weights?)));
        let outers = outers.collect::<Result<_, Error>>()?;
        Ok(Self {
            scenario,
            objective,
            net,
            settings,
            codec: codec.into(),
            chain: Chain::new(scenario),
            now: 0,
            peers,
            attackers: attacker_groups(scenario, &fragments)?,
            previous: vec![None; fragments.len()],
            fragments,
            outers,
            evaluator,
            useful_s: 0.0,
            present_s: 0.0,
            spent: TimeSpent::default(),
        })
    }

    /// Runs the open exchange. Also returns the ending if it is the last.
    fn exchange(&mut self) -> Result<(Record, Option<Ending>), Error> {
        let (scenario, ledger, opened) = (self.scenario, self.chain.ledger(), self.now);
        let exchange = ledger.open_exchange();
        let plan = ledger.exchanges()[&exchange].plan.clone();
        let (closed, delivery) = self.collect(&plan)?;
        let moved = match &closed {
            Some(closed) => self.outer_step(closed).map_err(|error| error.to_string()),
            None => Err("no quorum".to_owned()),
        };
        let mut record = self.record(&plan, opened, &delivery);
        match moved {
            Ok([aggregate, step]) => {
                (record.aggregate_norm, record.step_norm) = (Some(aggregate), Some(step));
            }
            Err(why) => record.skipped = Some(why),
        }
        let mut ending = if closed.is_none() {
            let diverged = record.peers.iter().find(|peer| peer.fate == PeerStatus::Diverged);
            let why = diverged.and_then(|peer| peer.why.clone());
            Some(why.map_or(Ending::Stalled { exchange }, |why| Ending::Diverged { exchange, why }))
        } else {
            let is_stopped = (1..=record.step).contains(&scenario.train.stop_after);
            (is_stopped || self.chain.ledger().is_finished()).then_some(Ending::Finished)
        };
        if scenario.scenario.average_moments {
            self.average_moments()?;
        }
        if record.step == scenario.growth.at_step && ending.is_none() {
            self.grow(record.step)?;
        }
        if ending.is_some() || (exchange + 1).is_multiple_of(scenario.scenario.eval_every) {
            record.eval_loss = self.evaluate()?;
        }
        if record.eval_loss.is_some_and(|loss| !loss.is_finite()) {
            let why = "the loss on held-out data is not finite".to_owned();
            ending = Some(Ending::Diverged { exchange, why });
        }
        Ok((record, ending))
    }

    /// The record of the exchange that opened at `opened` and has just ended.
    fn record(&mut self, plan: &ExchangePlan, opened: Nanos, delivery: &Delivery) -> Record {
        let present = || self.peers.iter().filter(|peer| peer.config.is_present(plan.exchange));
        let with = |fate| present().filter(move |peer| peer.record.fate == fate);
        let honest = with(PeerStatus::Counted).filter(|peer| peer.is_honest());
        let losses: Vec<f64> = honest.filter_map(|peer| peer.record.loss).collect();
        let useful_s: f64 = with(PeerStatus::Counted).map(|peer| to_s(peer.compute)).sum();
        let present_s = present().count() as f64 * to_s(self.now - opened);
        self.useful_s += useful_s;
        self.present_s += present_s;
        let (id, batches) = (self.update_id(plan, 0), self.chain.ledger().counted_batches());
        Record {
            exchange: plan.exchange,
            round: id.round,
            fragment: id.fragment as usize,
            step: plan.first_step + plan.steps,
            time_s: to_s(self.now),
            tokens: batches.saturating_mul(self.scenario.tokens_per_step()),
            bytes_up: delivery.bytes_up,
            bytes_down: delivery.bytes_down,
            train_loss: (!losses.is_empty())
                .then(|| losses.iter().sum::<f64>() / losses.len() as f64),
            utilization: fraction(useful_s, present_s),
            members: present().count() - with(PeerStatus::Down).count(),
            counted: with(PeerStatus::Counted).count(),
            rejected: with(PeerStatus::Rejected).count(),
            peers: present().map(|peer| peer.record.clone()).collect(),
            ..Record::default()
        }
    }

    /// Loss of the outer weights on held-out data.
    fn evaluate(&mut self) -> Result<Option<f64>, Error> {
        let begun = Instant::now();
        for (fragment, outer) in self.fragments.iter().zip(&self.outers) {
            fragment.write(&mut self.evaluator, &outer.weights)?;
        }
        let loss = self.objective.evaluate(&mut self.evaluator);
        self.spent.evaluations += begun.elapsed();
        loss
    }

    fn average_moments(&mut self) -> Result<(), Error> {
        let counted = self.peers.iter_mut().filter(|peer| peer.record.fate == PeerStatus::Counted);
        let honest = counted.filter(|peer| peer.is_honest());
        let trainers = honest.filter_map(|peer| Some(peer.cluster.as_mut()?.inner_mut()));
        self.objective.average_moments(&mut trainers.collect::<Vec<_>>())
    }

    /// Grows the model after `step` inner steps. That ends every span, and resets the attackers.
    fn grow(&mut self, step: u64) -> Result<(), Error> {
        let Some(growth) = self.objective.growth() else { return Ok(()) };
        self.peers.iter_mut().for_each(|peer| (peer.cluster, peer.span) = (None, None));
        self.evaluator = self.objective.inner(0, step)?;
        let smaller = std::mem::replace(&mut self.fragments, self.evaluator.fragments(1));
        let [old, new] = [&smaller[0].layout, &self.fragments[0].layout];
        let OuterState { weights, momentum } = &mut self.outers[0];
        for (state, values) in [(GrownState::Weights, weights), (GrownState::Moments, momentum)] {
            let mut grown = vec![0.0; if values.is_empty() { 0 } else { new.elements() }];
            for tensor in new.tensors() {
                let source = old.tensors().iter().find(|it| it.name == growth.source(&tensor.name));
                if let Some((source, out)) = source.zip(grown.get_mut(tensor.range.clone())) {
                    growth.fill(state, &tensor.name, &values[source.range.clone()], out);
                }
            }
            *values = grown;
        }
        self.attackers = attacker_groups(self.scenario, &self.fragments)?;
        self.previous = vec![None];
        Ok(())
    }
}

fn outer_hash(parts: &[OuterState]) -> Hash {
    let mut hasher = Hasher::new(Domain::OuterState);
    for OuterState { weights, momentum } in parts {
        hasher.update(bytemuck::cast_slice(weights)).update(bytemuck::cast_slice(momentum));
    }
    hasher.finish()
}

/// `part / whole`, at most 1: with overlap, an exchange's steps start before it opens.
fn fraction(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { (part / whole).min(1.0) } else { 0.0 }
}
