//! Groups of attackers: what they know, and how their updates are encoded.

use std::collections::BTreeSet;
use std::fmt;

use super::{Entry, ExchangeInfo, Simulation};
use crate::aggregate::{Aggregator, RoundLimits};
use crate::codec;
use crate::codec::{Codec, Layout, UpdateId};
use crate::crypto::PeerId;
use crate::diloco::{Fragment, Received, aggregate_groups};
use crate::simulate::Error;
use crate::simulate::attack::{Attack, AttackerOutput, AttackerView, KnownUpdate, Training};
use crate::simulate::objective::Objective;
use crate::simulate::results::PeerStatus;
use crate::simulate::scenario::Scenario;

/// The attackers of one group. The attack on each fragment has its own memory.
pub struct AttackerGroup {
    group: usize,
    /// By fragment.
    attacks: Vec<Box<dyn Attack>>,
}

impl fmt::Debug for AttackerGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AttackerGroup").field("group", &self.group).finish_non_exhaustive()
    }
}

/// All groups of attackers of a scenario.
pub fn attacker_groups(
    scenario: &Scenario,
    fragments: &[Fragment],
) -> Result<Vec<AttackerGroup>, Error> {
    let mut attackers = Vec::new();
    for (group, config) in scenario.clusters.iter().enumerate() {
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

/// The real rule, for attackers that try strengths.
struct Trial<'a> {
    aggregator: &'a Aggregator,
    limits: RoundLimits,
    codec: &'a dyn Codec,
    layout: &'a Layout,
    about: UpdateId,
    /// The encoded honest updates.
    honest: Vec<Received>,
    /// The attackers and their stakes.
    colluders: Vec<(PeerId, u64)>,
    groups: Vec<BTreeSet<PeerId>>,
}

impl Trial<'_> {
    fn encode(&self, colluder: usize, values: &[f32], round: u64) -> Vec<u8> {
        let about = UpdateId { round, author: self.colluders[colluder].0, ..self.about };
        // Values that are not finite cannot be encoded. No cluster would accept them.
        codec::encode(self.codec, self.layout, &about, &mut values.to_vec()).unwrap_or_default()
    }

    /// The aggregate of the honest updates and these.
    fn aggregate(&self, updates: &[&[f32]]) -> Option<Vec<f32>> {
        let mut received = self.honest.clone();
        for (i, (&(peer, weight), values)) in self.colluders.iter().zip(updates).enumerate() {
            let bytes = self.encode(i, values, self.about.round).into();
            received.push(Received { peer, weight, bytes });
        }
        aggregate_groups(
            self.aggregator,
            self.limits,
            &self.about,
            self.codec,
            self.layout,
            &received,
            &self.groups,
        )
        .ok()
        .map(|aggregated| aggregated.aggregate)
    }
}

impl<O: Objective> Simulation<'_, O> {
    /// What the members of a group of attackers send.
    pub(super) fn send_attacks(
        &mut self,
        group: usize,
        info: &ExchangeInfo,
        entries: &mut [Entry],
        honest: &[(usize, Vec<f32>)],
    ) -> Result<(), Error> {
        let of = self.attackers[group].group;
        let is_member = |entry: &Entry| entry.has_work() && self.peers[entry.peer].group == of;
        let members: Vec<usize> = (0..entries.len()).filter(|i| is_member(&entries[*i])).collect();
        if members.is_empty() {
            return Ok(());
        }
        let mut own = Vec::new();
        for &i in &members {
            own.push((entries[i].peer, self.own(entries[i].peer, info)?));
        }
        let fragment = info.fragment;
        let trial = Trial {
            aggregator: &self.aggregator,
            limits: self.limits(),
            codec: self.codec.as_ref(),
            layout: &self.fragments[fragment].layout,
            about: self.update_id(info),
            honest: self.received(entries.iter().filter(|entry| entry.is_own)),
            colluders: own.iter().map(|(cluster, _)| self.identity(*cluster)).collect(),
            groups: self.group_identities(info, entries),
        };
        let view = AttackerView {
            round: info.round,
            fragment: fragment as u32,
            seed: self.scenario.scenario.seed,
            layout: trial.layout,
            weights: self.outers[fragment].weights(),
            honest: &honest.iter().map(as_known).collect::<Vec<_>>(),
            colluders: &own.iter().map(as_known).collect::<Vec<_>>(),
            previous: self.previous[fragment].as_deref(),
            aggregate: &|updates| trial.aggregate(updates),
            encode: &|values, round| trial.encode(0, values, round),
        };
        let sent = self.attackers[group].attacks[fragment].round(&view);
        let about = trial.about;
        for (i, sent) in members.into_iter().zip(sent) {
            let about = about.with_author(self.identity(entries[i].peer).0);
            self.send(info, &mut entries[i], sent, &about)?;
        }
        Ok(())
    }

    /// Updates as the other clusters receive them.
    pub(super) fn received<'e>(&self, entries: impl Iterator<Item = &'e Entry>) -> Vec<Received> {
        let received = |entry: &Entry| {
            let (peer, weight) = self.identity(entry.peer);
            Some(Received { peer, weight, bytes: entry.bytes.clone()? })
        };
        entries.filter_map(received).collect()
    }

    /// The identity of a cluster, and its stake, which is the weight of its updates.
    fn identity(&self, cluster: usize) -> (PeerId, u64) {
        (PeerId::from_index(cluster as u64), self.peers[cluster].config.stake)
    }

    /// The update that an attacker would send if it were honest, before encoding.
    fn own(&self, number: usize, info: &ExchangeInfo) -> Result<Vec<f32>, Error> {
        let peer = &self.peers[number];
        let trains = peer.config.attack.as_ref().map(|attack| attack.training(info.round));
        let elements = self.fragments[info.fragment].layout.elements();
        let (Some(cluster), true) = (&peer.cluster, trains != Some(Training::None)) else {
            return Ok(vec![0.0; elements]);
        };
        let mut own = cluster.pseudo_gradient(info.fragment)?;
        let decay = self.settings.residual_decay as f32;
        let residual = cluster.residual(info.fragment).values();
        own.iter_mut().zip(residual).for_each(|(u, e)| *u += decay * e);
        Ok(own)
    }

    fn send(
        &mut self,
        info: &ExchangeInfo,
        entry: &mut Entry,
        sent: AttackerOutput,
        about: &UpdateId,
    ) -> Result<(), Error> {
        match sent {
            AttackerOutput::Own => self.send_own_update(info, entry)?,
            AttackerOutput::Bytes(bytes) => entry.bytes = Some(bytes.into()),
            AttackerOutput::Nothing => entry.record.fate = PeerStatus::Silent,
            AttackerOutput::Dense(mut values) => {
                let layout = &self.fragments[info.fragment].layout;
                match codec::encode(self.codec.as_ref(), layout, about, &mut values) {
                    Ok(bytes) => entry.bytes = Some(bytes.into()),
                    Err(error) => {
                        entry.record.fate = PeerStatus::Silent;
                        entry.record.why = Some(error.to_string());
                    }
                }
            }
        }
        Ok(())
    }
}

fn as_known((cluster, update): &(usize, Vec<f32>)) -> KnownUpdate<'_> {
    KnownUpdate { cluster: *cluster, update }
}
