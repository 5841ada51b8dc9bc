//! Aggregates the updates of a round in memory.

use std::sync::Arc;

use neuroshard_base::crypto::PeerId;
use neuroshard_protocol::UpdateScale;

use super::Error;
use crate::aggregate::{self, Aggregator, Input, RoundLimits};
use crate::codec::{Codec, Layout, Update, UpdateId};

/// A cluster's update as received.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Received {
    pub peer: PeerId,
    /// Its weight, in any unit: only proportions matter.
    pub weight: u64,
    /// Its agreed scale.
    pub scale: UpdateScale,
    /// Whether it skips the filter for agreement.
    pub is_exempt: bool,
    pub bytes: Arc<[u8]>,
}

/// The flat aggregate of the updates `received` for a round, in any order. Each must be valid, and
/// have the identity `about` with its sender as the author.
pub fn aggregate_round(
    aggregator: &Aggregator,
    limits: RoundLimits,
    about: &UpdateId,
    codec: &dyn Codec,
    layout: &Layout,
    received: &[Received],
) -> Result<Vec<f32>, Error> {
    let failed = |source| Error::Aggregate { round: about.round, source: Box::new(source) };
    let mut updates = Vec::new();
    for Received { peer, bytes, .. } in received {
        let update = Update::parse(bytes, codec, layout, &about.with_author(*peer));
        let invalid = |source| failed(aggregate::Error::Update { peer: *peer, source });
        updates.push(update.map_err(invalid)?);
    }
    let mut inputs = Vec::new();
    for (from, update) in received.iter().zip(&updates) {
        let Received { peer, weight, scale, is_exempt, .. } = *from;
        inputs.push(Input { peer, weight, scale, is_exempt, update });
    }
    let mut aggregate = vec![0.0; layout.elements()];
    aggregator.aggregate(limits, layout, &inputs, &mut aggregate).map_err(failed)?;
    Ok(aggregate)
}
