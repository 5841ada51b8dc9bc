//! Which machines keep failing, and so get layers only if the others do not suffice.
//!
//! A failure is a crash, a stall or a local error of a machine that has layers. The count belongs
//! to its [`MachineId`], so a new process or connection does not reset it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::{Candidate, MachineId};

/// How often each machine has failed in a row.
#[derive(Debug, Default)]
pub(super) struct FailureCounts(BTreeMap<MachineId, u32>);

impl FailureCounts {
    pub fn get(&self, machine: MachineId) -> u32 {
        self.0.get(&machine).copied().unwrap_or(0)
    }

    pub fn add(&mut self, machine: MachineId) {
        self.0.insert(machine, self.get(machine).saturating_add(1));
    }

    /// Counts the machines that a formation has `lost`. If several are, and no other connection has
    /// lasted, the outage was probably the leader's.
    pub fn add_lost(&mut self, lost: &[MachineId], has_lasting_connection: bool) {
        if lost.len() == 1 || has_lasting_connection {
            for &machine in lost {
                self.add(machine);
            }
        }
    }

    /// Notes that a machine has done useful work, after holding its layers for `uptime`. A short
    /// one proves nothing: every crash costs the others far more than that.
    pub fn note_work(&mut self, machine: MachineId, uptime: Duration) {
        if uptime >= STEADY_UPTIME {
            self.clear(machine);
        }
    }

    pub fn clear(&mut self, machine: MachineId) {
        self.0.remove(&machine);
    }

    /// The unreliable machines, with their counts.
    pub fn unreliable(&self) -> BTreeMap<MachineId, u32> {
        let unreliable = self.0.iter().filter(|(_, count)| **count >= MAX_FAILURES);
        unreliable.map(|(machine, count)| (*machine, *count)).collect()
    }
}

impl Candidate {
    /// Whether it may get layers although the others suffice.
    pub fn is_reliable(&self) -> bool {
        self.failures < MAX_FAILURES
    }
}

/// The `machines`, without the unreliable ones that it takes no more than the rest to `suffice`.
/// Those that have failed most often are left out first.
pub fn without_unreliable(
    machines: &[Candidate],
    suffice: impl Fn(&[Candidate]) -> bool,
) -> Vec<Candidate> {
    let mut unreliable = Vec::from_iter(machines.iter().filter(|it| !it.is_reliable()));
    unreliable.sort_by_key(|machine| Reverse(machine.failures));
    let mut kept = machines.to_vec();
    for machine in unreliable {
        let rest = Vec::from_iter(kept.iter().filter(|it| it.id != machine.id).cloned());
        if suffice(&rest) {
            kept = rest;
        }
    }
    kept
}

/// What follows the description of a placement, for each unreliable one of the `machines`.
pub fn describe_unreliable(machines: &[Candidate]) -> String {
    let describe = |Candidate { offer, failures, .. }: &Candidate| {
        format!(
            "; {} has failed {failures} times in a row, and gets no layers while the others \
             suffice",
            offer.name
        )
    };
    machines.iter().filter(|it| !it.is_reliable()).map(describe).collect()
}

/// A machine that keeps failing must not keep the others from training.
pub(super) const MAX_FAILURES: u32 = 3;
const STEADY_UPTIME: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::PeerId;

    use super::*;
    use crate::network::Offer;

    /// The indices of the machines that are kept, of these with their memory and their failures.
    fn kept(needed_bytes: u64, machines: &[(u64, u32)]) -> Vec<u32> {
        let machine = |(index, &(bytes, failures)): (u32, &(u64, u32))| {
            let identity = MachineId(index);
            let offer =
                Offer { name: "a".into(), identity, budget: bytes.into(), flops_per_s: 1.0 };
            let id = PeerId::from_index(index.into());
            Candidate { failures, ..Candidate::new(id, offer, 0.0, 1.0) }
        };
        let machines = Vec::from_iter((0..).zip(machines).map(machine));
        let suffice = |machines: &[Candidate]| {
            machines.iter().map(|it| it.offer.budget.bytes).sum::<u64>() >= needed_bytes
        };
        without_unreliable(&machines, suffice).iter().map(|it| it.offer.identity.0).collect()
    }

    #[test]
    fn an_unreliable_machine_is_used_only_if_it_is_needed() {
        assert_eq!(kept(2, &[(1, 0), (1, 0), (9, 2)]), [0, 1, 2]);
        assert_eq!(kept(2, &[(1, 0), (1, 0), (9, 3)]), [0, 1]);
        assert_eq!(kept(3, &[(1, 0), (1, 0), (9, 3)]), [0, 1, 2]);
        // Of two that would do, the one that has failed less.
        assert_eq!(kept(3, &[(1, 0), (9, 4), (9, 3)]), [0, 2]);
        assert_eq!(kept(3, &[(1, 0), (9, 4), (9, 5)]), [0, 1]);
        assert_eq!(kept(5, &[(1, 0), (9, 7), (1, 3)]), [0, 1]);
        // The pool says what it lacks with all of them.
        assert_eq!(kept(99, &[(1, 0), (9, 4), (9, 5)]), [0, 1, 2]);
    }

    #[test]
    fn only_steady_work_ends_a_row_of_failures() {
        let [flaky, other] = [1, 2].map(MachineId);
        let mut counts = FailureCounts::default();
        for _ in 0..MAX_FAILURES {
            assert!(counts.unreliable().is_empty());
            counts.note_work(flaky, STEADY_UPTIME / 2);
            counts.note_work(other, STEADY_UPTIME);
            counts.add_lost(&[flaky], false);
        }
        assert_eq!(counts.unreliable(), [(flaky, MAX_FAILURES)].into());
        counts.note_work(flaky, STEADY_UPTIME);
        assert_eq!(counts.get(flaky), 0);
    }

    #[test]
    fn an_outage_of_the_leader_is_no_failure_of_the_others() {
        let both = [1, 2].map(MachineId);
        let mut counts = FailureCounts::default();
        counts.add_lost(&both, false);
        assert_eq!(both.map(|it| counts.get(it)), [0, 0]);
        counts.add_lost(&both, true);
        assert_eq!(both.map(|it| counts.get(it)), [1, 1]);
    }
}
