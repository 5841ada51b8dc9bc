//! Selects the updates to include, aggregates them, and applies the outer step.

use std::sync::Arc;

use super::compute::merge;
use super::{Decision, Entry, ExchangeInfo, Simulation};
use crate::codec::{Codes, Update};
use crate::crypto::PeerId;
use crate::diloco::{AggregatedRound, OuterStepStats, Received, aggregate_groups};
use crate::simulate::Error;
use crate::simulate::network::ClosedRound;
use crate::simulate::objective::Objective;
use crate::simulate::results::PeerStatus;
use crate::{diloco, error_chain};

/// The result of an exchange.
#[derive(Clone, Debug, Default)]
pub struct OuterStepOutcome {
    /// The outer step, if there was one.
    pub moved: Option<OuterStepStats>,
    /// The reason if there was no outer step.
    pub skipped: Option<String>,
    /// The reason if training cannot continue.
    pub diverged: Option<String>,
}

impl<O: Objective> Simulation<'_, O> {
    /// Checks every update, aggregates those that count, and updates the outer weights.
    pub(super) fn aggregate_round(
        &mut self,
        info: &ExchangeInfo,
        entries: &mut [Entry],
        closed: &ClosedRound,
    ) -> Result<OuterStepOutcome, Error> {
        for entry in entries.iter_mut().filter(|entry| entry.bytes.is_some()) {
            if !closed.counted.contains(&entry.peer) {
                entry.record.fate = PeerStatus::Straggler;
            }
        }
        let there = entries.iter().filter(|entry| closed.counted.contains(&entry.peer));
        let all = self.received(there);
        let (codec, about) = (self.codec.clone(), self.update_id(info));
        let (codec, layout) = (codec.as_ref(), &self.fragments[info.fragment].layout);
        let groups = self.group_identities(info, entries);
        let (rule, limits) = (&self.aggregator, self.limits());
        let aggregated = aggregate_groups(rule, limits, &about, codec, layout, &all, &groups);
        let mut result = OuterStepOutcome::default();
        let mut outer = Arc::clone(&self.outers[info.fragment]);
        let (mut moved, mut aggregate) = (OuterStepStats::NONE, None);
        match aggregated {
            Ok(aggregated) => {
                self.compare(info, entries, &all, &aggregated)?;
                record_outcomes(entries, &aggregated);
                match Arc::make_mut(&mut outer).step(&self.settings, &aggregated.aggregate) {
                    Ok(step) => (moved, result.moved) = (step, Some(step)),
                    Err(error) => result.diverged = Some(error.to_string()),
                }
                aggregate = Some(aggregated.aggregate);
            }
            Err(diloco::Error::Aggregate { source, .. }) => {
                result.skipped = Some(source.to_string());
                self.reject_invalid(info, entries, &all);
            }
            Err(error) => return Err(error.into()),
        }
        if result.moved.is_none() {
            outer = Arc::clone(&self.outers[info.fragment]);
            Arc::make_mut(&mut outer).skip_outer_step();
            aggregate = None;
        }
        self.take_back(info, entries, result.moved.is_none())?;
        self.previous[info.fragment] =
            if self.attackers.is_empty() { None } else { aggregate.clone() };
        let aggregate = aggregate.filter(|_| self.scenario.scenario.replicas);
        let decision = Decision { fragment: info.fragment, outer, moved, aggregate };
        self.decide(info, decision)?;
        Ok(result)
    }

    /// Checks that every member gets the same aggregate when it uses its own order of updates.
    fn compare(
        &self,
        info: &ExchangeInfo,
        entries: &[Entry],
        all: &[Received],
        expected: &AggregatedRound,
    ) -> Result<(), Error> {
        if !self.scenario.scenario.replicas {
            return Ok(());
        }
        let (codec, layout) = (self.codec.as_ref(), &self.fragments[info.fragment].layout);
        let groups = self.group_identities(info, entries);
        for entry in entries.iter().filter(|entry| entry.is_member()) {
            let mut order = all.to_vec();
            order.rotate_left(entry.peer % all.len().max(1));
            let (rule, limits) = (&self.aggregator, self.limits());
            let about = self.update_id(info);
            let own = aggregate_groups(rule, limits, &about, codec, layout, &order, &groups)?;
            let bits = |aggregated: &AggregatedRound| -> Vec<u32> {
                aggregated.aggregate.iter().map(|x| x.to_bits()).collect()
            };
            if bits(&own) != bits(expected) {
                let (exchange, cluster) = (info.number, entry.peer);
                return Err(Error::Differs { exchange, cluster, what: "an aggregate" });
            }
        }
        Ok(())
    }

    /// Without an aggregate: marks the updates that are not valid.
    fn reject_invalid(&self, info: &ExchangeInfo, entries: &mut [Entry], all: &[Received]) {
        let layout = &self.fragments[info.fragment].layout;
        let (about, mut codes) = (self.update_id(info), Codes::default());
        for Received { peer, bytes, .. } in all {
            let checked =
                Update::parse(bytes, self.codec.as_ref(), layout, &about.with_author(*peer))
                    .and_then(|u| {
                        (0..layout.blocks().len()).try_for_each(|i| u.block(i, &mut codes))
                    });
            if let Err(error) = checked {
                reject(entries, *peer, &error);
            }
        }
    }

    /// The sender of an excluded update keeps it for its next one. If no update is included, the
    /// next ones contain it anyway, because all clusters continue from the same weights.
    fn take_back(
        &mut self,
        info: &ExchangeInfo,
        entries: &[Entry],
        is_skipped: bool,
    ) -> Result<(), Error> {
        for entry in entries.iter().filter(|entry| entry.is_own) {
            let counts = entry.record.fate == PeerStatus::Counted;
            match &mut self.peers[entry.peer].cluster {
                Some(cluster) if is_skipped => cluster.drop_update(info.fragment)?,
                Some(cluster) if !counts => cluster.take_back(info.fragment)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// All clusters apply the decision, now or after some more steps.
    fn decide(&mut self, info: &ExchangeInfo, decision: Decision) -> Result<(), Error> {
        if self.overlaps(info) {
            self.pending = Some(decision);
            return Ok(());
        }
        for peer in self.peers.iter_mut().filter(|peer| peer.is_active()) {
            if let Some(cluster) = &mut peer.cluster {
                merge(cluster, Some(&decision), info.number)?;
            }
        }
        self.outers[decision.fragment] = decision.outer;
        Ok(())
    }
}

/// Records what the rule did with every update, and which ones were not valid.
fn record_outcomes(entries: &mut [Entry], aggregated: &AggregatedRound) {
    for (peer, why) in &aggregated.rejected {
        reject(entries, *peer, why);
    }
    for share in &aggregated.outcome.peers {
        if let Some(entry) = of(entries, share.peer) {
            entry.record.norm = Some(share.norm);
            entry.record.clip = Some(share.clip);
            entry.record.weight = share.weight;
        }
    }
}

fn reject(entries: &mut [Entry], peer: PeerId, why: &dyn std::error::Error) {
    if let Some(entry) = of(entries, peer) {
        entry.record.fate = PeerStatus::Rejected;
        entry.record.why = Some(error_chain::one_line(why));
    }
}

fn of(entries: &mut [Entry], peer: PeerId) -> Option<&mut Entry> {
    entries.iter_mut().find(|entry| PeerId::from_index(entry.peer as u64) == peer)
}
