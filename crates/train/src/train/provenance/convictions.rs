//! What a convicted member has left in a federation's model.
//!
//! A node computes this value from its log, and an export and its audit from the chain. The card,
//! `export`, `audit`, `status` and the page all show it.

use std::ops::Range;

use neuroshard_base::crypto::PeerId;
use serde::{Deserialize, Serialize};

/// A conviction, and the updates of that member which are still in the weights.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConvictedWork {
    /// The member's key at the time of the conviction.
    pub author: PeerId,
    /// The round that the conviction is about.
    pub round: u64,
    /// Whether a fraud proof or a concession shows that its update of that round is false.
    pub is_proven_false: bool,
    /// The rounds in the model that have counted an update of that member, under any of its keys.
    pub rounds_in_model: Vec<Range<u64>>,
}

impl ConvictedWork {
    /// Sets its rounds to those of the `counted` ones, which ascend, that are in the `model`.
    #[must_use]
    pub fn with_rounds(self, counted: impl Iterator<Item = u64>, model: &[Range<u64>]) -> Self {
        let mut rounds_in_model = Vec::<Range<u64>>::new();
        for round in counted.filter(|round| model.iter().any(|range| range.contains(round))) {
            match rounds_in_model.last_mut() {
                Some(last) if last.end >= round => last.end = round + 1,
                _ => rounds_in_model.push(round..round + 1),
            }
        }
        Self { rounds_in_model, ..self }
    }

    /// The oldest round in the model with an update of that member.
    pub fn first_round(&self) -> Option<u64> {
        self.rounds_in_model.first().map(|range| range.start)
    }

    /// Whether the update that was proven false is itself in the model.
    pub fn has_false_update(&self) -> bool {
        // A late update counts in the round after its own.
        let counted = [self.round, self.round.saturating_add(1)];
        let is_in_model = |round| self.rounds_in_model.iter().any(|range| range.contains(round));
        self.is_proven_false && counted.iter().any(is_in_model)
    }

    /// The conviction of the member with this `name`, and what remains of its work.
    pub fn describe(&self, name: &str) -> String {
        let round = self.round;
        let why = match self.is_proven_false {
            true => format!("because its update of round {round} was proven false"),
            false => format!("for an offence in round {round} that proves no update false"),
        };
        format!("{name} was convicted {why}, and {}", self.describe_remains())
    }

    /// Which of that member's rounds are still in the weights.
    pub fn describe_remains(&self) -> String {
        match &self.rounds_in_model[..] {
            [] => "none of its updates is in the weights".to_owned(),
            rounds => format!("the weights still have its work of {}", describe_rounds(rounds)),
        }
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

/// Ascending ranges of rounds in words, such as "rounds 0 to 3, 5". Very many are only counted.
pub fn describe_rounds(ranges: &[Range<u64>]) -> String {
    let last = |range: &Range<u64>| range.end.saturating_sub(1);
    let lengths = ranges.iter().map(|range| range.end.saturating_sub(range.start));
    let count = lengths.fold(0, u64::saturating_add);
    let words = |range: &Range<u64>| match last(range) > range.start {
        true => format!("{} to {}", range.start, last(range)),
        false => range.start.to_string(),
    };
    match ranges {
        [oldest, .., newest] if ranges.len() > MAX_LISTED_RANGES => {
            format!("{count} of the rounds from {} to {}", oldest.start, last(newest))
        }
        _ => {
            let noun = if count == 1 { "round" } else { "rounds" };
            format!("{noun} {}", Vec::from_iter(ranges.iter().map(words)).join(", "))
        }
    }
}

const MAX_LISTED_RANGES: usize = 12;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollback_may_undo_an_earlier_one_or_restore_what_that_has_undone() {
        assert_eq!(rounds_in_model(&[4..9, 12..15], 20), [0..4, 10..12, 16..20]);
        assert_eq!(rounds_in_model(&[4..9, 2..15], 20), [0..2, 16..20]);
        assert_eq!(rounds_in_model(&[4..9, 8..19], 20), [0..8, 20..20]);
    }

    #[test]
    fn undoing_the_false_round_leaves_the_earlier_ones_of_its_author() {
        let after = |to| {
            let author = PeerId::from_index(1);
            let rounds_in_model = Vec::new();
            let work = ConvictedWork { author, round: 5, is_proven_false: true, rounds_in_model };
            let rollbacks = [Range { start: to, end: 9 }];
            let counted = [0, 1, 2, 4, 5].into_iter();
            let work = work.with_rounds(counted, &super::rounds_in_model(&rollbacks, 20));
            (work.has_false_update(), work.rounds_in_model)
        };
        assert_eq!(after(8), (true, vec![0..3, 4..6]));
        assert_eq!(after(5), (false, vec![0..3, 4..5]));
        assert_eq!(after(0), (false, Vec::new()));
    }
}
