//! The timers of a replica.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::protocol::replica::ReplicaTimer;

#[derive(Debug, Default)]
pub(super) struct Timers {
    due: BTreeMap<ReplicaTimer, Duration>,
}

impl Timers {
    /// Sets or resets a timer.
    pub fn set(&mut self, timer: ReplicaTimer, at: Duration) {
        self.due.insert(timer, at);
    }

    pub fn cancel(&mut self, timer: ReplicaTimer) {
        self.due.remove(&timer);
    }

    pub fn cancel_consensus(&mut self) {
        self.due.retain(|timer, _| !matches!(timer, ReplicaTimer::Consensus(_)));
    }

    pub fn next(&self) -> Option<Duration> {
        self.due.values().min().copied()
    }

    /// Removes and returns a timer that has elapsed, the oldest first.
    pub fn take_elapsed(&mut self, now: Duration) -> Option<ReplicaTimer> {
        let next = self.due.iter().min_by_key(|(_, at)| **at);
        let timer = next.filter(|(_, at)| **at <= now).map(|(timer, _)| *timer)?;
        self.due.remove(&timer);
        Some(timer)
    }
}
