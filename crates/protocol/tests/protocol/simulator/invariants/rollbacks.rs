//! **I9 (rollbacks).** Without the operators, the federation rolls back only to remove an update
//! that was proven false or conceded, and by at most a tenth of the run.

use std::collections::BTreeSet;

use neuroshard_protocol::{Amendment, Ledger, LedgerEvent, Offence};

use super::super::world::World;

/// The rounds that may close between the last backing and the acceptance or a withdrawal.
const ROUNDS_OF_A_VOTE: u64 = 2;

#[derive(Default)]
pub struct Rollbacks {
    false_rounds: BTreeSet<u64>,
}

impl Rollbacks {
    pub fn check_block(&mut self, world: &World, before: &Ledger, events: &[LedgerEvent]) {
        let mut is_automatic = false;
        for event in events {
            match *event {
                LedgerEvent::Convicted(it) => {
                    use Offence::{Conceded, FalseTraining, FalseUpdate};
                    if matches!(it.offence, FalseTraining | FalseUpdate | Conceded) {
                        self.false_rounds.insert(it.round);
                    }
                }
                LedgerEvent::Amended { id, .. } => {
                    is_automatic = !world.operators.authorized.contains(&id);
                }
                LedgerEvent::RolledBack { cancelled, to } if is_automatic => {
                    self.check_rollback(world, before, cancelled, to);
                }
                _ => {}
            }
        }
    }

    fn check_rollback(&self, world: &World, before: &Ledger, cancelled: u64, to: u64) {
        let accepted = world.ledger.proposals().accepted();
        assert!(accepted.contains(&Amendment::rollback(to).id()), "I9: it changes more");
        let had = world.truth.rounds_in_weights(cancelled);
        let has = world.truth.rounds_in_weights(to);
        assert!(has.is_subset(&had), "I9: a rollback to {to} restores rounds that were undone");
        let removes_fraud = had.difference(&has).any(|round| self.false_rounds.contains(round));
        assert!(removes_fraud, "I9: a rollback to {to} removes no false update");

        let undone = had.difference(&has).map(|round| &world.truth.closed[*round as usize]);
        let trained = Vec::from_iter(undone.map(|closed| {
            let invited = closed.updates.iter().filter(|update| update.place.is_none());
            invited.map(|it| u64::from(it.receipt.batches) * closed.plan.steps).sum::<u64>()
        }));
        let during_vote = ROUNDS_OF_A_VOTE * trained.iter().max().unwrap();
        let batches = before.rounds().counted_batches() - world.ledger.rounds().counted_batches();
        let most = before.charter().total_batches / 10 + during_vote;
        assert!(batches <= most, "I9: a rollback undoes {batches} batches, and not at most {most}");
    }
}
