//! Hierarchical aggregation: first within groups of members, then across the groups.

use std::collections::BTreeSet;

use super::{AggregatedRound, Error, Received, aggregate_round};
use crate::aggregate::{AggregationStats, Aggregator, RoundLimits, UpdateStats};
use crate::codec::{Codec, Layout, UpdateId};
use crate::crypto::PeerId;
use crate::{aggregate, codec};

/// As [`aggregate_round`], for members that are divided into `groups`.
///
/// The rule aggregates each group. That aggregate is encoded like an update, so groups exchange as
/// few bytes as members do. The same rule then combines the aggregates, each with the weight of its
/// updates. A member thus needs its own group's updates and one more per other group. A group with
/// too few valid updates is left out. With fewer than two groups this is [`aggregate_round`].
pub fn aggregate_groups(
    aggregator: &Aggregator,
    limits: RoundLimits,
    about: &UpdateId,
    codec: &dyn Codec,
    layout: &Layout,
    received: &[Received],
    groups: &[BTreeSet<PeerId>],
) -> Result<AggregatedRound, Error> {
    if groups.len() < 2 {
        return aggregate_round(aggregator, limits, about, codec, layout, received);
    }
    let (mut aggregates, mut parts, mut rejected) = (Vec::new(), Vec::new(), Vec::new());
    let mut first_failure = None;
    for (index, group) in groups.iter().enumerate() {
        let updates = received.iter().filter(|update| group.contains(&update.peer));
        let updates: Vec<Received> = updates.cloned().collect();
        let third = updates.iter().map(|update| update.weight).sum::<u64>().saturating_sub(1) / 3;
        let own = RoundLimits { byzantine_weight: limits.byzantine_weight.min(third), ..limits };
        let part = match aggregate_round(aggregator, own, about, codec, layout, &updates) {
            Ok(part) => part,
            Err(Error::Aggregate { source, .. }) => {
                first_failure.get_or_insert(source);
                continue;
            }
            Err(error) => return Err(error),
        };
        rejected.extend(part.rejected);
        let mut values = part.aggregate;
        let peer = PeerId::from_index(index as u64);
        let bytes = codec::encode(codec, layout, &about.with_author(peer), &mut values)
            .map_err(|source| failed(about, source))?;
        let weight = weight_of(&updates, &part.outcome);
        aggregates.push(Received { peer, weight, bytes: bytes.into() });
        parts.push((peer, part.outcome));
    }
    let whole = aggregate_round(aggregator, limits, about, codec, layout, &aggregates);
    let whole = whole.map_err(|error| match (error, first_failure) {
        // The reason why the first group failed is more useful than "no updates".
        (Error::Aggregate { round, source: aggregate::Error::NoUpdates, .. }, Some(source)) => {
            Error::Aggregate { round, rejected: rejected.len(), source }
        }
        (error, _) => error,
    })?;
    let peers = parts.iter().flat_map(|(group, part)| {
        let of_group = whole.outcome.peers.iter().find(|of_group| of_group.peer == *group);
        part.peers.iter().filter_map(move |update| Some(in_whole(update, of_group?)))
    });
    let mut peers: Vec<UpdateStats> = peers.collect();
    peers.sort_by_key(|update| update.peer);
    let outcome = AggregationStats { peers, ..whole.outcome };
    Ok(AggregatedRound { aggregate: whole.aggregate, outcome, rejected })
}

fn weight_of(updates: &[Received], outcome: &AggregationStats) -> u64 {
    let counts = |peer: &PeerId| outcome.peers.binary_search_by_key(peer, |of| of.peer).is_ok();
    let counted = updates.iter().filter(|update| counts(&update.peer));
    counted.fold(0, |sum, update| sum.saturating_add(update.weight))
}

/// An update's statistics in the overall aggregate, given those of its `group`.
fn in_whole(update: &UpdateStats, group: &UpdateStats) -> UpdateStats {
    let weight = update.weight.zip(group.weight).map(|(update, group)| update * group);
    UpdateStats { share: update.share * group.share, weight, ..*update }
}

fn failed(about: &UpdateId, source: codec::Error) -> Error {
    Error::Update { round: about.round, fragment: about.fragment as usize, source }
}
