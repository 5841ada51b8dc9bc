//! Coded outer steps on their way from a host to its volunteers.
//!
//! The ledger does not name steps. A volunteer asks its host for a round's step as soon as it sees
//! the close, and the host holds the request until it has computed the step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::error_chain::one_line;
use neuroshard_diloco::genesis::UpdateFormat;
use neuroshard_diloco::history::{OuterSetup, frozen_file_bytes};
use neuroshard_protocol::participant::{Inventory, Orders, StepOrder};
use neuroshard_protocol::{BlobRef, Ledger, PlaceId, RoundPlan};
use tokio::sync::{oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::StorageDone;
use super::downloads::{FIRST_PAUSE, MAX_UPDATE_PAUSE};
use crate::p2p::{Network, PeerAddress, PlaceLimits};
use crate::request::{NodeRequest, StepReply, encode};
use crate::runtime::Report;
use crate::runtime::tasks::Done;
use crate::{Error, LocalEvent};

/// The requests for steps that a host has not answered yet, at most one of each member.
#[derive(Default)]
pub(crate) struct StepRequests(BTreeMap<PeerId, StepRequest>);

struct StepRequest {
    round: u64,
    response: oneshot::Sender<Vec<u8>>,
    /// When it is answered even without a step.
    expires_at: Duration,
}

impl StepRequests {
    /// Holds a member's request, in place of its previous one.
    pub fn hold(
        &mut self,
        now: Duration,
        from: PeerId,
        round: u64,
        response: oneshot::Sender<Vec<u8>>,
    ) {
        self.0.insert(from, StepRequest { round, response, expires_at: now + HOLD_TIME });
    }

    /// Answers the requests whose step is here or lost, and those that have expired.
    pub fn answer(&mut self, now: Duration, inventory: &Inventory, orders: &Orders) {
        let reply = |round: u64| match inventory.steps.get(&round) {
            Some(blob) => StepReply::Ready(*blob),
            None if orders.has_lost_step(round, inventory) => StepReply::Lost,
            None => StepReply::Pending,
        };
        let is_due =
            |it: &StepRequest| now >= it.expires_at || reply(it.round) != StepReply::Pending;
        for (_, request) in self.0.extract_if(.., |_, request| is_due(request)) {
            // The volunteer may have disconnected.
            _ = request.response.send(encode(&reply(request.round)));
        }
    }
}

/// What volunteers may download from this node. A place's burst covers two joins, each with the
/// `dataset_bytes`, and the steps of the history.
pub(super) fn place_limits(
    ledger: &Ledger,
    inventory: &Inventory,
    format: &UpdateFormat,
    dataset_bytes: u64,
) -> PlaceLimits {
    let number = |place: PlaceId| u64::from(place.host.0) << 16 | u64::from(place.index);
    let places = ledger.members().iter().filter_map(|it| Some((it.key, number(it.place?))));
    let size = ledger.charter().model_size.into();
    let model_bytes = format.snapshot_bytes(size) + frozen_file_bytes(format.dims(size));
    let join_bytes = model_bytes.saturating_add(dataset_bytes);
    let step_bytes = inventory.steps.values().map(|step| step.size_bytes).sum();
    PlaceLimits {
        places: places.collect(),
        burst_bytes: join_bytes.saturating_mul(2).saturating_add(step_bytes),
        newest_step: inventory.steps.values().next_back().map(|it| (it.hash, it.size_bytes)),
    }
}

/// A volunteer's download of one step.
pub(super) struct StepDownload {
    pub order: StepOrder,
    pub plan: RoundPlan,
    /// Whether the last download of this step has ended without it.
    pub has_failed: bool,
    /// Receives the blob that the host names, so that its parts are not collected as garbage.
    pub blob: watch::Sender<Option<BlobRef>>,
    pub setup: OuterSetup,
    pub network: Arc<Network>,
    pub report: Report,
}

impl StepDownload {
    /// Tries until the step is here, or the host has no valid one.
    pub async fn run(self) -> Result<Done, Error> {
        if self.has_failed {
            sleep(RETRY_PAUSE).await;
        }
        let order = self.order;
        let size_bytes = self.setup.format().step_bytes(self.plan.size.into());
        let mut pause = FIRST_PAUSE;
        loop {
            match self.ask().await {
                Some(StepReply::Ready(blob)) if blob.size_bytes != size_bytes => {
                    return Ok(self.give_up("names a step of the wrong size"));
                }
                Some(StepReply::Ready(blob)) => {
                    self.blob.send_replace(Some(blob));
                    if self.network.fetch(blob.hash, size_bytes, &[order.host]).await.is_ok() {
                        return spawn_blocking(move || self.check(blob)).await?;
                    }
                }
                Some(StepReply::Lost) => return Ok(self.give_up("no longer has the step")),
                // The host has held the request, so asking again at once is not hasty.
                Some(StepReply::Pending) => pause = FIRST_PAUSE,
                None => {}
            }
            sleep(pause).await;
            pause = (pause * 2).min(MAX_UPDATE_PAUSE);
        }
    }

    async fn ask(&self) -> Option<StepReply> {
        let StepOrder { round, host } = self.order;
        // A handshake with a host that is away would take seconds to fail.
        if !self.network.connected().contains(&host) {
            return None;
        }
        let to = PeerAddress { peer: host, addresses: Vec::new() };
        let request = NodeRequest::Step { round }.encode();
        borsh::from_slice(&self.network.ask(&to, &request, MAX_REPLY_BYTES).await.ok()?).ok()
    }

    /// Keeps a downloaded step only if it is well-formed, because the trainer would stop at it.
    fn check(&self, blob: BlobRef) -> Result<Done, Error> {
        let blobs = self.network.blobs();
        match self.setup.check_step(&blobs.path_of(blob.hash), &self.plan) {
            Ok(()) => Ok(StorageDone::Step(self.order, Some(blob)).into()),
            Err(why) => {
                // Garbage collection removes it: the host may have named a blob that is in use.
                Ok(self.give_up(&format!("has sent an unusable step ({})", one_line(&why))))
            }
        }
    }

    fn give_up(&self, why: &str) -> Done {
        if !self.has_failed {
            let round = self.order.round;
            (self.report)(LocalEvent::StepMissing { round, why: why.to_owned() }.into());
        }
        StorageDone::Step(self.order, None).into()
    }
}

/// Well below the time for which a requester waits.
const HOLD_TIME: Duration = Duration::from_secs(10);
/// The pause before a volunteer asks again for a step that was lost or malformed.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
const MAX_REPLY_BYTES: usize = 64;

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::Hash;

    use super::*;

    #[test]
    fn a_request_is_held_until_its_step_is_here_or_it_expires() {
        let mut requests = StepRequests::default();
        let [mut first, mut second] = [7, 8].map(|round| {
            let (response, reply) = oneshot::channel();
            requests.hold(Duration::ZERO, PeerId([round as u8; 32]), round, response);
            reply
        });
        let mut inventory = Inventory::default();
        requests.answer(HOLD_TIME / 2, &inventory, &Orders::default());
        assert!(first.try_recv().is_err());

        let blob = BlobRef { hash: Hash([1; 32]), size_bytes: 2 };
        inventory.steps.insert(7, blob);
        requests.answer(HOLD_TIME / 2, &inventory, &Orders::default());
        assert_eq!(first.try_recv(), Ok(encode(&StepReply::Ready(blob))));
        assert!(second.try_recv().is_err());

        requests.answer(HOLD_TIME, &inventory, &Orders::default());
        assert_eq!(second.try_recv(), Ok(encode(&StepReply::Pending)));
    }
}
