//! Which of a federation's weights a member or an archive hands out.
//!
//! [`ModelHistory::false_work`] decides whether weights are clean. This finds the last that are.

use std::ops::Range;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_protocol::{FalseUpdate, ModelHistory};
use neuroshard_train::train::provenance::InheritedConviction;

use crate::job::{Error, MemberWeights};

/// If the weights before round `end` are not clean, the rounds from one of the `snapshots` to the
/// last that are, as far as `has_round`. It tells the user so.
pub fn last_clean_rounds(
    known: &ModelHistory,
    end: u64,
    snapshots: &[u64],
    has_round: impl Fn(u64) -> bool,
) -> Result<Option<Range<u64>>, Error> {
    let Some(update) = known.false_work(end).first().copied() else { return Ok(None) };
    let FalseUpdate { round, .. } = update;
    let first = last_clean_snapshot(known, end, snapshots);
    let is_next = |n: &u64| has_round(*n) && known.descends_from(round, n + 1);
    let last = (first..round).find(|n| !is_next(n)).unwrap_or(round);
    let problem = match known.has_followed(&update) {
        true => format!("the model has an update of round {round} that was proven false"),
        false => format!(
            "an update of round {round} was proven false, and this copy of the history has missed \
             whether that was rolled back"
        ),
    };
    if last == 0 && round > 0 {
        return Err(Diagnostic::new(format!("{problem}; no clean weights are left here"))
            .with_remedy(format!("use a member that keeps an archive, or {}", take_them()))
            .into());
    }
    let weights = match last {
        0 => "the initial ones".to_owned(),
        _ => format!("those after {last} of {end} rounds"),
    };
    tracing::warn!(
        "{problem}. Taking the last clean weights, which are {weights}; {}",
        take_them()
    );
    Ok(Some(first..last))
}

/// The rounds that lead from one of the `snapshots` to the weights after `rounds` of the `end` that
/// are here, as far as `has_round`. `None` if those are the newest weights.
pub(super) fn rounds_up_to(
    rounds: u64,
    end: u64,
    snapshots: &[u64],
    has_round: impl Fn(u64) -> bool,
) -> Result<Option<Range<u64>>, Error> {
    if rounds == end {
        return Ok(None);
    }
    let first = snapshots.iter().copied().filter(|it| *it <= rounds).max().unwrap_or(0);
    if rounds < end && (first..rounds).all(has_round) {
        return Ok(Some(first..rounds));
    }
    Err(Diagnostic::new(format!("this history does not have the weights after {rounds} rounds"))
        .with_remedy("name the federation's archive, or a member that keeps one")
        .into())
}

/// The newest of the `snapshots` that is clean, and from which the weights before round `end` have
/// come. 0 stands for the initial weights.
pub fn last_clean_snapshot(known: &ModelHistory, end: u64, snapshots: &[u64]) -> u64 {
    let earlier = snapshots.iter().copied().filter(|it| known.descends_from(end, *it));
    earlier.filter(|it| known.false_work(*it).is_empty()).max().unwrap_or(0)
}

/// What the weights of `federation` before round `end` pass on.
pub fn inherited_convictions(
    federation: Hash,
    known: &ModelHistory,
    end: u64,
) -> Vec<InheritedConviction> {
    let in_weights = known.false_work(end);
    let inherit = |update: &FalseUpdate| InheritedConviction {
        federation,
        author: update.author,
        round: update.round,
        is_in_weights: in_weights.contains(update),
    };
    known.false_updates.iter().map(inherit).collect()
}

impl MemberWeights {
    /// Refuses weights with this `problem`, unless the user has asked for them.
    pub(super) fn tolerate(self, problem: String, remedy: &str) -> Result<(), Error> {
        if matches!(self, Self::Unchecked | Self::AfterRounds(_)) {
            tracing::warn!("{problem}");
            return Ok(());
        }
        Err(Diagnostic::new(problem).with_remedy(format!("{remedy}, or {}", take_them())).into())
    }
}

fn take_them() -> String {
    format!("pass {} for the newest weights as they are", named("MemberWeights::Unchecked"))
}

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::PeerId;

    use super::*;

    #[test]
    fn earlier_weights_need_a_snapshot_and_every_round_since() {
        let find = |rounds| rounds_up_to(rounds, 20, &[4, 12, 16], |round| round >= 12).ok();
        assert_eq!(find(20), Some(None));
        assert_eq!(find(15), Some(Some(12..15)));
        assert_eq!(find(4), Some(Some(4..4)));
        assert_eq!([3, 5, 21].map(find), [None, None, None]);
    }

    #[test]
    fn the_last_clean_weights_avoid_undone_rounds_and_are_never_merely_the_initial_ones() {
        let update = FalseUpdate { round: 14, author: PeerId::from_index(1) };
        let known = ModelHistory {
            false_updates: [update].into(),
            rollbacks: vec![Range { start: 4, end: 9 }],
            ..ModelHistory::default()
        };
        let find = |end, snapshots: &[u64], has_rounds| {
            last_clean_rounds(&known, end, snapshots, |_| has_rounds).ok()
        };
        assert_eq!(find(14, &[], false), Some(None));
        assert_eq!(find(20, &[2, 8, 12, 16], true), Some(Some(12..14)));
        assert_eq!(find(20, &[2, 8, 12, 16], false), Some(Some(12..12)));
        assert_eq!(find(20, &[2, 8, 16], true), Some(Some(2..4)));
        assert_eq!(find(20, &[8, 16], false), None);
    }
}
