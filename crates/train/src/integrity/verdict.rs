//! From the checksums of all ranks to the ranks at fault.
//!
//! Rank `stage * dp_size + replica` runs one stage of one data-parallel replica.

use std::collections::BTreeSet;

use super::memory::ReplicaSums;
use crate::passes::model_stage::PassSums;

/// The checksums of one execution of a step's forward and backward passes.
#[derive(Clone, Debug)]
pub(super) struct PassTrace {
    /// Replica `r + shift` (modulo their number) computed the sequences of replica `r`.
    pub shift: usize,
    /// By rank.
    pub sums: Vec<PassSums>,
}

/// What executions of the same step say about the ranks. Both are empty if all agree.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Disagreement {
    /// Ranks that contradict themselves, or two others.
    pub proven: BTreeSet<usize>,
    /// Ranks that contradict any execution.
    pub involved: BTreeSet<usize>,
}

/// The ranks whose copies of weights differ from what the owners hold.
pub(super) fn corrupted_replicas(all: &[ReplicaSums], dp_size: usize) -> Vec<usize> {
    // An owner's error reaches the others with the all-gather, so it takes precedence.
    let last_stage = all.len() - dp_size;
    let has_bad_part = |&rank: &usize| {
        let original = rank.checked_sub(last_stage).map(|first| all[first].tied);
        all[rank].owned != all[rank].expected || original.is_some_and(|it| it != all[rank].tied)
    };
    let mut ranks: Vec<_> = (0..all.len()).filter(has_bad_part).collect();
    if !ranks.is_empty() {
        return ranks;
    }
    for (stage, replicas) in all.chunks(dp_size).enumerate() {
        let wholes: Vec<_> = replicas.iter().map(|it| it.owned.wrapping_add(it.others)).collect();
        let mut right = replicas.iter().map(|it| it.owned).fold(0, u64::wrapping_add);
        if !wholes.contains(&right) && wholes.iter().any(|whole| *whole != wholes[0]) {
            // Without ZeRO every rank updates all weights, so an owner can be outvoted.
            let votes = |whole: u64| wholes.iter().filter(|other| **other == whole).count();
            right = wholes.iter().copied().find(|it| 2 * votes(*it) > dp_size).unwrap_or(right);
        }
        ranks.extend((0..dp_size).filter(|&r| wholes[r] != right).map(|r| stage * dp_size + r));
    }
    ranks
}

/// Compares executions of the same step.
pub(super) fn compare(traces: &[PassTrace], dp_size: usize) -> Disagreement {
    let mut found = Disagreement::default();
    for batch in 0..dp_size {
        let result = |trace: &PassTrace| {
            let replica = (batch + trace.shift) % dp_size;
            (replica, trace.sums[replica..].iter().step_by(dp_size).copied().collect())
        };
        let results: Vec<(usize, Vec<PassSums>)> = traces.iter().map(result).collect();
        for (witness, reference) in &results {
            let is_confirmed = results.iter().any(|(by, it)| by != witness && it == reference);
            for (replica, sums) in &results {
                for stage in first_differences(sums, reference) {
                    found.involved.insert(stage * dp_size + replica);
                    if is_confirmed || replica == witness {
                        found.proven.insert(stage * dp_size + replica);
                    }
                }
            }
        }
    }
    found
}

/// The stages whose outputs differ although their inputs are equal.
fn first_differences(a: &[PassSums], b: &[PassSums]) -> Vec<usize> {
    let stages = 0..a.len();
    let forward = stages.clone().find(|&s| a[s].forward != b[s].forward);
    let backward = stages.clone().rfind(|&s| a[s].backward != b[s].backward);
    match forward.or(backward) {
        Some(stage) => vec![stage],
        None => stages.filter(|&s| a[s].gradients != b[s].gradients).collect(),
    }
}
