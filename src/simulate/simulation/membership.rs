//! Membership changes: clusters that join, recover and leave.

use std::sync::Arc;

use super::peer::Phase;
use super::{ExchangeInfo, Simulation};
use crate::crypto::PeerId;
use crate::diloco::{Cluster, ClusterSetup, InnerTrainer, OuterStepStats, StepAssignment};
use crate::simulate::Error;
use crate::simulate::objective::Objective;

impl<O: Objective> Simulation<'_, O> {
    /// Before an exchange, clusters join, recover and leave. New clusters get the outer state of
    /// the others.
    pub(super) fn arrive(&mut self, info: &ExchangeInfo) -> Result<(), Error> {
        for number in 0..self.peers.len() {
            let peer = &mut self.peers[number];
            if peer.config.leave_round.is_some_and(|leave| leave <= info.number) {
                (peer.phase, peer.cluster) = (Phase::Left, None);
                continue;
            }
            let comes = match peer.phase {
                Phase::NotJoined => peer.config.join_round <= info.number,
                Phase::Down { until } => until <= self.opened,
                Phase::Active | Phase::Left => false,
            };
            if comes {
                self.enter(number, info)?;
            }
        }
        Ok(())
    }

    fn enter(&mut self, number: usize, info: &ExchangeInfo) -> Result<(), Error> {
        let mut cluster = match self.peers[number].cluster.take() {
            Some(cluster) => cluster,
            None => self.cluster(number, info.from)?,
        };
        if self.outers.is_empty() {
            self.outers = (0..cluster.fragments()).map(|p| cluster.outer(p).clone()).collect();
        }
        for (fragment, outer) in self.outers.iter().enumerate() {
            if outer.round() > cluster.outer(fragment).round() {
                cluster.adopt(fragment, Arc::clone(outer), OuterStepStats::NONE)?;
            }
        }
        cluster.skip(info.from.saturating_sub(cluster.steps_done()));
        let peer = &mut self.peers[number];
        (peer.phase, peer.cluster, peer.busy) = (Phase::Active, Some(cluster), None);
        (peer.free_at, peer.merge_at) = (self.opened, self.opened);
        peer.timer.start(self.opened);
        Ok(())
    }

    fn cluster(&self, number: usize, step: u64) -> Result<Cluster<O::InnerTrainer>, Error> {
        let peers = self.peers.len() as u64;
        Ok(Cluster::new(ClusterSetup {
            trainer: self.objective.inner(number, step)?,
            settings: self.settings.clone(),
            codec: self.codec.clone(),
            job: self.job,
            peer: PeerId::from_index(number as u64),
            assignment: StepAssignment::new(number as u64, peers),
        })?)
    }

    /// Size of the outer state in bytes. A rejoining cluster must download it.
    pub(super) fn state_bytes(&self) -> u64 {
        let weights: usize = self.fragments.iter().map(|part| part.layout.elements()).sum();
        let copies = if self.settings.momentum > 0.0 { 2 } else { 1 };
        self.net.scaled(4 * copies * weights as u64)
    }
}

/// Deletes what a crash destroys, in addition to the current work.
pub(super) fn destroy<I: InnerTrainer>(
    cluster: &mut Cluster<I>,
    loses: crate::simulate::scenario::CrashLoss,
) -> Result<(), Error> {
    use crate::simulate::scenario::CrashLoss;
    if loses != CrashLoss::Work {
        cluster.forget_residuals();
    }
    if loses == CrashLoss::All {
        cluster.inner_mut().reset_moments()?;
    }
    Ok(())
}
