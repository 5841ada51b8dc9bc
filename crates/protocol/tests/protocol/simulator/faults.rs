//! What goes wrong for honest members: absence, crashes, lost disks and faulty hardware.

use neuroshard_protocol::participant::StoredUpdate;
use neuroshard_protocol::{Amendment, ByzantineFraction, Member};

use super::adversary::{Cheat, back};
use super::links::Item;
use super::scenario::{DAY, MINUTE, Millis, log_uniform, pick};
use super::world::World;

impl World {
    /// Absent trainers start only when those that are present have too little weight for a quorum,
    /// and for the audits after the run. So I4 is tested at the edge of its precondition.
    pub fn start_needed_trainers(&mut self) {
        loop {
            let charter = self.ledger.charter();
            let present = charter.members.shares_where(|member| self.is_present(member));
            let is_enough = !self.ledger.is_finished()
                && charter.byzantine_fraction.is_quorum(present, charter.members.total_shares());
            let mut absent = self.nodes.iter_mut().filter(|node| node.trainer.is_absent());
            let Some(node) = absent.find(|node| !is_enough || !node.is_honest) else { return };
            node.trainer.starts_at = Some(self.now);
        }
    }

    /// Whether a member is honest, and its trainer runs or will.
    fn is_present(&self, member: &Member) -> bool {
        let node = self.node(&member.key);
        node.is_honest
            && !node.trainer.is_absent()
            && !self.ledger.convictions().is_suspended(member.seat)
    }

    /// Strikes a random honest member, for a random time.
    pub fn inject_fault(&mut self) {
        let honest: Vec<_> = self.honest_members().map(|node| node.index).collect();
        let index = pick(&mut self.random, &honest);
        if !self.nodes[index].is_up {
            return;
        }
        let now = self.now;
        let longest = pick(&mut self.random, &[20 * self.scenario.compute_time, 5 * DAY, 5 * DAY]);
        let length =
            log_uniform(&mut self.random, longest as f64 / 300.0, longest as f64) as Millis;
        let member = *self.ledger.members().by_key(&self.nodes[index].id).unwrap();
        let leave = Amendment::removal(member.seat);
        // Two faulty members would name the same state, which hardware does not do.
        let is_first_wrong_state = !self.coverage.contains_key("fault: wrong outer state");
        self.calm_from = self.calm_from.max(now + length);
        let what = match self.random.below(20) {
            0..=2 if self.has_copies(index) => {
                self.nodes[index].lose_disk(now, now + length);
                self.chain.crash(index);
                "fault: lost disk"
            }
            0..=6 => {
                self.crash(index, length);
                "fault: node crash"
            }
            7 if self.is_acceptable(&leave) => {
                self.submit(member.key, back(&self.ledger, leave, true));
                "fault: honest member leaves"
            }
            8 => {
                self.chain.congest(now + length.min(MINUTE));
                "fault: congestion"
            }
            9..=11 => {
                self.nodes[index].trainer.fault = Some(pick(&mut self.random, &Cheat::BIT_FLIPS));
                "fault: bit flip"
            }
            12..=14 if is_first_wrong_state && self.tolerates_wrong_state(&member) => {
                self.nodes[index].trainer.fault = Some(Cheat::OuterState);
                "fault: wrong outer state"
            }
            _ => {
                self.nodes[index].trainer.requeue(now, length);
                "fault: preemption"
            }
        };
        self.count(what);
    }

    /// Stops a node for this long.
    pub fn crash(&mut self, index: usize, length: Millis) {
        self.calm_from = self.calm_from.max(self.now + length);
        self.nodes[index].crash(self.now + length);
        self.chain.crash(index);
    }

    /// Cancels a wrong outer state that has yet to strike, if the others can no longer correct it.
    pub fn keep_faults_tolerable(&mut self) {
        for member in Vec::from_iter(self.ledger.members().iter().copied()) {
            let index = self.node_of[&member.key];
            let is_due = self.nodes[index].trainer.fault == Some(Cheat::OuterState);
            if is_due && !self.tolerates_wrong_state(&member) {
                self.nodes[index].trainer.fault = None;
            }
        }
    }

    /// Whether the other honest trainers have the weight to show this one that its state is wrong.
    fn tolerates_wrong_state(&self, faulty: &Member) -> bool {
        let charter = self.ledger.charter();
        let others =
            charter.members.shares_where(|it| it.seat != faulty.seat && self.is_present(it));
        let fraction = charter.byzantine_fraction;
        fraction == ByzantineFraction::ZERO
            || fraction.is_exceeded_by(others, charter.members.total_shares())
    }

    /// Whether other honest nodes have everything that this one has. No protocol survives the loss
    /// of the last copy.
    fn has_copies(&self, index: usize) -> bool {
        let inventory = &self.nodes[index].inventory;
        let updates = inventory.updates.iter().filter(|(_, it)| **it == StoredUpdate::Valid);
        let snapshots = inventory.snapshots.iter().map(|(n, blob)| Item::Snapshot(*n, *blob));
        let mut items = updates.map(|(key, _)| Item::Update(*key)).chain(snapshots);
        items.all(|item| self.honest_validators().any(|it| it.index != index && it.has(&item)))
    }
}
