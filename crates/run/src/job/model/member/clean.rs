//! Which of a federation's weights a member or an archive hands out.
//!
//! [`ModelHistory::doubted_work`] decides whether weights are clean. This finds the last that are.

use std::ops::Range;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_protocol::{Doubt, DoubtedWork, ModelHistory};
use neuroshard_train::provenance::{InheritedConviction, KeptWork, Lineage};

use crate::job::{Error, MemberWeights};

/// If the weights before round `end` are not clean, the rounds from one of the `snapshots` to the
/// last that are, as far as `has_round`. It tells the user so, and fails if those are untrained.
pub(super) fn last_clean_rounds(
    known: &ModelHistory,
    end: u64,
    snapshots: &[u64],
    has_round: impl Fn(u64) -> bool,
) -> Result<Option<Range<u64>>, Error> {
    let Some(work) = known.doubted_work(end).first().copied() else { return Ok(None) };
    let round = work.first_round;
    let first = last_clean_snapshot(known, end, snapshots);
    let is_next = |n: &u64| has_round(*n) && known.descends_from(round, n + 1);
    let last = (first..round).find(|n| !is_next(n)).unwrap_or(round);
    let problem = describe_doubt(&work);
    if known.is_untrained(last) {
        let remedy = match work.is_certain && known.is_untrained(round) {
            true => "see `neuroshard status` of a member for the vote that ends the doubt",
            false => "use a member that has kept an archive from the start",
        };
        return Err(refusal(format!("{problem}; no clean, trained weights are here"), remedy));
    }
    tracing::warn!(
        "{problem}. Taking the last clean weights, those after {last} of {end} rounds; {}",
        take_them()
    );
    Ok(Some(first..last))
}

/// The newest of the restore `points` from which a successor may begin. It starts over if nothing
/// else was ever clean, because a halted federation can no longer roll back.
pub fn last_clean_point(known: &ModelHistory, points: &[u64]) -> Result<u64, Error> {
    let end = points.last().copied().unwrap_or(0);
    if let Some(work) = known.doubted_work(end).first()
        && work.is_certain
        && known.is_untrained(work.first_round)
    {
        tracing::warn!("{}. Starting over; {}", describe_doubt(work), take_them());
        return Ok(0);
    }
    Ok(last_clean_rounds(known, end, points, |_| false)?.map_or(end, |clean| clean.start))
}

/// Fails if the weights before round `end` are the initial ones, unless they are a given model that
/// nobody has begun to train.
pub(super) fn check_trained(
    known: &ModelHistory,
    end: u64,
    genesis: &Genesis,
) -> Result<(), Error> {
    let has_begun = !known.first_rounds.is_empty() || known.seen_from > 0;
    if !known.is_untrained(end) || !has_begun && genesis.federation.initial_weights.is_some() {
        return Ok(());
    }
    let problem = "these are the federation's initial weights, without any of its training";
    Err(refusal(problem.to_owned(), "wait until the member has a trained round"))
}

/// Why weights with this `work` are not clean.
pub(super) fn describe_doubt(work: &DoubtedWork) -> String {
    let DoubtedWork { doubt: Doubt { author, offence, .. }, first_round, .. } = *work;
    let member =
        format!("the member {:.8}, which was slashed because {offence}", author.to_string());
    match work.is_certain {
        true => format!("from round {first_round} on, the model has work of {member}"),
        false => {
            format!("this copy of the history does not tell if the model has work of {member}")
        }
    }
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
    earlier.filter(|it| known.is_clean(*it)).max().unwrap_or(0)
}

/// The `lineage` of a federation's initial model, with what its `weights` before round `end` add.
pub fn lineage_with_history(
    mut lineage: Lineage,
    federation: Hash,
    known: &ModelHistory,
    end: u64,
    weights: MemberWeights,
) -> Lineage {
    let convicted = known.convicted_work(end);
    let kept = convicted.iter().filter(|work| work.doubt.is_kept);
    lineage.kept_work.extend(kept.map(|work| KeptWork { federation, author: work.doubt.author }));
    lineage.is_unchecked |= weights == MemberWeights::Unchecked;
    let inherit = |doubt: &Doubt| {
        let work = convicted.iter().find(|work| work.doubt == *doubt);
        InheritedConviction {
            federation,
            author: doubt.author,
            round: doubt.round,
            is_in_weights: work.is_some_and(|work| work.has_false_update),
            is_cleared: work.is_none(),
        }
    };
    let proven = known.doubts.iter().filter(|doubt| doubt.offence.proves_update_false());
    lineage.with_convictions(proven.map(inherit))
}

impl MemberWeights {
    /// Refuses weights with this `problem`, unless the user has asked for them.
    pub(super) fn tolerate(self, problem: String, remedy: &str) -> Result<(), Error> {
        if matches!(self, Self::Unchecked | Self::AfterRounds(_)) {
            tracing::warn!("{problem}");
            return Ok(());
        }
        Err(refusal(problem, remedy))
    }
}

fn refusal(problem: String, remedy: &str) -> Error {
    Diagnostic::new(problem).with_remedy(format!("{remedy}, or {}", take_them())).into()
}

fn take_them() -> String {
    format!("pass {} for the newest weights as they are", named("MemberWeights::Unchecked"))
}

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::PeerId;
    use neuroshard_protocol::{Offence, Seat};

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
        // The cheater has joined in round 14.
        let doubt = Doubt {
            seat: Seat(1),
            author: PeerId::from_index(1),
            round: 17,
            offence: Offence::FalseTraining,
            end: 19,
            batches: 0,
            is_kept: false,
        };
        let known = ModelHistory {
            doubts: vec![doubt],
            rollbacks: vec![Range { start: 4, end: 9 }],
            first_rounds: [(Seat(0), 0), (Seat(0), 10), (Seat(1), 14)].into(),
            seen_from: 0,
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
