//! **I9 (clean weights).** The ledger calls weights clean exactly if they have no work in doubt.
//! Without the operators, the federation rolls back only to remove work of an author that has lost
//! to a proof or conceded, and by at most a tenth of the run.

use neuroshard_protocol::{Amendment, Conviction, Ledger, LedgerEvent, Offence, Payload, Seat};

use super::super::world::World;

/// The rounds that may close between the last backing and the acceptance or a withdrawal.
const ROUNDS_OF_A_VOTE: u64 = 2;

/// All work of `seat` before the round `end`.
struct Doubted {
    seat: Seat,
    end: u64,
    is_proven: bool,
}

#[derive(Default)]
pub struct Rollbacks {
    doubted: Vec<Doubted>,
}

impl Rollbacks {
    pub fn check_block(&mut self, world: &World, before: &Ledger, events: &[LedgerEvent]) {
        let seat = |key| world.ledger.members().by_key(key).or(before.members().by_key(key));
        let spans = before.spans().iter();
        let mut disputes =
            Vec::from_iter(spans.flat_map(|(_, it)| it.disputes().map(|(by, _)| [it.seat, by])));
        let mut open = before.open_round();
        let mut is_automatic = false;
        for event in events {
            match event {
                LedgerEvent::SpanChallenged { span, auditor, .. } => {
                    let author = before.spans().get(span).unwrap().seat;
                    disputes.push([author, before.members().by_key(auditor).unwrap().seat]);
                }
                &LedgerEvent::Convicted(Conviction { seat, offence, .. }) => {
                    use Offence::{Conceded, FalseTraining, FalseUpdate};
                    let is_proven = matches!(offence, FalseTraining | FalseUpdate | Conceded);
                    if is_proven || disputes.iter().any(|[author, _]| *author == seat) {
                        self.doubted.push(Doubted { seat, end: open, is_proven });
                    }
                    disputes.retain(|parties| !parties.contains(&seat));
                }
                LedgerEvent::Reinstated { member } => {
                    self.doubted.retain(|it| it.is_proven || it.seat != seat(member).unwrap().seat);
                }
                LedgerEvent::Amended { id, .. } => {
                    is_automatic = !world.operators.authorized.contains(id);
                    let amendment = amendments(world, before).find(|it| it.id() == *id).unwrap();
                    self.doubted.retain(|it| !amendment.keep.contains_key(&it.seat));
                }
                LedgerEvent::RoundClosed { .. } => open += 1,
                &LedgerEvent::RolledBack { cancelled, to } => {
                    open += 1;
                    if is_automatic {
                        self.check_rollback(world, before, cancelled, to);
                    }
                }
                _ => {}
            }
        }
        let Some(history) = world.ledger.model_history() else { return };
        for end in world.ledger.restore_points().keys().copied().chain([open]) {
            let is_clean = self.doubted.iter().all(|it| !it.is_in(world, end, 0));
            assert_eq!(history.is_clean(end), is_clean, "I9: the weights before round {end}");
        }
    }

    fn check_rollback(&self, world: &World, before: &Ledger, cancelled: u64, to: u64) {
        let accepted = world.ledger.proposals().accepted();
        assert!(accepted.contains(&Amendment::rollback(to).id()), "I9: it changes more");
        let had = world.truth.rounds_in_weights(cancelled);
        let has = world.truth.rounds_in_weights(to);
        assert!(has.is_subset(&had), "I9: a rollback to {to} restores rounds that were undone");
        let removes_fraud =
            self.doubted.iter().any(|it| it.is_proven && it.is_in(world, cancelled, to));
        assert!(removes_fraud, "I9: a rollback to {to} removes no work of a proven cheater");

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

impl Doubted {
    /// Whether the weights before round `end` have some of it from the round `first` on.
    fn is_in(&self, world: &World, end: u64, first: u64) -> bool {
        let rounds = world.truth.rounds_in_weights(end).into_iter();
        let rounds = rounds.filter(|round| (first..self.end).contains(round));
        let mut updates = rounds.flat_map(|round| &world.truth.closed[round as usize].updates);
        updates.any(|update| update.seat == self.seat)
    }
}

/// The amendments that the newest block can have accepted.
fn amendments<'a>(world: &'a World, before: &'a Ledger) -> impl Iterator<Item = &'a Amendment> {
    let backed = world.chain.last_block().transactions.iter().filter_map(|it| match &it.payload {
        Payload::Back { amendment, .. } => Some(&**amendment),
        _ => None,
    });
    before.proposals().iter().map(|proposal| &proposal.amendment).chain(backed)
}
