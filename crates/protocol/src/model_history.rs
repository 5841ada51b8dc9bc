//! Whose work is in a federation's weights, and whether they are clean (I9).
//!
//! Audits are a sample, so a conviction of an author puts all of its earlier work in doubt. Weights
//! are *clean* if they have no work that is in doubt. Nodes, commands and pages all ask
//! [`ModelHistory::doubted_work`].
//!
//! The ledger holds these facts if the genesis file asks for that. Otherwise they come from a
//! node's log or from the whole chain, and may be incomplete.

use std::collections::BTreeSet;
use std::ops::Range;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::PeerId;
use serde::{Deserialize, Serialize};

use crate::{Offence, Seat};

/// The slashing of a member whose work was in dispute.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
pub struct Doubt {
    pub seat: Seat,
    /// The member's key at that time.
    pub author: PeerId,
    /// The round that the conviction is about.
    pub round: u64,
    pub offence: Offence,
    /// The round that was open then. The member's updates in all earlier rounds are in doubt.
    pub end: u64,
    /// The batches that had counted by then, if the ledger holds this.
    pub batches: u64,
    /// Whether the operators have voted to keep that work.
    pub is_kept: bool,
}

/// Work in some weights on which a conviction has cast doubt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DoubtedWork {
    pub doubt: Doubt,
    /// The first round in the weights that has some of it.
    pub first_round: u64,
    /// `false` if the weights only may have it, because rounds were missed.
    pub is_certain: bool,
    /// Whether it includes the update that was proven false or conceded.
    pub has_false_update: bool,
}

/// The facts that decide which weights are clean.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
pub struct ModelHistory {
    /// Oldest first.
    pub doubts: Vec<Doubt>,
    /// From the round that each rollback has restored to the one that it has cancelled, oldest
    /// first.
    pub rollbacks: Vec<Range<u64>>,
    /// For each invited member, the first round that has counted an update of it, and the first
    /// after each rollback. Weights with any of its updates have one of these rounds.
    pub first_rounds: BTreeSet<(Seat, u64)>,
    /// Nothing is missing from this round on.
    pub seen_from: u64,
}

/// Questions about the weights before a round `end`.
impl ModelHistory {
    /// Their work that is in doubt, the oldest first.
    pub fn doubted_work(&self, end: u64) -> Vec<DoubtedWork> {
        let mut work = self.convicted_work(end);
        work.retain(|work| !work.doubt.is_kept);
        work
    }

    pub fn is_clean(&self, end: u64) -> bool {
        self.doubted_work(end).is_empty()
    }

    /// As [`Self::doubted_work`], with the work that the operators have voted to keep.
    pub fn convicted_work(&self, end: u64) -> Vec<DoubtedWork> {
        let rounds = self.rounds(end);
        let first_missed = self.first_missed(&rounds);
        let in_weights = |doubt: &Doubt| {
            let seen = self.first_round_in(&rounds, doubt.seat).filter(|first| *first < doubt.end);
            let is_certain = seen.is_some_and(|first| first >= self.seen_from);
            let has_round = rounds.iter().any(|range| range.contains(&doubt.round));
            Some(DoubtedWork {
                doubt: *doubt,
                first_round: first_missed.or(seen)?,
                is_certain: is_certain || has_round && doubt.round >= self.seen_from,
                has_false_update: has_round && doubt.offence.proves_update_false(),
            })
        };
        let mut work = Vec::from_iter(self.doubts.iter().filter_map(in_weights));
        work.sort_by_key(|work| work.first_round);
        work
    }

    /// Whether they are the initial weights, as far as that is known.
    pub fn is_untrained(&self, end: u64) -> bool {
        let rounds = self.rounds(end);
        let has_round = |(_, first): &(Seat, u64)| rounds.iter().any(|it| it.contains(first));
        self.first_missed(&rounds).is_none() && !self.first_rounds.iter().any(has_round)
    }

    /// The first of their rounds that has counted an update of the member on `seat`.
    pub fn first_round(&self, seat: Seat, end: u64) -> Option<u64> {
        self.first_round_in(&self.rounds(end), seat)
    }

    /// The rounds that lead to them.
    pub fn rounds(&self, end: u64) -> Vec<Range<u64>> {
        rounds_in_model(&self.rollbacks, end)
    }

    /// Whether they have come from the weights before `round`.
    pub fn descends_from(&self, end: u64, round: u64) -> bool {
        self.rounds(end).iter().any(|range| (range.start..=range.end).contains(&round))
    }

    fn first_round_in(&self, rounds: &[Range<u64>], seat: Seat) -> Option<u64> {
        let mut own = self.first_rounds.range((seat, 0)..=(seat, u64::MAX)).map(|(_, it)| *it);
        own.find(|first| rounds.iter().any(|range| range.contains(first)))
    }

    /// A missed rollback can have restored anything, so no round before a gap is certain.
    fn first_missed(&self, rounds: &[Range<u64>]) -> Option<u64> {
        let first = rounds.iter().find(|range| !range.is_empty())?.start;
        (first < self.seen_from).then_some(first)
    }
}

/// What happens in a federation, in the order of the chain.
impl ModelHistory {
    /// Notes that `round` has counted an update of an invited member.
    pub fn add_update(&mut self, seat: Seat, round: u64) {
        let since = self.rollbacks.last().map_or(0, |undone| undone.end);
        if self.first_rounds.range((seat, since)..=(seat, u64::MAX)).next().is_none() {
            self.first_rounds.insert((seat, round));
        }
    }

    /// Ends the doubt from a member's timeouts, but not that from a proof or a concession.
    pub fn reinstate(&mut self, seat: Seat) {
        self.doubts.retain(|it| it.seat != seat || it.offence.proves_update_false());
    }

    /// Notes the operators' vote to keep all work of a member so far.
    pub(crate) fn keep(&mut self, seat: Seat) {
        self.doubts.iter_mut().filter(|it| it.seat == seat).for_each(|it| it.is_kept = true);
    }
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
}
