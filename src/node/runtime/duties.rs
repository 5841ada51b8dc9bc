//! Starts the background tasks that the replica's duties require.

use std::time::Duration;

use tokio::time::sleep;

use super::{Done, Node};
use crate::crypto::PeerId;
use crate::node::outer::follower::Follower;
use crate::p2p::{FetchError, RequestError};
use crate::protocol::replica::{Duty, UpdateSenders};
use crate::protocol::{CountedUpdate, UpdateBlob};
use crate::{codec, diloco, files};

/// Why an update or a trainer state could not be obtained from other members.
#[derive(Debug, thiserror::Error)]
pub(super) enum DownloadError {
    #[error("no member holds it")]
    NoHolder,
    #[error("the holder's response is invalid")]
    InvalidResponse,
    #[error("it was removed")]
    Removed,
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Files(#[from] files::Error),
    #[error(transparent)]
    Codec(#[from] codec::Error),
    #[error(transparent)]
    State(#[from] diloco::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl Node {
    /// Starts all required tasks that are not running yet.
    pub(super) fn begin_duties(&mut self) {
        for duty in self.replica.duties() {
            if let Duty::Fetch { exchange, member, update, .. } = duty
                && self.fetching.insert(duty)
            {
                let tell = self.tell.clone();
                let fetched = self.fetch(exchange, member, update);
                tokio::spawn(async move { _ = tell.send(Done::Fetched(duty, fetched.await)) });
            }
        }
        self.begin_sync();
        let ledger = self.replica.ledger();
        let can_work = self.missing.is_empty() && !self.sync.needs_state;
        let has_work = |follower: &Follower| can_work && follower.has_work(ledger);
        if !self.follower.as_ref().is_some_and(has_work) {
            return;
        }
        let (ledger, tell) = (ledger.clone(), self.tell.clone());
        if let Some(mut follower) = self.follower.take() {
            tokio::task::spawn_blocking(move || {
                let outcome = follower.follow_all(&ledger);
                // Without a receiver, the node is shutting down.
                _ = tell.send(Done::Followed(Box::new(follower), outcome));
            });
        }
    }

    /// Fetches an update and checks that it decodes. Returns its senders.
    fn fetch(
        &self,
        exchange: u64,
        member: PeerId,
        update: UpdateBlob,
    ) -> impl Future<Output = Result<UpdateSenders, DownloadError>> + use<> {
        let (network, format) = (self.network.clone(), self.format.clone());
        let size = self.replica.ledger().growths().size(exchange);
        // Waiting for disconnected holders to time out would be slow.
        let holders: Vec<PeerId> = network.connected().into_iter().collect();
        let pause = match holders.contains(&member) {
            true => FETCH_PAUSE,
            false => INDIRECT_FETCH_PAUSE,
        };
        async move {
            let mut senders = UpdateSenders::new();
            if network.blobs().size_bytes(update.hash).is_none() {
                match network.fetch(update.hash, update.size_bytes, &holders).await {
                    Ok(report) => senders = report.received_bytes,
                    Err(error) => {
                        sleep(pause).await;
                        return Err(error.into());
                    }
                }
            }
            let blobs = network.blobs().clone();
            let check = move || -> Result<UpdateSenders, DownloadError> {
                let bytes = blobs.read(update.hash)?.ok_or(DownloadError::Removed)?;
                format.check(exchange, size, member, &bytes)?;
                Ok(senders)
            };
            tokio::task::spawn_blocking(check).await?
        }
    }

    /// Fetches an update that the follower waits for.
    pub(super) fn find(&mut self, exchange: u64, counted: &CountedUpdate) {
        let hash = counted.update.hash;
        if self.missing.insert(hash) {
            let tell = self.tell.clone();
            let fetched = self.fetch(exchange, counted.member, counted.update);
            tokio::spawn(async move {
                // If it failed, the follower asks again.
                _ = fetched.await;
                _ = tell.send(Done::Found(hash));
            });
        }
    }
}

/// The delay before retrying a failed fetch.
const FETCH_PAUSE: Duration = Duration::from_secs(1);
/// The delay without a connection to the author, while other members are still fetching.
const INDIRECT_FETCH_PAUSE: Duration = Duration::from_millis(200);
