//! The rounds of a simulation: the honest clusters train, the cheaters choose their updates,
//! the ledger closes the round, and the outer weights take their step.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_protocol::{ClosedRound, RoundPlan, SpanId};
use neuroshard_train::{StopReasons, Trainer};

use super::attack::{Attack, CheaterOutput, CheaterView, KnownUpdate};
use super::chain::{self, Chain, ValidUpdate};
use super::run::{InnerSetup, Record, SimulationOutcome};
use super::{Error, FaultyMembers, MemberFault, Scenario};
use crate::aggregate::{Aggregator, DriftSampler, RoundLimits};
use crate::codec::{self, Codec, Update, UpdateId, UpdateReader};
use crate::outer::{
    self, Cluster, OuterRates, OuterState, Received, Settings, SlabPartition, StepAssignment,
};

/// Encoded updates, by cluster.
type Updates = BTreeMap<usize, Vec<u8>>;

/// The state that lasts from round to round.
pub(super) struct Simulation<'a> {
    scenario: &'a Scenario,
    setup: &'a InnerSetup,
    settings: Settings,
    codec: Arc<dyn Codec>,
    chain: Chain,
    clusters: Vec<Cluster>,
    partition: SlabPartition,
    /// The outer state before the open round.
    outer: OuterState,
    evaluator: Trainer,
    /// The updates of late clusters that have not counted yet, by cluster.
    delayed: BTreeMap<usize, VecDeque<Vec<u8>>>,
}

/// The colluding clusters.
struct Cheaters {
    clusters: Vec<usize>,
    attack: Box<dyn Attack>,
    needs_training: bool,
}

impl<'a> Simulation<'a> {
    pub fn new(scenario: &'a Scenario, setup: &'a InnerSetup) -> Result<Self, Error> {
        let codec: Arc<dyn Codec> = scenario.genesis.codec.codec().into();
        let job = scenario.hash();
        let settings = Settings::new(&scenario.genesis.outer)?;
        let cluster = |_| Ok(Cluster::new(setup.trainer()?, codec.clone(), job));
        let clusters = scenario.clusters().map(cluster).collect::<Result<_, Error>>()?;
        let evaluator = setup.trainer()?;
        let chain = Chain::new(scenario);
        let partition = SlabPartition::new(&setup.plan.dims);
        let outer = OuterState::new(&settings, partition.read(&evaluator)?);
        let delayed = BTreeMap::new();
        Ok(Self {
            scenario,
            setup,
            settings,
            codec,
            chain,
            clusters,
            partition,
            outer,
            evaluator,
            delayed,
        })
    }

    /// Runs until the token budget is used up, or `train.stop_after` is reached. `custom` replaces
    /// the attack of the scenario, if it has one.
    pub fn run(
        &mut self,
        custom: Option<Box<dyn Attack>>,
        observe: &mut dyn FnMut(&Record),
    ) -> Result<SimulationOutcome, Error> {
        let mut cheaters = cheaters(self.scenario);
        if let Some(attack) = custom
            && let Some(group) = &mut cheaters
        {
            group.attack = attack;
            group.needs_training = true;
        }
        loop {
            let ledger = self.chain.ledger();
            let Some(open) = ledger.rounds().get(ledger.open_round()) else {
                unreachable!("the open round has a plan")
            };
            let plan = open.plan.clone();
            let mut record = self.round(&plan, cheaters.as_mut())?;
            let is_stopped = (1..=record.step).contains(&self.scenario.genesis.train.stop_after);
            let is_last = is_stopped || self.chain.ledger().is_finished();
            if is_last || self.scenario.evaluates_after(plan.round) {
                record.eval_loss = self.evaluate()?;
            }
            observe(&record);
            if is_last {
                let private_bits_per_byte = self.setup.evaluate_private(&mut self.evaluator)?;
                return Ok(SimulationOutcome {
                    eval_loss: record.eval_loss,
                    private_bits_per_byte,
                    hash: self.hash(),
                });
            }
        }
    }

    pub fn into_weights(self) -> Vec<f32> {
        self.outer.weights
    }

    fn round(
        &mut self,
        plan: &RoundPlan,
        cheaters: Option<&mut Cheaters>,
    ) -> Result<Record, Error> {
        let mut updates = Updates::new();
        let mut loss = 0.0;
        let mut honest = 0;
        let scenario = self.scenario;
        for cluster in scenario.clusters().filter(|it| !scenario.is_cheater(*it)) {
            loss += self.train(cluster, plan)?;
            let bytes = self.clusters[cluster].contribute(plan.round, &self.outer)?;
            let due = self.delay(cluster, plan, bytes);
            updates.extend(due.map(|bytes| (cluster, bytes)));
            honest += 1;
        }
        let train_loss = loss / f64::from(honest);
        if let Some(cheaters) = cheaters {
            let forged = self.attack(cheaters, plan, &updates)?;
            updates.extend(forged);
        }
        let valid = updates.iter().filter_map(|(it, bytes)| self.validate(*it, plan, bytes));
        let valid = valid.collect();
        let closed = self.chain.close(plan, valid).ok_or(Error::NoQuorum(plan.round))?;
        self.outer_step(&closed, updates)?;
        let step = plan.first_step + plan.steps;
        let counted = closed.updates.len();
        Ok(Record { step, counted, train_loss, eval_loss: None })
    }

    /// Queues a cluster's update, and returns the one that is due in this round, if any. It is
    /// relabeled as this round's, since the ledger accepts none that is two rounds late.
    fn delay(&mut self, cluster: usize, plan: &RoundPlan, bytes: Vec<u8>) -> Option<Vec<u8>> {
        let id = self.update_id(plan, cluster);
        let queue = self.delayed.entry(cluster).or_default();
        queue.push_back(bytes);
        if queue.len() as u64 <= self.scenario.late_rounds(cluster) {
            return None;
        }
        let mut due = queue.pop_front()?;
        let header = codec::header(self.codec.as_ref(), &self.partition.layout, &id);
        due[..header.len()].copy_from_slice(&header);
        Some(due)
    }

    /// Takes a cluster's inner steps, and returns their mean loss.
    fn train(&mut self, number: usize, plan: &RoundPlan) -> Result<f64, Error> {
        let id = self.update_id(plan, number);
        // A straggler has missed the previous round, which has ended its span.
        let is_late = self.scenario.late_rounds(number) > 0;
        let first = if is_late { plan.round } else { self.chain.span_start(number) };
        let ledger = self.chain.ledger();
        let member = self.chain.member(number);
        let data = ledger.rounds().data_share(plan.round, ledger.members(), member);
        let Some(data) = data else { unreachable!("founders have data in every round") };
        let private = self.setup.private.as_ref().filter(|_| self.scenario.is_private(number));
        let loader = private.unwrap_or(&self.setup.loader);
        let cluster = &mut self.clusters[number];
        cluster.assign(StepAssignment::new(plan, &data, data.batches), plan.schedule);
        if first == plan.round {
            cluster.restart(SpanId { first, author: id.author }, plan.first_step, &self.outer)?;
        }
        let mut loss = 0.0;
        for step in 0..plan.steps {
            if first < plan.round && step == self.settings.overlap_steps {
                cluster.follow(&self.outer)?;
            }
            loss += cluster.step(loader, StopReasons::NONE)?.loss;
        }
        Ok(loss / plan.steps as f64)
    }

    /// The updates that the cheaters send after they have seen the `honest` ones.
    fn attack(
        &mut self,
        group: &mut Cheaters,
        plan: &RoundPlan,
        honest: &Updates,
    ) -> Result<Updates, Error> {
        let id = self.update_id(plan, 0);
        let mut own = Vec::new();
        for &number in &group.clusters {
            let mut values = vec![0.0; self.partition.layout.elements()];
            if group.needs_training {
                self.train(number, plan)?;
                values = self.clusters[number].pseudo_gradient(&self.outer)?;
            }
            own.push((number, values));
        }
        let codec = self.codec.as_ref();
        let layout = &self.partition.layout;
        let id_of = |number| id.with_author(chain::id(number));
        let encode = |number, values: &[f32]| {
            codec::encode(codec, layout, &id_of(number), &mut values.to_vec()).ok()
        };
        let honest = honest.iter().filter_map(|(&number, bytes)| {
            let update = Update::parse(bytes, codec, layout, &id_of(number)).ok()?;
            Some((number, update.to_dense().ok()?))
        });
        let outputs = group.attack.round(&CheaterView {
            round: id.round,
            seed: self.scenario.genesis.federation.seed,
            layout,
            weights: &self.outer.weights,
            honest: &as_known(&honest.collect::<Vec<_>>()),
            colluders: &as_known(&own),
            encode: &|values| encode(0, values).unwrap_or_default(),
        });
        let sent = own.iter().zip(outputs).filter_map(|((number, own), output)| {
            let bytes = match output {
                CheaterOutput::Own => encode(*number, own)?,
                CheaterOutput::Dense(values) => encode(*number, &values)?,
                CheaterOutput::Bytes(bytes) => bytes,
                CheaterOutput::Nothing => return None,
            };
            Some((*number, bytes))
        });
        Ok(sent.collect())
    }

    /// Reads an update as the nodes would. `None` if it is malformed.
    fn validate(&self, author: usize, plan: &RoundPlan, bytes: &[u8]) -> Option<ValidUpdate> {
        let id = self.update_id(plan, author);
        let layout = &self.partition.layout;
        let sample = |monitor: u64| {
            let reader = UpdateReader::open(bytes, self.codec.as_ref(), layout, &id).ok()?;
            let secret = Hash::digest(Domain::DriftSample, &monitor.to_le_bytes());
            DriftSampler::new(secret).read(reader).ok()
        };
        let samples = (0..chain::MONITORS as u64).map(sample).collect::<Option<_>>()?;
        Some(ValidUpdate { author, size_bytes: bytes.len() as u64, samples })
    }

    fn outer_step(&mut self, closed: &ClosedRound, updates: Updates) -> Result<(), Error> {
        let received = updates.into_iter().filter_map(|(number, bytes)| {
            let accepted = closed.update_from(&chain::id(number))?;
            let bytes = bytes.into();
            let peer = accepted.member;
            let weight = accepted.weight;
            let scale = accepted.scale;
            Some(Received { peer, weight, scale, is_exempt: closed.exempts(accepted), bytes })
        });
        let received = received.collect::<Vec<_>>();
        let id = self.update_id(&closed.plan, 0);
        let rule = Aggregator::new(&self.scenario.genesis.aggregate);
        let lr_sum = outer::lr_sum(&self.setup.plan, &closed.plan);
        let limits = RoundLimits { byzantine_weight: closed.byzantine_weight, lr_sum };
        let codec = self.codec.as_ref();
        let layout = &self.partition.layout;
        let aggregated = outer::aggregate_round(&rule, limits, &id, codec, layout, &received)?;
        let is_coded = self.scenario.has_places;
        let rates = OuterRates { is_coded, ..self.settings.round_rates(closed) };
        for slab in layout.slabs() {
            self.outer.step(rates, slab.range.start, &aggregated[slab.range.clone()]);
        }
        Ok(())
    }

    fn evaluate(&mut self) -> Result<Option<f64>, Error> {
        self.partition.write(&mut self.evaluator, &self.outer.weights)?;
        self.setup.evaluate(&mut self.evaluator)
    }

    fn update_id(&self, plan: &RoundPlan, number: usize) -> UpdateId {
        self.clusters[number].update_id(plan.round).with_author(chain::id(number))
    }

    fn hash(&self) -> Hash {
        let mut hasher = Hasher::new(Domain::OuterState);
        hasher.update(bytemuck::cast_slice(&self.outer.weights));
        hasher.update(bytemuck::cast_slice(&self.outer.momentum));
        hasher.finish()
    }
}

fn cheaters(scenario: &Scenario) -> Option<Cheaters> {
    let Some(FaultyMembers { fault: MemberFault::Attack(config), .. }) = &scenario.faulty else {
        return None;
    };
    Some(Cheaters {
        clusters: scenario.clusters().filter(|it| scenario.is_cheater(*it)).collect(),
        attack: config.attack(),
        needs_training: !config.kind.needs_others(),
    })
}

fn as_known(updates: &[(usize, Vec<f32>)]) -> Vec<KnownUpdate<'_>> {
    updates.iter().map(|(cluster, update)| KnownUpdate { cluster: *cluster, update }).collect()
}
