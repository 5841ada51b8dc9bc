//! Runs the clusters of a scenario, one exchange at a time.
//!
//! The outer loop, codec and aggregation rule are the production code ([`crate::diloco`]); only the
//! clock and the network are simulated. Each phase of an exchange has its own file: clusters join
//! and leave; they run their inner steps; they send their updates (forged ones, if Byzantine); the
//! network delivers them until the round closes; and all clusters aggregate what has arrived.
//!
//! A straggler keeps computing, and sends its update in the exchange in which it finishes. If an
//! update is not included, for any reason, its sender adds it back to its error-feedback residual,
//! and thus to its next update.

mod aggregate_round;
mod attackers;
mod compute;
mod contribute;
mod damage;
mod groups;
mod growth;
mod membership;
mod peer;
mod timing;
mod transmit;

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Error;
use super::network::{ExchangeRng, Nanos, NetworkModel, from_ms, to_s};
use super::objective::Objective;
use super::results::{PeerRecord, PeerStatus, Record};
use super::scenario::Scenario;
use crate::aggregate::{Aggregator, RoundLimits};
use crate::codec::{Codec, UpdateId};
use crate::crypto::Hash;
use crate::diloco::{Fragment, InnerTrainer, OuterState, OuterStepStats, RoundSchedule, Settings};
use crate::train::StopSignal;
use attackers::AttackerGroup;
use peer::SimulatedPeer;

pub use peer::net;
pub use timing::slowest_step;

/// How a simulation ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// All exchanges are done.
    Finished,
    /// The outer weights, or the training of all clusters, reached a value that is not finite.
    Diverged {
        /// The exchange.
        exchange: u64,
        /// Which value.
        why: String,
    },
}

/// The result of a simulation, without its records.
#[derive(Clone, Debug)]
pub struct SimulationOutcome {
    /// How it ended.
    pub ending: Ending,
    /// Loss of the first weights on held-out data.
    pub first_loss: Option<f64>,
    /// Fraction of their time that the clusters spent computing.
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

/// Simulates `scenario`. Calls `each` after every exchange.
pub fn run<O: Objective>(
    scenario: &Scenario,
    objective: &O,
    stop: &StopSignal,
    each: &mut dyn FnMut(&Record) -> Result<(), Error>,
) -> Result<SimulationOutcome, Error> {
    let begun = Instant::now();
    let mut simulation = Simulation::new(scenario, objective)?;
    let first_loss = simulation.first_loss()?;
    let mut ending = Ending::Finished;
    for number in 0..simulation.exchanges {
        if stop.is_requested() {
            return Err(Error::Stopped);
        }
        let (record, diverged) = simulation.exchange(number)?;
        each(&record)?;
        if let Some(why) = diverged {
            ending = Ending::Diverged { exchange: number, why };
            break;
        }
    }
    simulation.spent.all = begun.elapsed();
    let [computed, all] = simulation.times;
    Ok(SimulationOutcome {
        ending,
        first_loss,
        utilization: part(computed, all),
        outer_hash: outer_hash(&simulation.outers),
        spent: simulation.spent,
    })
}

/// The state that lasts from exchange to exchange.
struct Simulation<'a, O: Objective> {
    scenario: &'a Scenario,
    objective: &'a O,
    settings: Settings,
    schedule: RoundSchedule,
    codec: Arc<dyn Codec>,
    job: Hash,
    net: NetworkModel,
    fragments: Vec<Fragment>,
    /// Total number of exchanges.
    exchanges: u64,
    peers: Vec<SimulatedPeer<'a, O::InnerTrainer>>,
    attackers: Vec<AttackerGroup>,
    /// By fragment: the outer state, equal on all clusters.
    outers: Vec<Arc<OuterState>>,
    aggregator: Aggregator,
    /// By fragment: the previous aggregate, for attackers.
    previous: Vec<Option<Vec<f32>>>,
    /// The decision of the previous exchange, if it was not applied yet.
    pending: Option<Decision>,
    /// When the current exchange started.
    opened: Nanos,
    tokens: u64,
    /// Nanoseconds of all clusters: computing, and in total.
    times: [u128; 2],
    spent: TimeSpent,
}

/// One exchange of one fragment.
#[derive(Clone, Copy, Debug)]
struct ExchangeInfo {
    number: u64,
    fragment: usize,
    round: u64,
    /// Inner steps done at the start of the exchange, and when its update is due.
    from: u64,
    to: u64,
    is_last: bool,
    rng: ExchangeRng,
}

/// The decision of an exchange about a fragment.
#[derive(Clone, Debug)]
struct Decision {
    fragment: usize,
    outer: Arc<OuterState>,
    moved: OuterStepStats,
    /// Set if every cluster takes the outer step itself.
    aggregate: Option<Vec<f32>>,
}

/// A cluster in the current exchange.
#[derive(Debug)]
struct Entry {
    /// Its number: its index in the list of peers.
    peer: usize,
    /// When its update is ready, or when it crashed.
    ready: Nanos,
    bytes: Option<Arc<[u8]>>,
    /// Whether the cluster can take back the update that it sent, if the update does not count.
    is_own: bool,
    record: PeerRecord,
}

impl Entry {
    fn new(peer: usize, fate: PeerStatus, ready: Nanos) -> Self {
        let record = PeerRecord::new(peer, fate);
        Self { peer, ready, bytes: None, is_own: false, record }
    }

    /// Whether it takes part: it receives the updates of the others and may send one.
    fn is_member(&self) -> bool {
        !matches!(self.record.fate, PeerStatus::Crashed | PeerStatus::Down)
    }

    /// Whether it has an update to send.
    fn has_work(&self) -> bool {
        self.record.fate == PeerStatus::Counted
    }
}

impl<'a, O: Objective> Simulation<'a, O> {
    fn new(scenario: &'a Scenario, objective: &'a O) -> Result<Self, Error> {
        let codec = scenario.codec.codec()?;
        let peers = peer::peers(scenario);
        let count = scenario.outer.fragments;
        let fragments = objective.inner(0, 0)?.fragments(count);
        let layers = usize::MAX;
        let settings = Settings::new(&scenario.outer, peers.len() as u64, codec.as_ref(), layers)?;
        let rounds = scenario.steps() / settings.inner_steps;
        Ok(Self {
            scenario,
            objective,
            schedule: RoundSchedule::new(&settings),
            settings,
            codec: codec.into(),
            job: scenario.hash(),
            net: peer::net(scenario),
            exchanges: rounds * count as u64,
            attackers: attackers::attacker_groups(scenario, &fragments)?,
            outers: Vec::new(),
            aggregator: Aggregator::new(&scenario.aggregate),
            previous: vec![None; count],
            pending: None,
            fragments,
            peers,
            opened: 0,
            tokens: 0,
            times: [0; 2],
            spent: TimeSpent::default(),
        })
    }

    fn first_loss(&mut self) -> Result<Option<f64>, Error> {
        let info = self.exchange_info(0);
        self.arrive(&info)?;
        self.evaluate()
    }

    /// Runs one exchange. Also returns the reason if training cannot continue.
    fn exchange(&mut self, number: u64) -> Result<(Record, Option<String>), Error> {
        let info = self.exchange_info(number);
        self.arrive(&info)?;
        let mut entries = self.compute(&info)?;
        self.contribute(&info, &mut entries)?;
        let closed = self.transmit(&info, &entries);
        let aggregated = self.aggregate_round(&info, &mut entries, &closed)?;
        self.pass_time(&info, &entries, &closed);
        if self.scenario.scenario.average_moments {
            let honest = self.peers.iter_mut().filter(|peer| peer.is_active() && peer.is_honest());
            let trainers = honest.filter_map(|peer| Some(peer.cluster.as_mut()?.inner_mut()));
            self.objective.average_moments(&mut trainers.collect::<Vec<_>>())?;
        }
        let mut record = self.record(&info, entries, &closed, &aggregated);
        let [computed, all] = self.count_time(&info, &record);
        record.utilization = part(computed, all);
        self.times = [self.times[0] + computed, self.times[1] + all];
        if info.to == self.scenario.growth.at_step && !info.is_last {
            self.grow()?;
        }
        let every = self.scenario.scenario.eval_every;
        let is_due = every > 0 && (number + 1).is_multiple_of(every);
        let mut diverged = aggregated.diverged.or_else(|| all_diverged(&self.peers, &record));
        if is_due || info.is_last || diverged.is_some() {
            record.eval_loss = self.evaluate()?;
        }
        if record.eval_loss.is_some_and(|loss| !loss.is_finite()) {
            diverged = diverged.or(Some("the loss on held-out data is not finite".into()));
        }
        Ok((record, diverged))
    }

    fn exchange_info(&self, number: u64) -> ExchangeInfo {
        let parts = self.fragments.len() as u64;
        let due = |number: u64| self.schedule.update_due(number / parts, (number % parts) as usize);
        ExchangeInfo {
            number,
            fragment: (number % parts) as usize,
            round: number / parts,
            from: number.checked_sub(1).map_or(0, due),
            to: due(number),
            is_last: number + 1 >= self.exchanges,
            rng: ExchangeRng { seed: self.scenario.scenario.seed, exchange: number },
        }
    }

    /// The identity that updates of the exchange must have.
    fn update_id(&self, info: &ExchangeInfo) -> UpdateId {
        let round = self.outers[info.fragment].round();
        UpdateId {
            job: self.job,
            round,
            fragment: info.fragment as u32,
            author: crate::crypto::PeerId([0; 32]),
        }
    }

    /// Less than a third of all stake may be Byzantine.
    fn limits(&self) -> RoundLimits {
        let stake: u64 = self.peers.iter().map(|peer| peer.config.stake).sum();
        RoundLimits { byzantine_weight: stake.saturating_sub(1) / 3, lr_sum: 0.0 }
    }

    /// Loss of the outer weights on held-out data, computed by an active honest cluster, if there
    /// is one.
    fn evaluate(&mut self) -> Result<Option<f64>, Error> {
        let here =
            |peer: &&mut SimulatedPeer<'_, O::InnerTrainer>| peer.is_active() && peer.is_honest();
        let Some(cluster) = self.peers.iter_mut().find(here).and_then(|p| p.cluster.as_mut())
        else {
            return Ok(None);
        };
        let begun = Instant::now();
        let loss = self.objective.evaluate(cluster);
        self.spent.evaluations += begun.elapsed();
        loss
    }

    /// Virtual time of all clusters since the previous exchange: computing, and in total.
    fn count_time(&mut self, info: &ExchangeInfo, record: &Record) -> [u128; 2] {
        let (mut sum, overlaps) = ([0, 0], self.overlaps(info));
        for entry in &record.peers {
            let peer = &mut self.peers[entry.cluster];
            let until = match entry.fate {
                PeerStatus::Down => continue,
                PeerStatus::Crashed => {
                    peer.timer.forget();
                    self.opened
                }
                // The cluster continues without a pause.
                _ if overlaps => peer.free_at,
                _ => peer.merge_at,
            };
            let [computed, all] = peer.timer.count(until);
            sum = [sum[0] + computed, sum[1] + all];
        }
        sum
    }

    /// Whether clusters continue to compute before they have the aggregate of this exchange.
    fn overlaps(&self, info: &ExchangeInfo) -> bool {
        self.settings.overlap_steps > 0 && !info.is_last
    }

    fn record(
        &self,
        info: &ExchangeInfo,
        entries: Vec<Entry>,
        closed: &super::network::ClosedRound,
        aggregated: &aggregate_round::OuterStepOutcome,
    ) -> Record {
        let honest = entries.iter().filter(|entry| self.peers[entry.peer].is_honest());
        let losses: Vec<f64> = honest.filter_map(|entry| entry.record.loss).collect();
        let mean = losses.iter().sum::<f64>() / losses.len().max(1) as f64;
        let count = |fate| entries.iter().filter(|entry| entry.record.fate == fate).count();
        let moved = aggregated.moved.as_ref();
        Record {
            exchange: info.number,
            round: info.round,
            fragment: info.fragment,
            step: info.to,
            time_s: to_s(closed.at),
            tokens: self.tokens,
            bytes_up: closed.up_bytes.iter().sum(),
            bytes_down: closed.down_bytes.iter().sum(),
            train_loss: (!losses.is_empty()).then_some(mean),
            eval_loss: None,
            utilization: 0.0,
            members: entries.iter().filter(|entry| entry.is_member()).count(),
            counted: if aggregated.skipped.is_some() { 0 } else { count(PeerStatus::Counted) },
            rejected: count(PeerStatus::Rejected),
            skipped: aggregated.skipped.clone(),
            aggregate_norm: moved.map(|moved| moved.aggregate_norm),
            aggregate_lag1: moved.and_then(|moved| moved.aggregate_lag1),
            step_norm: moved.map(|moved| moved.step_norm),
            peers: entries.into_iter().map(|entry| entry.record).collect(),
        }
    }

    /// Sets when each cluster can continue.
    fn pass_time(
        &mut self,
        info: &ExchangeInfo,
        entries: &[Entry],
        closed: &super::network::ClosedRound,
    ) {
        let settle_time = from_ms(self.scenario.network.settle_ms);
        let overlaps = self.overlaps(info);
        for entry in entries.iter().filter(|entry| entry.is_member()) {
            let peer = &mut self.peers[entry.peer];
            let complete = closed.complete[entry.peer].unwrap_or(closed.at) + settle_time;
            let is_busy = entry.record.fate == PeerStatus::Straggler && entry.ready > closed.at;
            peer.busy = is_busy.then_some(entry.ready);
            // It needs the earlier aggregate, and must have finished its own steps. The round does
            // not wait for the steps of a straggler.
            let own = if is_busy { 0 } else { entry.ready };
            peer.merge_at = complete.max(peer.merge_at).max(own);
            peer.free_at = if overlaps { entry.ready } else { peer.merge_at };
        }
        self.opened = closed.at + settle_time;
    }
}

/// The reason to stop if no active honest cluster could train.
fn all_diverged<I>(peers: &[SimulatedPeer<'_, I>], record: &Record) -> Option<String> {
    let honest = record.peers.iter().filter(|entry| peers[entry.cluster].is_honest());
    let mut statuses = honest
        .map(|entry| entry.fate)
        .filter(|status| !matches!(status, PeerStatus::Crashed | PeerStatus::Down));
    let first = statuses.next()?;
    let all =
        first == PeerStatus::Diverged && statuses.all(|status| status == PeerStatus::Diverged);
    all.then(|| "training diverged on every honest cluster: a value is not finite".into())
}

fn part(of: u128, all: u128) -> f64 {
    if all == 0 { 0.0 } else { of as f64 / all as f64 }
}

/// Identity of the outer state of all fragments, as a cluster computes it.
fn outer_hash(outers: &[Arc<OuterState>]) -> Hash {
    crate::diloco::outer_hash(outers.iter().map(Arc::as_ref))
}
