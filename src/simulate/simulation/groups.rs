//! Hierarchical aggregation: updates stay within a group, and groups exchange their aggregates.

use std::collections::BTreeSet;

use super::{Entry, ExchangeInfo, Simulation};
use crate::crypto::PeerId;
use crate::simulate::network::{CloseCondition, ClosedRound, DrawPurpose, Upload, exchange};
use crate::simulate::objective::Objective;

impl<O: Objective> Simulation<'_, O> {
    /// Assigns the members of an exchange to random groups. There is a single group if
    /// `round.group_size` is 0 or at least the number of members.
    pub(super) fn groups(&self, info: &ExchangeInfo, entries: &[Entry]) -> Vec<Vec<usize>> {
        let members = entries.iter().filter(|entry| entry.is_member()).map(|entry| entry.peer);
        let mut members: Vec<usize> = members.collect();
        let size = self.scenario.round.group_size;
        if size == 0 || members.len() <= size {
            return vec![members];
        }
        let draw = info.rng.address(DrawPurpose::Groups, 0);
        for i in (1..members.len()).rev() {
            let index = draw.index + i as u64;
            members.swap(i, draw.with_index(index).below(i as u64 + 1) as usize);
        }
        let count = members.len().div_ceil(size);
        let mut groups = vec![Vec::new(); count];
        members.into_iter().enumerate().for_each(|(i, member)| groups[i % count].push(member));
        groups.iter_mut().for_each(|group| group.sort_unstable());
        groups
    }

    /// The identities of the members of every group.
    pub(super) fn group_identities(
        &self,
        info: &ExchangeInfo,
        entries: &[Entry],
    ) -> Vec<BTreeSet<PeerId>> {
        let identities = |group: Vec<usize>| {
            group.into_iter().map(|cluster| PeerId::from_index(cluster as u64)).collect()
        };
        self.groups(info, entries).into_iter().map(identities).collect()
    }

    /// Sends every update to the members of its group, and then every group's aggregate to all
    /// others.
    ///
    /// All members of a group have its aggregate, which has the size of an update. The i-th members
    /// of all groups exchange these, so the load is even.
    pub(super) fn transmit_in_groups(
        &self,
        info: &ExchangeInfo,
        groups: &[Vec<usize>],
        sending: &[Upload],
        closing: impl Fn(usize) -> CloseCondition,
    ) -> ClosedRound {
        let clusters = self.peers.len();
        let mut whole = ClosedRound {
            at: self.opened,
            counted: Vec::new(),
            complete: vec![None; clusters],
            up_bytes: vec![0; clusters],
            down_bytes: vec![0; clusters],
        };
        for group in groups {
            let own: Vec<_> =
                sending.iter().filter(|sent| group.contains(&sent.cluster)).copied().collect();
            add(&mut whole, exchange(&self.net, group, &own, &closing(group.len()), info.rng));
        }
        let bytes = sending.iter().map(|sent| sent.bytes).max().unwrap_or(0);
        let (updates, rows) = (whole.clone(), groups.iter().map(Vec::len).min().unwrap_or(0));
        for row in 0..rows {
            // Larger groups have more than one member in some rows. Only the first one sends.
            let in_row = |group: &Vec<usize>| {
                group.iter().copied().skip(row).step_by(rows).collect::<Vec<_>>()
            };
            let mut members: Vec<usize> = groups.iter().flat_map(in_row).collect();
            members.sort_unstable();
            let first = |group: &Vec<usize>| {
                let cluster = group[row];
                let ready = updates.complete[cluster].unwrap_or(updates.at);
                Upload { cluster, ready, bytes }
            };
            let sending: Vec<Upload> = groups.iter().map(first).collect();
            let all = CloseCondition {
                opened: self.opened,
                deadline: None,
                enough: sending.len(),
                reach: members.len(),
            };
            let sent = exchange(&self.net, &members, &sending, &all, info.rng);
            add(&mut whole, ClosedRound { counted: Vec::new(), ..sent });
        }
        whole.counted.sort_unstable();
        whole
    }
}

/// Adds what happened in some groups at the same time, or after it.
fn add(whole: &mut ClosedRound, part: ClosedRound) {
    whole.at = whole.at.max(part.at);
    whole.counted.extend(part.counted);
    let complete = whole.complete.iter_mut().zip(part.complete);
    complete.for_each(|(whole, part)| *whole = (*whole).max(part));
    whole.up_bytes.iter_mut().zip(part.up_bytes).for_each(|(sum, bytes)| *sum += bytes);
    whole.down_bytes.iter_mut().zip(part.down_bytes).for_each(|(sum, bytes)| *sum += bytes);
}
