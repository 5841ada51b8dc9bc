//! Validates and aggregates the updates of a round.

use std::sync::Arc;

use super::Error;
use crate::aggregate::{AggregationStats, Aggregator, Input, RoundLimits};
use crate::codec::{Codec, Layout, Update, UpdateId};
use crate::crypto::PeerId;
use crate::protocol::UpdateScale;
use crate::{aggregate, codec};

/// A cluster's update as received.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Received {
    /// The sender.
    pub peer: PeerId,
    /// Its weight, in any unit: only proportions matter.
    pub weight: u64,
    /// Its agreed scale.
    pub scale: UpdateScale,
    /// The update.
    pub bytes: Arc<[u8]>,
}

/// A round's aggregate, and the outcome for every update.
#[derive(Clone, Debug, PartialEq)]
pub struct AggregatedRound {
    /// The aggregate, flat.
    pub aggregate: Vec<f32>,
    /// The rule's statistics of the updates that count.
    pub outcome: AggregationStats,
    /// Those that do not count, and why.
    pub rejected: Vec<(PeerId, Rejection)>,
}

/// Why an update does not count.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// It is malformed, or belongs to another round.
    #[error(transparent)]
    Update(#[from] codec::Error),
    /// The cluster has sent conflicting updates; none of them counts.
    #[error("one cluster has sent several updates that differ")]
    Several,
}

/// Aggregates the updates `received` for a round, in any order. Each must have the
/// identity `about`, with its sender as the author. Invalid updates are rejected, identically on
/// all clusters; the others must weigh more than twice `limits.byzantine_weight`.
pub fn aggregate_round(
    aggregator: &Aggregator,
    limits: RoundLimits,
    about: &UpdateId,
    codec: &dyn Codec,
    layout: &Layout,
    received: &[Received],
) -> Result<AggregatedRound, Error> {
    let mut received: Vec<_> = received.iter().collect();
    received.sort();
    received.dedup();
    let (mut updates, mut rejected) = (Vec::new(), Vec::new());
    for same in received.chunk_by(|a, b| a.peer == b.peer) {
        match same {
            [one] => match Update::parse(&one.bytes, codec, layout, &about.with_author(one.peer)) {
                Ok(update) => updates.push((*one, update)),
                Err(error) => rejected.push((one.peer, error.into())),
            },
            several => rejected.push((several[0].peer, Rejection::Several)),
        }
    }
    let mut aggregate = vec![0.0; layout.elements()];
    loop {
        let inputs: Vec<_> = updates
            .iter()
            .map(|(from, update)| Input {
                peer: from.peer,
                weight: from.weight,
                scale: from.scale,
                update,
            })
            .collect();
        match aggregator.aggregate(limits, layout, &inputs, &mut aggregate) {
            Ok(outcome) => return Ok(AggregatedRound { aggregate, outcome, rejected }),
            Err(aggregate::Error::Update { peer, source })
                if updates.iter().any(|(from, _)| from.peer == peer) =>
            {
                updates.retain(|(from, _)| from.peer != peer);
                rejected.push((peer, source.into()));
            }
            Err(source) => {
                let (round, rejected) = (about.round, rejected.len());
                return Err(Error::Aggregate { round, rejected, source: Box::new(source) });
            }
        }
    }
}
