//! The arithmetic of an exchange: a cluster's inner steps and update, and the outer step.

use std::time::Instant;

use super::{Simulation, chain};
use crate::aggregate::{Aggregator, DriftSampler, RoundLimits, UpdateSample};
use crate::codec::{UpdateId, UpdateReader};
use crate::crypto::{Domain, Hash};
use crate::diloco::{AggregatedRound, Cluster, ClusterSetup, Received, StepAssignment};
use crate::protocol::{ClosedExchange, ExchangePlan, SpanId};
use crate::simulate::Error;
use crate::simulate::attack::Training;
use crate::simulate::objective::Objective;
use crate::simulate::results::PeerStatus;
use crate::{diloco, error_chain};

impl<O: Objective> Simulation<'_, O> {
    /// Computes an honest cluster's update, unless that is done. Attackers have theirs already.
    pub(super) fn compute_update(
        &mut self,
        number: usize,
        plan: &ExchangePlan,
    ) -> Result<(), Error> {
        let peer = &self.peers[number];
        if peer.is_honest()
            && peer.record.span_start.is_none()
            && let Some(delta) = self.train(number, plan, Training::Honest)?
        {
            self.contribute(number, plan, delta)?;
        }
        Ok(())
    }

    /// Takes a cluster's inner steps. Returns its pseudo-gradient, unless it has diverged.
    pub(super) fn train(
        &mut self,
        number: usize,
        plan: &ExchangePlan,
        training: Training,
    ) -> Result<Option<Vec<f32>>, Error> {
        let begun = Instant::now();
        let delta = self.inner_steps(number, plan, training);
        self.spent.inner += begun.elapsed();
        self.unless_diverged(number, delta)
    }

    fn inner_steps(
        &mut self,
        number: usize,
        plan: &ExchangePlan,
        training: Training,
    ) -> Result<Vec<f32>, Error> {
        let (id, peer) = (self.update_id(plan, number), &mut self.peers[number]);
        let (fragment, fragments) = (id.fragment as usize, self.fragments.len());
        let cluster = match &mut peer.cluster {
            Some(cluster) => cluster,
            none => none.insert(Cluster::new(ClusterSetup {
                trainer: self.objective.inner(number, plan.first_step)?,
                settings: self.settings.clone(),
                codec: self.codec.clone(),
                job: id.job,
            })),
        };
        let first = *peer.span.get_or_insert(plan.exchange);
        peer.record.span_start = Some(first);
        let data = self.chain.ledger().data_share(plan.exchange, self.chain.member(number));
        let Some(data) = data else { unreachable!("founders have data in every exchange") };
        let (since, batches) = (plan.first_step, data.batches.into());
        let share = StepAssignment {
            peer: data.slot,
            peers: data.slots,
            since,
            first: data.first,
            batches,
        };
        cluster.assign(share, plan.schedule);
        if first == plan.exchange {
            cluster.restart(SpanId { first, author: id.author }, since, &self.outers)?;
        }
        let mut loss = 0.0;
        for step in 0..plan.steps {
            if first < plan.exchange && step == self.settings.overlap_steps {
                cluster.follow((fragment + fragments - 1) % fragments, &self.outers)?;
            }
            loss += self.objective.step(cluster, training)?;
        }
        peer.record.loss = Some(loss / plan.steps as f64);
        Ok(cluster.pseudo_gradient(fragment, &self.outers)?)
    }

    /// Encodes the pseudo-gradient `delta` as a cluster's update.
    pub(super) fn contribute(
        &mut self,
        number: usize,
        plan: &ExchangePlan,
        mut delta: Vec<f32>,
    ) -> Result<(), Error> {
        let fragment = self.update_id(plan, number).fragment as usize;
        let Some(cluster) = &mut self.peers[number].cluster else { return Ok(()) };
        let encoded = cluster.contribute_delta(plan.exchange, &mut delta).map_err(Error::from);
        let residual_norm = norm(cluster.residual(fragment).iter().copied());
        if let Some(bytes) = self.unless_diverged(number, encoded)? {
            let peer = &mut self.peers[number];
            (peer.update, peer.record.residual_norm) = (Some(bytes.into()), Some(residual_norm));
        }
        Ok(())
    }

    /// The samples of a cluster's update for the nodes' drift monitors, unless it is malformed.
    pub(super) fn sample(&self, number: usize, plan: &ExchangePlan) -> Vec<UpdateSample> {
        let id = self.update_id(plan, number);
        let layout = &self.fragments[id.fragment as usize].layout;
        let sample = |monitor: u64| {
            let bytes = self.peers[number].update.as_deref()?;
            let reader = UpdateReader::open(bytes, self.codec.as_ref(), layout, &id).ok()?;
            let secret = Hash::digest(Domain::DriftSample, &monitor.to_le_bytes());
            DriftSampler::new(secret).read(reader).ok()
        };
        (0..chain::MONITORS as u64).map_while(sample).collect()
    }

    /// Records a divergence, which is a result of the simulation and not a failure.
    fn unless_diverged<T>(
        &mut self,
        number: usize,
        result: Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        match result {
            Err(error) if error.is_divergence() => {
                let record = &mut self.peers[number].record;
                record.fate = PeerStatus::Diverged;
                record.why = Some(error_chain::one_line(&error));
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Takes the outer step of a closed exchange. Returns the norms of the aggregate and of
    /// the step.
    pub(super) fn outer_step(
        &mut self,
        closed: &ClosedExchange,
    ) -> Result<[f64; 2], diloco::Error> {
        let fragment = self.update_id(&closed.plan, 0).fragment as usize;
        let received = self.peers.iter().filter_map(|peer| {
            let accepted = closed.update_from(&chain::id(peer.record.cluster))?;
            let bytes = peer.update.clone()?;
            Some(Received {
                peer: accepted.member,
                weight: accepted.weight,
                scale: accepted.scale,
                bytes,
            })
        });
        let aggregated =
            self.aggregate(&closed.plan, closed.byzantine_weight, &received.collect::<Vec<_>>());
        let AggregatedRound { aggregate, outcome, .. } = aggregated?;
        for peer in &mut self.peers {
            let (record, mut shares) = (&mut peer.record, outcome.peers.iter());
            if let Some(share) = shares.find(|it| it.peer == chain::id(record.cluster)) {
                (record.norm, record.clip) = (Some(share.norm), Some(share.clip));
                record.weight = share.weight;
            }
        }
        let outer = &mut self.outers[fragment];
        let before = outer.weights.clone();
        outer.step(&self.settings, 0, &aggregate);
        let step = before.iter().zip(&outer.weights).map(|(before, after)| before - after);
        let norms = [norm(aggregate.iter().copied()), norm(step)];
        self.previous[fragment] = (!self.attackers.is_empty()).then_some(aggregate);
        Ok(norms)
    }

    /// The aggregate of these updates for an exchange.
    pub(super) fn aggregate(
        &self,
        plan: &ExchangePlan,
        byzantine_weight: u64,
        received: &[Received],
    ) -> Result<AggregatedRound, diloco::Error> {
        let (id, rule) = (self.update_id(plan, 0), Aggregator::new(&self.scenario.aggregate));
        let lr_sum = self.objective.lr_sum(&self.settings, plan);
        let (limits, codec) = (RoundLimits { byzantine_weight, lr_sum }, self.codec.as_ref());
        let layout = &self.fragments[id.fragment as usize].layout;
        diloco::aggregate_round(&rule, limits, &id, codec, layout, received)
    }

    /// The identity of a cluster's update.
    pub(super) fn update_id(&self, plan: &ExchangePlan, number: usize) -> UpdateId {
        let fragments = self.fragments.len() as u64;
        UpdateId {
            job: self.chain.ledger().rules().federation,
            round: plan.exchange / fragments,
            fragment: (plan.exchange % fragments) as u32,
            author: chain::id(number),
        }
    }
}

fn norm(values: impl Iterator<Item = f32>) -> f64 {
    values.fold(0.0, |sum, x| sum + f64::from(x) * f64::from(x)).sqrt()
}
