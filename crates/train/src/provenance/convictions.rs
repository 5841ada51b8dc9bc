//! What a convicted member has left in a federation's model.
//!
//! A node computes this value from its log, and an export and its audit from the chain. The card,
//! `export`, `audit`, `status` and the page all show it.

use std::ops::Range;

use neuroshard_base::crypto::{Hash, PeerId};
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

/// An update that was proven false or conceded, in a federation from which a model descends. Audits
/// are a sample, so the author's other updates are in doubt even if this one was rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InheritedConviction {
    pub federation: Hash,
    /// The member's key at the time of the conviction.
    pub author: PeerId,
    pub round: u64,
    /// Whether the model descends from weights with that update, or cannot rule that out.
    pub is_in_weights: bool,
    /// Whether it is known to descend from weights without any earlier update of that member.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cleared: bool,
}

/// A convicted member's work in a model's ancestry, which the operators have voted to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeptWork {
    pub federation: Hash,
    /// The member's key at the time of the conviction.
    pub author: PeerId,
}

impl KeptWork {
    pub fn describe(&self) -> String {
        format!(
            "The operators of the federation {:.16} have voted to keep the work of the convicted \
             member {:.16}, and this model has it.",
            self.federation.to_string(),
            self.author.to_string()
        )
    }
}

impl InheritedConviction {
    pub(super) fn is_same(&self, other: &Self) -> bool {
        (self.federation, self.author, self.round) == (other.federation, other.author, other.round)
    }

    /// The conviction, and whether its update is in the model.
    pub fn describe(&self) -> String {
        let remains = match self.is_in_weights {
            true => "This model descends from weights with that update",
            false if self.is_cleared => "This model has none of that member's work until then",
            false => {
                "This model descends from weights without that update, which may have others \
                      of that member"
            }
        };
        format!(
            "In the federation {:.16}, the member {:.16} was convicted because its update of round \
             {} was proven false. {remains}.",
            self.federation.to_string(),
            self.author.to_string(),
            self.round
        )
    }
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

    /// Whether these rounds include the update that was proven false.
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
    fn undoing_the_false_round_leaves_the_earlier_ones_of_its_author() {
        let after = |to| {
            let author = PeerId::from_index(1);
            let rounds_in_model = Vec::new();
            let work = ConvictedWork { author, round: 5, is_proven_false: true, rounds_in_model };
            let counted = [0, 1, 2, 4, 5].into_iter();
            let work = work.with_rounds(counted, &[0..to, 10..20]);
            (work.has_false_update(), work.rounds_in_model)
        };
        assert_eq!(after(8), (true, vec![0..3, 4..6]));
        assert_eq!(after(5), (false, vec![0..3, 4..5]));
        assert_eq!(after(0), (false, Vec::new()));
    }
}
