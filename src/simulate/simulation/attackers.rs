//! Groups of attackers: what they know, and how their updates are encoded.

use super::peer::TrainerEvent;
use super::{Simulation, chain};
use crate::codec::{Update, UpdateId};
use crate::diloco::{Fragment, Received};
use crate::protocol::{ExchangePlan, UpdateScale};
use crate::simulate::Error;
use crate::simulate::attack::{Attack, AttackerOutput, AttackerView, KnownUpdate, Training};
use crate::simulate::objective::Objective;
use crate::simulate::results::PeerStatus;
use crate::simulate::scenario::Scenario;
use crate::{codec, error_chain};

/// The attackers of one group. The attack on each fragment has its own memory.
pub struct AttackerGroup {
    group: usize,
    /// By fragment.
    attacks: Vec<Box<dyn Attack>>,
}

/// All groups of attackers of a scenario.
pub fn attacker_groups(
    scenario: &Scenario,
    fragments: &[Fragment],
) -> Result<Vec<AttackerGroup>, Error> {
    let mut attackers = Vec::new();
    for (group, config) in scenario.clusters.iter().enumerate().filter(|(_, it)| it.count > 0) {
        let Some(attack) = &config.attack else { continue };
        let wrong = |error: crate::simulate::attack::Error| error.in_group(group);
        let mut attacks = Vec::new();
        for fragment in fragments {
            attack.check_layout(&fragment.layout).map_err(wrong)?;
            attacks.push(attack.attack().map_err(wrong)?);
        }
        attackers.push(AttackerGroup { group, attacks });
    }
    Ok(attackers)
}

/// A cluster's update as dense values.
struct DenseUpdate {
    cluster: usize,
    values: Vec<f32>,
}

impl<O: Objective> Simulation<'_, O> {
    /// Chooses the attackers' updates as an exchange opens. They foresee the update of every honest
    /// trainer that will not crash in it.
    pub(super) fn run_attacks(&mut self, plan: &ExchangePlan) -> Result<(), Error> {
        if self.attackers.is_empty() {
            return Ok(());
        }
        let mut honest = Vec::new();
        for cluster in 0..self.peers.len() {
            if matches!(self.peers[cluster].next, Some((_, TrainerEvent::Ready))) {
                self.compute_update(cluster, plan)?;
            }
            if let Some(Ok(values)) = self.decode(cluster, plan) {
                honest.push(DenseUpdate { cluster, values });
            }
        }
        let mut attackers = std::mem::take(&mut self.attackers);
        let result = attackers.iter_mut().try_for_each(|group| self.attack(group, plan, &honest));
        self.attackers = attackers;
        result
    }

    fn attack(
        &mut self,
        group: &mut AttackerGroup,
        plan: &ExchangePlan,
        honest: &[DenseUpdate],
    ) -> Result<(), Error> {
        let (id, config) = (self.update_id(plan, 0), &self.scenario.clusters[group.group]);
        let attack = config.attack.as_ref().filter(|_| config.is_present(plan.exchange));
        let Some(training) = attack.map(|attack| attack.training(id.round)) else { return Ok(()) };
        let (fragment, mut deltas, mut own) = (id.fragment as usize, Vec::new(), Vec::new());
        for cluster in 0..self.peers.len() {
            if self.peers[cluster].group != group.group {
                continue;
            }
            let delta = if training == Training::None {
                (self.peers[cluster].cluster, self.peers[cluster].span) = (None, None);
                Some(vec![0.0; self.fragments[fragment].layout.elements()])
            } else {
                self.train(cluster, plan, training)?
            };
            let Some(delta) = delta else { continue };
            let (mut values, decay) = (delta.clone(), self.settings.residual_decay as f32);
            let state = self.peers[cluster].cluster.iter();
            let residual = state.flat_map(|state| state.residual(fragment));
            values.iter_mut().zip(residual).for_each(|(value, error)| *value += decay * error);
            own.push(DenseUpdate { cluster, values });
            deltas.push(delta);
        }
        let Some(first) = own.first() else { return Ok(()) };
        let first = self.update_id(plan, first.cluster);
        let outputs = group.attacks[fragment].round(&AttackerView {
            round: id.round,
            fragment: id.fragment,
            seed: self.scenario.scenario.seed,
            layout: &self.fragments[fragment].layout,
            weights: &self.outers[fragment].weights,
            honest: &honest.iter().map(as_known).collect::<Vec<_>>(),
            colluders: &own.iter().map(as_known).collect::<Vec<_>>(),
            previous: self.previous[fragment].as_deref(),
            aggregate: &|forged| self.trial(plan, honest, &own, forged),
            encode: &|values, round| {
                self.encode(&UpdateId { round, ..first }, values).unwrap_or_default()
            },
        });
        for ((own, delta), output) in own.iter().zip(deltas).zip(outputs) {
            self.forge(own.cluster, plan, delta, output)?;
        }
        Ok(())
    }

    /// The aggregate if the `colluders` sent the `forged` values, for attacks that search.
    fn trial(
        &self,
        plan: &ExchangePlan,
        honest: &[DenseUpdate],
        colluders: &[DenseUpdate],
        forged: &[&[f32]],
    ) -> Option<Vec<f32>> {
        let honest = honest.iter().map(|it| (it.cluster, self.peers[it.cluster].update.clone()));
        let forged = colluders.iter().zip(forged).map(|(it, values)| {
            let bytes = self.encode(&self.update_id(plan, it.cluster), values);
            (it.cluster, bytes.ok().map(Into::into))
        });
        let received = honest.chain(forged).filter_map(|(cluster, bytes)| {
            let (peer, weight) = (chain::id(cluster), self.chain.weight(cluster));
            Some(Received { peer, weight, scale: UpdateScale::FULL, bytes: bytes? })
        });
        let ledger = self.chain.ledger();
        let byzantine_weight = ledger.byzantine_fraction().times(ledger.all_stake());
        let aggregated = self.aggregate(plan, byzantine_weight, &received.collect::<Vec<_>>());
        Some(aggregated.ok()?.aggregate)
    }

    /// Sets an attacker's update, and checks it as every node would.
    fn forge(
        &mut self,
        cluster: usize,
        plan: &ExchangePlan,
        delta: Vec<f32>,
        output: AttackerOutput,
    ) -> Result<(), Error> {
        let bytes = match output {
            AttackerOutput::Own => return self.contribute(cluster, plan, delta),
            AttackerOutput::Bytes(bytes) => Some(bytes),
            AttackerOutput::Dense(values) => {
                self.encode(&self.update_id(plan, cluster), &values).ok()
            }
            AttackerOutput::Nothing => None,
        };
        self.peers[cluster].update = bytes.map(Into::into);
        let decoded = self.decode(cluster, plan);
        let record = &mut self.peers[cluster].record;
        match decoded {
            None => record.fate = PeerStatus::Silent,
            Some(Err(error)) => {
                (record.fate, record.why) =
                    (PeerStatus::Rejected, Some(error_chain::one_line(&error)));
            }
            Some(Ok(_)) => {}
        }
        Ok(())
    }

    fn encode(&self, id: &UpdateId, values: &[f32]) -> Result<Vec<u8>, codec::Error> {
        let layout = &self.fragments[id.fragment as usize].layout;
        codec::encode(self.codec.as_ref(), layout, id, &mut values.to_vec())
    }

    /// The values of a cluster's update, if it has one.
    fn decode(
        &self,
        cluster: usize,
        plan: &ExchangePlan,
    ) -> Option<Result<Vec<f32>, codec::Error>> {
        let (id, bytes) = (self.update_id(plan, cluster), self.peers[cluster].update.as_ref()?);
        let layout = &self.fragments[id.fragment as usize].layout;
        Some(Update::parse(bytes, self.codec.as_ref(), layout, &id).and_then(|it| it.to_dense()))
    }
}

fn as_known(update: &DenseUpdate) -> KnownUpdate<'_> {
    KnownUpdate { cluster: update.cluster, update: &update.values }
}
