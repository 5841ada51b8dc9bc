//! Keeps the [`ModelHistory`], and the restore points from which a cheater's work can be undone.

use super::{Conviction, Ledger};
use crate::{Amendment, ClosedRound, Doubt, ModelHistory, RulesError, Seat};

impl Ledger {
    /// Whose work is in the weights, unless the genesis file has no `federation.model_history`.
    pub fn model_history(&self) -> Option<&ModelHistory> {
        self.model_history.as_ref()
    }

    /// Lets a ledger before the first block keep the history even without that setting, for a
    /// reader of the whole chain. Its roots and its snapshots stay the same.
    pub fn follow_model_history(&mut self) {
        if self.height == 0 {
            self.model_history.get_or_insert_default();
        }
    }

    /// The history that is part of the state.
    pub(crate) fn agreed_history(&self) -> Option<&ModelHistory> {
        self.model_history().filter(|_| self.rules.flags.keeps_model_history)
    }

    /// The newest restore point in the model that is at most `round`. Without one, it is round 0.
    pub fn point_before(&self, history: &ModelHistory, round: u64) -> u64 {
        let mut points = self.restore_points().range(..=round).map(|(point, _)| *point);
        points.rfind(|point| history.descends_from(self.open_round(), *point)).unwrap_or(0)
    }

    /// Whether going back from so many `batches` to the restore point `to` undoes at most a tenth
    /// of the run. No rollback returns a privacy budget, so where that limits the rounds, it must
    /// be a tenth of those too.
    pub(crate) fn is_short_rollback(&self, batches: u64, to: u64) -> bool {
        let kept = self.restore_points().get(&to).map_or(0, |point| point.batches);
        let rounds = self.open_round().saturating_sub(to);
        batches.saturating_sub(kept) <= self.charter.total_batches / 10
            && self.rules.max_rounds.is_none_or(|most| rounds <= most / 10)
    }

    /// The restore points before all work of a member: while that work is in doubt, and while a
    /// proof against it would make the nodes go back there.
    pub(super) fn points_before_members(&self) -> Vec<u64> {
        let Some(history) = self.agreed_history() else { return Vec::new() };
        let open = self.open_round();
        let point = |first| self.point_before(history, first);
        let firsts = self.members().invited().filter_map(|it| history.first_round(it.seat, open));
        let batches = self.rounds.counted_batches();
        let short = firsts.map(point).filter(|to| self.is_short_rollback(batches, *to));
        let doubted = history.doubted_work(open).into_iter().map(|work| point(work.first_round));
        short.chain(doubted).collect()
    }

    /// What an amendment must name to keep the work on `seat`, if the model has some in doubt.
    pub fn doubted_until(&self, seat: Seat) -> Option<u64> {
        let doubted = self.agreed_history()?.doubted_work(self.open_round());
        doubted.iter().filter(|work| work.doubt.seat == seat).map(|work| work.doubt.end).max()
    }

    /// Checks that `amendment` keeps only work that is in doubt, and knows of every reason.
    pub(super) fn check_kept_work(&self, amendment: &Amendment) -> Result<(), RulesError> {
        match amendment.keep.iter().all(|(seat, end)| self.doubted_until(*seat) == Some(*end)) {
            true => Ok(()),
            false => Err(RulesError::Invalid(
                "the work to keep is not in doubt, or its author has been convicted again",
            )),
        }
    }

    /// Notes the updates of the open round, just before it closes.
    pub(super) fn note_updates(&mut self, closed: &ClosedRound) {
        let Some(history) = &mut self.model_history else { return };
        for update in closed.updates.iter().filter(|update| update.place.is_none()) {
            history.add_update(update.seat, closed.plan.round);
        }
    }

    /// Puts all work of a slashed author in doubt.
    pub(super) fn cast_doubt(&mut self, conviction: &Conviction) {
        let Conviction { seat, member: author, round, offence, .. } = *conviction;
        let (end, batches) = (self.open_round(), self.rounds.counted_batches());
        let Some(history) = &mut self.model_history else { return };
        history.doubts.push(Doubt { seat, author, round, offence, end, batches, is_kept: false });
    }

    /// Follows an accepted amendment, before it ends the open round.
    pub(super) fn end_doubts(&mut self, amendment: &Amendment) {
        let open = self.open_round();
        let Some(history) = &mut self.model_history else { return };
        amendment.reinstate.iter().for_each(|seat| history.reinstate(*seat));
        amendment.keep.keys().for_each(|seat| history.keep(*seat));
        history.rollbacks.extend(amendment.rollback.map(|to| to..open));
    }
}
