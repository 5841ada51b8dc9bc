//! Follows what the nodes do about the cheaters. What they leave to people, the demo leaves open.

use neuroshard_base::crypto::PeerId;
use neuroshard_base::event::Notice;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::member::{MemberAttack, TrainingAttack};
use neuroshard_node::{NodeStatus, Standing};
use neuroshard_protocol::Offence;

use super::view::report;

/// The cheaters that an audit will expose sooner or later.
pub struct Cheaters {
    pub keys: Vec<PeerId>,
    /// The rollbacks that have been told of, from the first status on.
    rollbacks: Option<usize>,
}

impl Cheaters {
    pub fn new(genesis: &Genesis, attacks: &[Option<MemberAttack>]) -> Self {
        // The ledger refuses its testimonies, but its training is correct.
        let sleeper = MemberAttack::Training(TrainingAttack::SleepingAuditor);
        let members = genesis.members.iter().zip(attacks);
        let exposed = members.filter(|(member, attack)| {
            attack.is_some_and(|it| it != sleeper) && !member.private && genesis.audit_percent() > 0
        });
        Self { keys: exposed.map(|(member, _)| member.key).collect(), rollbacks: None }
    }

    /// Whether the nodes have done all that they do about them without their operators.
    pub fn are_dealt_with(&self, status: &NodeStatus) -> bool {
        let is_out = |key: &PeerId| status.is_removed(*key) || has_timed_out(status, key);
        self.keys.iter().all(is_out) && status.due_rollback().is_none()
    }

    /// Tells of the rollbacks that are new in `status`.
    pub fn announce_rollbacks(&mut self, status: &NodeStatus) {
        let history = status.model_history();
        let told = self.rollbacks.get_or_insert(history.rollbacks.len());
        for undone in history.rollbacks.iter().skip(*told) {
            let text =
                format!("the nodes have rolled back to round {} by themselves", undone.start);
            report(&Notice::info(text).detail(match history.is_clean(undone.start) {
                true => "that removes all work of the cheater",
                false => "that removes the span which was false, and leaves earlier work in doubt",
            }));
        }
        *told = history.rollbacks.len().max(*told);
    }
}

/// Whether a member is suspended for a timeout, after which only people decide.
pub fn has_timed_out(status: &NodeStatus, key: &PeerId) -> bool {
    let last = status.convictions.iter().rfind(|it| it.id == *key);
    last.is_some_and(|it| it.offence == Offence::TimedOut)
        && status.members.iter().any(|it| it.id == *key && it.standing == Standing::Suspended)
}
