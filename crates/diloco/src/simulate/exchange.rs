//! The exchanges of a simulation: the honest clusters train, the attackers choose their updates,
//! the ledger closes the exchange, and the outer weights take their step.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::attack::{Attack, AttackerOutput, AttackerView, KnownUpdate};
use super::chain::{self, Chain, ValidUpdate};
use super::run::{InnerSetup, Record, SimulationOutcome};
use super::{Error, Scenario};
use crate::aggregate::{Aggregator, DriftSampler, RoundLimits};
use crate::codec::{self, Codec, Update, UpdateId, UpdateReader};
use crate::crypto::{Domain, Hash, Hasher};
use crate::diloco::{
    self, Cluster, ClusterSetup, Fragment, InnerTrainer, OuterState, Received, Settings,
    StepAssignment,
};
use crate::protocol::{ClosedExchange, ExchangePlan, SpanId};
use crate::train::{StopReasons, Trainer};

/// Encoded updates, by cluster.
type Updates = BTreeMap<usize, Vec<u8>>;

/// The state that lasts from exchange to exchange.
pub(super) struct Simulation<'a> {
    scenario: &'a Scenario,
    setup: &'a InnerSetup,
    settings: Settings,
    codec: Arc<dyn Codec>,
    chain: Chain,
    clusters: Vec<Cluster>,
    fragments: Vec<Fragment>,
    /// By fragment: the outer state before the open exchange.
    outers: Vec<OuterState>,
    evaluator: Trainer,
}

/// The colluding clusters of one `[[clusters]]` table.
struct AttackerGroup {
    clusters: Vec<usize>,
    attack: Box<dyn Attack>,
    needs_training: bool,
}

impl<'a> Simulation<'a> {
    pub fn new(scenario: &'a Scenario, setup: &'a InnerSetup) -> Result<Self, Error> {
        let codec: Arc<dyn Codec> = scenario.codec.codec()?.into();
        let (count, job) = (scenario.members().count() as u64, scenario.hash());
        let settings = Settings::new(&scenario.outer, count, &*codec, usize::MAX)?;
        let cluster = |_| {
            let (trainer, settings, codec) = (setup.trainer()?, settings.clone(), codec.clone());
            Ok(Cluster::new(ClusterSetup { trainer, settings, codec, job }))
        };
        let clusters = (0..count).map(cluster).collect::<Result<_, Error>>()?;
        let (evaluator, chain) = (setup.trainer()?, Chain::new(scenario));
        let fragments = evaluator.fragments(scenario.outer.fragments);
        let initial = |it: &Fragment| Ok(OuterState::new(&settings, it.read(&evaluator)?));
        let outers = fragments.iter().map(initial).collect::<Result<_, Error>>()?;
        Ok(Self { scenario, setup, settings, codec, chain, clusters, fragments, outers, evaluator })
    }

    /// Runs until the token budget is used up, or `train.stop_after` is reached.
    pub fn run(mut self, observe: &mut dyn FnMut(&Record)) -> Result<SimulationOutcome, Error> {
        let mut attackers = attacker_groups(self.scenario);
        loop {
            let ledger = self.chain.ledger();
            let plan = ledger.exchanges()[&ledger.open_exchange()].plan.clone();
            let mut record = self.exchange(&plan, &mut attackers)?;
            let is_stopped = (1..=record.step).contains(&self.scenario.train.stop_after);
            let is_last = is_stopped || self.chain.ledger().is_finished();
            if is_last || self.scenario.evaluates_after(plan.exchange) {
                record.eval_loss = self.evaluate()?;
            }
            observe(&record);
            if is_last {
                return Ok(SimulationOutcome { eval_loss: record.eval_loss, hash: self.hash() });
            }
        }
    }

    fn exchange(
        &mut self,
        plan: &ExchangePlan,
        attackers: &mut [AttackerGroup],
    ) -> Result<Record, Error> {
        let (mut updates, mut loss) = (Updates::new(), 0.0);
        for member in self.scenario.members().filter(|it| it.config.attack.is_none()) {
            loss += self.train(member.cluster, plan)?;
            let bytes = self.clusters[member.cluster].contribute(plan.exchange, &self.outers)?;
            updates.insert(member.cluster, bytes);
        }
        let train_loss = loss / updates.len() as f64;
        let mut forged = Updates::new();
        for group in attackers {
            forged.extend(self.attack(group, plan, &updates)?);
        }
        updates.extend(forged);
        let valid = updates.iter().filter_map(|(it, bytes)| self.validate(*it, plan, bytes));
        let valid = valid.collect();
        let closed = self.chain.close(plan, valid).ok_or(Error::NoQuorum(plan.exchange))?;
        self.outer_step(&closed, updates)?;
        let (step, counted) = (plan.first_step + plan.steps, closed.updates.len());
        Ok(Record { step, counted, train_loss, eval_loss: None })
    }

    /// Takes a cluster's inner steps, and returns their mean loss.
    fn train(&mut self, number: usize, plan: &ExchangePlan) -> Result<f64, Error> {
        let (id, first) = (self.update_id(plan, number), self.chain.span_start(number));
        let (fragment, fragments) = (id.fragment as usize, self.fragments.len());
        let data = self.chain.ledger().data_share(plan.exchange, self.chain.member(number));
        let Some(data) = data else { unreachable!("founders have data in every exchange") };
        let (peer, peers, since) = (data.slot, data.slots, plan.first_step);
        let (cluster, batches) = (&mut self.clusters[number], data.batches.into());
        let share = StepAssignment { peer, peers, since, first: data.first, batches };
        cluster.assign(share, plan.schedule);
        if first == plan.exchange {
            cluster.restart(SpanId { first, author: id.author }, since, &self.outers)?;
        }
        let mut loss = 0.0;
        for step in 0..plan.steps {
            if first < plan.exchange && step == self.settings.overlap_steps {
                cluster.follow((fragment + fragments - 1) % fragments, &self.outers)?;
            }
            loss += cluster.step(&self.setup.loader, StopReasons::NONE)?.loss;
        }
        Ok(loss / plan.steps as f64)
    }

    /// The updates that a group sends after it has seen the `honest` ones.
    fn attack(
        &mut self,
        group: &mut AttackerGroup,
        plan: &ExchangePlan,
        honest: &Updates,
    ) -> Result<Updates, Error> {
        let id = self.update_id(plan, 0);
        let (fragment, mut own) = (id.fragment as usize, Vec::new());
        for &number in &group.clusters {
            let mut values = vec![0.0; self.fragments[fragment].layout.elements()];
            if group.needs_training {
                self.train(number, plan)?;
                values = self.clusters[number].pseudo_gradient(fragment, &self.outers)?;
            }
            own.push((number, values));
        }
        let (codec, layout) = (self.codec.as_ref(), &self.fragments[fragment].layout);
        let id_of = |number| id.with_author(chain::id(number));
        let encode = |number, values: &[f32]| {
            codec::encode(codec, layout, &id_of(number), &mut values.to_vec()).ok()
        };
        let honest = honest.iter().filter_map(|(&number, bytes)| {
            let update = Update::parse(bytes, codec, layout, &id_of(number)).ok()?;
            Some((number, update.to_dense().ok()?))
        });
        let outputs = group.attack.round(&AttackerView {
            round: id.round,
            fragment: id.fragment,
            seed: self.scenario.scenario.seed,
            layout,
            weights: &self.outers[fragment].weights,
            honest: &as_known(&honest.collect::<Vec<_>>()),
            colluders: &as_known(&own),
            encode: &|values| encode(0, values).unwrap_or_default(),
        });
        let sent = own.iter().zip(outputs).filter_map(|((number, own), output)| {
            let bytes = match output {
                AttackerOutput::Own => encode(*number, own)?,
                AttackerOutput::Dense(values) => encode(*number, &values)?,
                AttackerOutput::Bytes(bytes) => bytes,
                AttackerOutput::Nothing => return None,
            };
            Some((*number, bytes))
        });
        Ok(sent.collect())
    }

    /// Reads an update as the nodes would. `None` if it is malformed.
    fn validate(&self, author: usize, plan: &ExchangePlan, bytes: &[u8]) -> Option<ValidUpdate> {
        let id = self.update_id(plan, author);
        let layout = &self.fragments[id.fragment as usize].layout;
        let sample = |monitor: u64| {
            let reader = UpdateReader::open(bytes, self.codec.as_ref(), layout, &id).ok()?;
            let secret = Hash::digest(Domain::DriftSample, &monitor.to_le_bytes());
            DriftSampler::new(secret).read(reader).ok()
        };
        let samples = (0..chain::MONITORS as u64).map(sample).collect::<Option<_>>()?;
        Some(ValidUpdate { author, size_bytes: bytes.len() as u64, samples })
    }

    fn outer_step(&mut self, closed: &ClosedExchange, updates: Updates) -> Result<(), Error> {
        let received = updates.into_iter().filter_map(|(number, bytes)| {
            let (accepted, bytes) = (closed.update_from(&chain::id(number))?, bytes.into());
            let (peer, weight, scale) = (accepted.member, accepted.weight, accepted.scale);
            Some(Received { peer, weight, scale, bytes })
        });
        let (received, id) = (received.collect::<Vec<_>>(), self.update_id(&closed.plan, 0));
        let (rule, fragment) = (Aggregator::new(&self.scenario.aggregate), id.fragment as usize);
        let lr_sum = self.settings.lr_sum(&self.setup.plan, &closed.plan);
        let limits = RoundLimits { byzantine_weight: closed.byzantine_weight, lr_sum };
        let (codec, layout) = (self.codec.as_ref(), &self.fragments[fragment].layout);
        let round = diloco::aggregate_round(&rule, limits, &id, codec, layout, &received)?;
        self.outers[fragment].step(&self.settings, 0, &round.aggregate);
        Ok(())
    }

    fn evaluate(&mut self) -> Result<Option<f64>, Error> {
        for (fragment, outer) in self.fragments.iter().zip(&self.outers) {
            fragment.write(&mut self.evaluator, &outer.weights)?;
        }
        self.setup.evaluate(&mut self.evaluator)
    }

    fn update_id(&self, plan: &ExchangePlan, number: usize) -> UpdateId {
        self.clusters[number].update_id(plan.exchange).with_author(chain::id(number))
    }

    fn hash(&self) -> Hash {
        let mut hasher = Hasher::new(Domain::OuterState);
        for OuterState { weights, momentum } in &self.outers {
            hasher.update(bytemuck::cast_slice(weights)).update(bytemuck::cast_slice(momentum));
        }
        hasher.finish()
    }
}

fn attacker_groups(scenario: &Scenario) -> Vec<AttackerGroup> {
    let groups = scenario.clusters.iter().enumerate().filter(|(_, group)| group.count > 0);
    let attackers = groups.filter_map(|(index, group)| {
        let config = group.attack.as_ref()?;
        let members = scenario.members().filter(|member| member.group == index);
        Some(AttackerGroup {
            clusters: members.map(|member| member.cluster).collect(),
            attack: config.attack(),
            needs_training: !config.kind.needs_others(),
        })
    });
    attackers.collect()
}

fn as_known(updates: &[(usize, Vec<f32>)]) -> Vec<KnownUpdate<'_>> {
    updates.iter().map(|(cluster, update)| KnownUpdate { cluster: *cluster, update }).collect()
}
