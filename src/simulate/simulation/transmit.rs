//! Transmits the updates of an exchange until it closes.

use super::{Entry, ExchangeInfo, Simulation};
use crate::simulate::network::{CloseCondition, ClosedRound, Upload, exchange, from_s};
use crate::simulate::objective::Objective;

impl<O: Objective> Simulation<'_, O> {
    /// Sends every update to every member, or, in groups, to those that need it.
    pub(super) fn transmit(&self, info: &ExchangeInfo, entries: &[Entry]) -> ClosedRound {
        let groups = self.groups(info, entries);
        let sending = entries.iter().filter_map(|entry| {
            let bytes = entry.bytes.as_ref()?.len() as u64;
            Some(Upload { cluster: entry.peer, ready: entry.ready, bytes })
        });
        let sending: Vec<_> = sending.collect();
        let round = &self.scenario.round;
        let deadline = (round.deadline_s > 0.0).then(|| self.opened + from_s(round.deadline_s));
        let closing = |members: usize| {
            let enough = (round.quorum * members as f64).ceil() as usize;
            CloseCondition { opened: self.opened, deadline, enough, reach: enough }
        };
        let mut closed = match &groups[..] {
            [all] => exchange(&self.net, all, &sending, &closing(all.len()), info.rng),
            groups => self.transmit_in_groups(info, groups, &sending, closing),
        };
        if sending.is_empty() {
            // The cluster that was ready last.
            let last = entries.iter().filter(|entry| entry.is_member() || entry.ready > closed.at);
            closed.at = last.map(|entry| entry.ready).fold(closed.at, u64::max);
        }
        closed
    }
}
