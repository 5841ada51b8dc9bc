//! A cluster's trainer in virtual time. Its node is always online.

use std::sync::Arc;

use super::timing::crash_after;
use crate::diloco::Cluster;
use crate::simulate::network::{ExchangeRng, Nanos, from_s};
use crate::simulate::results::{PeerRecord, PeerStatus};
use crate::simulate::scenario::{ClusterGroup, Member};

/// A cluster of the scenario.
#[derive(Debug)]
pub struct SimulatedPeer<'a, I> {
    /// Its group.
    pub group: usize,
    /// The settings of its group.
    pub config: &'a ClusterGroup,
    /// Its training state, once it has trained.
    pub cluster: Option<Cluster<I>>,
    /// The first exchange of the span that this state can extend.
    pub span: Option<u64>,
    /// Whether its trainer is alive.
    pub is_running: bool,
    /// What happens to its trainer next, and when.
    pub next: Option<(Nanos, TrainerEvent)>,
    /// When it finished its last update.
    pub ready_at: Nanos,
    /// When it can take the outer step of the last closed exchange.
    pub merge_at: Nanos,
    /// The duration of its inner steps in the open exchange.
    pub compute: Nanos,
    /// Its update for the open exchange, which may be computed ahead of virtual time.
    pub update: Option<Arc<[u8]>>,
    /// Its part in the open exchange.
    pub record: PeerRecord,
}

/// A change in a trainer's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrainerEvent {
    /// It finishes its inner steps.
    Ready,
    /// It crashes.
    Crash,
    /// It is back after a crash.
    Restart,
}

impl<'a, I> SimulatedPeer<'a, I> {
    /// The cluster before the first exchange.
    pub fn new(Member { cluster, group, config }: Member<'a>) -> Self {
        Self {
            group,
            config,
            cluster: None,
            span: None,
            is_running: false,
            next: None,
            ready_at: 0,
            merge_at: 0,
            compute: 0,
            update: None,
            record: PeerRecord::new(cluster, PeerStatus::Down),
        }
    }

    /// Whether it is honest.
    pub fn is_honest(&self) -> bool {
        self.config.attack.is_none()
    }

    /// Starts its inner steps at `start`, and schedules their end or a crash.
    pub fn start(&mut self, start: Nanos, rng: ExchangeRng) {
        let PeerRecord { cluster, crashes, .. } = self.record;
        let crash = crash_after(self.config, cluster, crashes, rng);
        let (after, event) = match crash.filter(|after| *after < self.compute) {
            Some(after) => (after, TrainerEvent::Crash),
            None => (self.compute, TrainerEvent::Ready),
        };
        (self.is_running, self.next) = (true, Some((start.saturating_add(after), event)));
    }

    /// Loses all training state at `now`, and schedules the restart.
    pub fn crash(&mut self, now: Nanos) {
        (self.is_running, self.span) = (false, None);
        self.record.crashes += 1;
        let back = now.saturating_add(from_s(self.config.faults.recover_s));
        self.next = (self.record.crashes < MAX_CRASHES).then_some((back, TrainerEvent::Restart));
    }
}

/// A trainer gives up on an exchange after this many crashes, or a simulation might never end.
const MAX_CRASHES: u64 = 1000;
