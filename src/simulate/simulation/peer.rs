//! A cluster in virtual time.

use crate::diloco::Cluster;
use crate::simulate::network::{Connection, Nanos, NetworkModel, from_ms};
use crate::simulate::scenario::{ClusterGroup, NetworkConfig, Scenario};

/// A cluster of the scenario.
#[derive(Debug)]
pub struct SimulatedPeer<'a, I> {
    /// Its group.
    pub group: usize,
    /// The settings of its group.
    pub config: &'a ClusterGroup,
    /// Whether it takes part.
    pub phase: Phase,
    /// `None` before it joins and after it leaves.
    pub cluster: Option<Cluster<I>>,
    /// When it can continue to compute.
    pub free_at: Nanos,
    /// When it has all updates for the aggregate that it must apply next.
    pub merge_at: Nanos,
    /// If its steps ended after the exchange closed: when they end.
    pub busy: Option<Nanos>,
    /// Its computing time.
    pub timer: ComputeTimer,
}

/// Whether a cluster takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// It has not joined.
    NotJoined,
    /// It takes part.
    Active,
    /// It has crashed.
    Down {
        /// When it will be back.
        until: Nanos,
    },
    /// It has left.
    Left,
}

/// Computing time and total time of a cluster.
#[derive(Clone, Debug, Default)]
pub struct ComputeTimer {
    /// Time is counted up to here.
    mark: Nanos,
    /// Intervals of computing that are not counted yet.
    computing: Vec<[Nanos; 2]>,
}

impl ComputeTimer {
    /// Counts from time `at` on.
    pub fn start(&mut self, at: Nanos) {
        (self.mark, self.computing) = (at, Vec::new());
    }

    /// Adds an interval of computing.
    pub fn compute(&mut self, from: Nanos, to: Nanos) {
        self.computing.push([from, to]);
    }

    /// Removes the intervals that are not counted yet: their work was lost.
    pub fn forget(&mut self) {
        self.computing.clear();
    }

    /// Counts up to time `at`. Returns nanoseconds of computing, and in total.
    pub fn count(&mut self, at: Nanos) -> [u128; 2] {
        let at = at.max(self.mark);
        let mut computed = 0;
        for [from, to] in &mut self.computing {
            computed += u128::from((*to).min(at).saturating_sub(*from));
            *from = (*from).max(at.min(*to));
        }
        self.computing.retain(|[from, to]| from < to);
        let all = u128::from(at - self.mark);
        self.mark = at;
        [computed, all]
    }
}

impl<I> SimulatedPeer<'_, I> {
    /// Whether it is honest.
    pub fn is_honest(&self) -> bool {
        self.config.attack.is_none()
    }

    /// Whether it takes part.
    pub fn is_active(&self) -> bool {
        self.phase == Phase::Active
    }
}

/// The clusters of a scenario, before the first exchange.
pub fn peers<I>(scenario: &Scenario) -> Vec<SimulatedPeer<'_, I>> {
    let mut all = Vec::new();
    for member in scenario.members() {
        all.push(SimulatedPeer {
            group: member.group,
            config: member.config,
            phase: Phase::NotJoined,
            cluster: None,
            free_at: 0,
            merge_at: 0,
            busy: None,
            timer: ComputeTimer::default(),
        });
    }
    all
}

/// The network of a scenario's clusters.
pub fn net(scenario: &Scenario) -> NetworkModel {
    let links = scenario.members().map(|member| link(&scenario.network, member.config));
    NetworkModel::new(&scenario.network, links.collect())
}

fn link(network: &NetworkConfig, group: &ClusterGroup) -> Connection {
    let bits = |mbit: f64| (mbit * 1e6).round() as u64;
    Connection {
        up: bits(group.up_mbit.unwrap_or(network.up_mbit)),
        down: bits(group.down_mbit.unwrap_or(network.down_mbit)),
        delay: from_ms(group.delay_ms.unwrap_or(network.delay_ms)),
        loss: group.loss.unwrap_or(network.loss),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computing_is_counted_once_and_only_within_the_time() {
        let mut timer = ComputeTimer::default();
        timer.start(100);
        timer.compute(100, 150);
        timer.compute(160, 250);
        assert_eq!(timer.count(200), [50 + 40, 100]);
        assert_eq!(timer.count(220), [20, 20]);
        assert_eq!(timer.count(400), [30, 180]);
        assert_eq!(timer.count(390), [0, 0]);
        timer.compute(400, 500);
        timer.forget();
        assert_eq!(timer.count(500), [0, 100]);
    }
}
