//! Which rounds are in a federation's model, and whether that is clean.
//!
//! The ledger keeps its convictions, but forgets a rollback with the round that it has cancelled.
//! So a node takes the rollbacks from its own log, and a reader from the chain.

use std::collections::BTreeSet;
use std::ops::Range;

use neuroshard_base::crypto::PeerId;
use serde::{Deserialize, Serialize};

use crate::{Amendment, Ledger};

/// An invited member's update that a fraud proof or a concession has shown to be false.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FalseUpdate {
    /// The round for which it was computed.
    pub round: u64,
    pub author: PeerId,
}

/// The false updates and the rollbacks that somebody knows of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelHistory {
    pub false_updates: BTreeSet<FalseUpdate>,
    /// From the round that each rollback has restored to the one that it has cancelled, oldest
    /// first.
    pub rollbacks: Vec<Range<u64>>,
    /// No rollback from this round on is missing.
    pub seen_from: u64,
    /// The false updates before that round which the ledger shows to be rolled back.
    pub undone: BTreeSet<FalseUpdate>,
}

impl ModelHistory {
    /// The false updates in the weights before round `end`, oldest first. The weights are *clean*
    /// if there is none. One counts unless it is known to be rolled back.
    pub fn false_work(&self, end: u64) -> Vec<FalseUpdate> {
        let rounds = self.rounds(end);
        let is_in_weights = |update: &&FalseUpdate| {
            rounds.iter().any(|range| range.contains(&update.round))
                && !(end >= self.seen_from && self.undone.contains(update))
        };
        self.false_updates.iter().filter(is_in_weights).copied().collect()
    }

    /// Whether every rollback since `update` is known.
    pub fn has_followed(&self, update: &FalseUpdate) -> bool {
        update.round >= self.seen_from
    }

    /// The rounds that lead to the weights before round `end`.
    pub fn rounds(&self, end: u64) -> Vec<Range<u64>> {
        rounds_in_model(&self.rollbacks, end)
    }

    /// Whether the weights before round `end` have come from those before `round`.
    pub fn descends_from(&self, end: u64, round: u64) -> bool {
        self.rounds(end).iter().any(|range| (range.start..=range.end).contains(&round))
    }

    /// Adds the convictions of `ledger`, and what it tells of the rollbacks before `seen_from`.
    pub fn add_ledger(&mut self, ledger: &Ledger) {
        let proven = ledger.convictions().recent().iter();
        let proven = proven.filter(|conviction| conviction.offence.proves_update_false());
        self.false_updates
            .extend(proven.map(|it| FalseUpdate { round: it.round, author: it.member }));
        for update in &self.false_updates {
            if !self.has_followed(update)
                && !self.undone.contains(update)
                && has_rolled_back_span(ledger, update.round)
            {
                self.undone.insert(*update);
            }
        }
    }

    /// Adds what a `later` history knows, which reaches at least as far. This one ends before the
    /// round `end`.
    pub fn merge(&mut self, end: u64, later: Self) {
        self.false_updates.extend(later.false_updates);
        self.undone.extend(later.undone);
        self.rollbacks.extend(later.rollbacks);
        self.rollbacks.sort_by_key(|undone| undone.end);
        self.rollbacks.dedup();
        if later.seen_from > end || later.seen_from < self.seen_from {
            self.seen_from = later.seen_from;
        }
    }
}

/// Whether one of the last accepted amendments was a rollback to just before the span of `round`.
/// The ledger has only their IDs, so this finds none that has changed anything else.
fn has_rolled_back_span(ledger: &Ledger, round: u64) -> bool {
    let reach = ledger.rules().span_rounds.saturating_add(ledger.rules().snapshot_rounds);
    let accepted = ledger.proposals().accepted();
    (round.saturating_sub(reach)..=round).any(|to| accepted.contains(&Amendment::rollback(to).id()))
}

/// The rounds that lead to the model before round `end`, in order. Each range starts from the state
/// in which the one before it ends. Each of the `rollbacks` reaches from the round that it has
/// restored to the one that it has cancelled.
pub fn rounds_in_model(rollbacks: &[Range<u64>], mut end: u64) -> Vec<Range<u64>> {
    let mut ranges = Vec::new();
    for undone in rollbacks.iter().rev() {
        if undone.end < end {
            ranges.push(undone.end + 1..end);
            end = undone.start;
        }
    }
    ranges.push(0..end);
    ranges.reverse();
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollback_may_undo_an_earlier_one_or_restore_what_that_has_undone() {
        assert_eq!(rounds_in_model(&[4..9, 12..15], 20), [0..4, 10..12, 16..20]);
        assert_eq!(rounds_in_model(&[4..9, 2..15], 20), [0..2, 16..20]);
        assert_eq!(rounds_in_model(&[4..9, 8..19], 20), [0..8, 20..20]);
    }

    fn update(round: u64) -> FalseUpdate {
        FalseUpdate { round, author: PeerId::from_index(1) }
    }

    #[test]
    fn weights_are_clean_before_a_false_update_and_after_its_rollback() {
        let history = ModelHistory {
            false_updates: [update(5), update(13)].into(),
            rollbacks: vec![4..9, 12..15, 14..20],
            ..ModelHistory::default()
        };
        let dirty = (0..25).filter(|end| !history.false_work(*end).is_empty());
        // The last rollback has restored round 13.
        assert_eq!(Vec::from_iter(dirty), [6, 7, 8, 9, 14, 15, 21, 22, 23, 24]);
    }

    #[test]
    fn a_history_is_complete_only_as_far_as_its_parts_touch() {
        let seen_from = |first, end, second| {
            let mut history = ModelHistory { seen_from: first, ..ModelHistory::default() };
            history.merge(end, ModelHistory { seen_from: second, ..ModelHistory::default() });
            history.seen_from
        };
        assert_eq!([seen_from(0, 9, 9), seen_from(0, 9, 10), seen_from(5, 9, 0)], [0, 10, 0]);
    }
}
