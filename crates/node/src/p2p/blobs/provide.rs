//! Serves ranges of blobs to other members.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use borsh::BorshDeserialize;
use iroh::Endpoint;
use iroh::endpoint::{Connection, RecvStream, SendStream, VarInt};
use neuroshard_base::crypto::Hash;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout};

use super::budget::Budgets;
use super::download_rate::DownloadRate;
use super::priority::{Priority, UploadQueue};
use super::request::{REQUEST_BYTES, RangeRequest, RangeStatus};
use super::store::BlobStore;
use crate::p2p::rate_limit::RateLimit;
use crate::p2p::{Config, Peer, lock};

/// The node's blobs, and what fetching and sending them share.
#[derive(Debug)]
pub(in crate::p2p) struct BlobProvider {
    pub(in crate::p2p) endpoint: Endpoint,
    pub(in crate::p2p) protocol: Vec<u8>,
    pub(in crate::p2p) store: Arc<BlobStore>,
    pub(super) max_store_bytes: u64,
    pub(super) download_rate: Mutex<DownloadRate>,
    pub(in crate::p2p) upload_limit: RateLimit,
    pub(in crate::p2p) download_limit: RateLimit,
    /// One permit for each range that is sent, beyond one per peer. They bound memory.
    uploads: Semaphore,
    /// The same for guests, so that they cannot take the permits of invited members.
    guest_uploads: Semaphore,
    queue: UploadQueue,
    pub(in crate::p2p) budgets: Mutex<Budgets>,
}

impl BlobProvider {
    pub(in crate::p2p) fn new(
        endpoint: Endpoint,
        protocol: Vec<u8>,
        store: Arc<BlobStore>,
        config: &Config,
    ) -> Self {
        let upload_limit = RateLimit::new(config.upload_bytes_per_second);
        // Each range must progress every second, or its receiver times out.
        let uploads = upload_limit.senders(PART_BYTES as u64).min(MAX_UPLOADS);
        let download_rate = Mutex::new(DownloadRate::new(Instant::now()));
        Self {
            endpoint,
            protocol,
            store,
            max_store_bytes: config.max_store_bytes,
            download_rate,
            upload_limit,
            download_limit: RateLimit::new(config.download_bytes_per_second),
            uploads: Semaphore::new(uploads),
            guest_uploads: Semaphore::new(uploads / 2),
            queue: UploadQueue::new(),
            budgets: Mutex::default(),
        }
    }

    /// Serves a connection for blobs that a member has opened.
    pub(in crate::p2p) async fn accept(self: Arc<Self>, peer: Arc<Peer>, connection: Connection) {
        if peer.attach_blobs(&connection) {
            peer.set_reached_us();
            self.serve(peer, connection).await;
        }
    }

    /// Responds to a member's range requests until the connection ends.
    pub(in crate::p2p) async fn serve(self: Arc<Self>, peer: Arc<Peer>, connection: Connection) {
        let mut responses = JoinSet::new();
        // QUIC bounds the number of open streams.
        while let Ok((send, receive)) = connection.accept_bi().await {
            while responses.try_join_next().is_some() {}
            responses.spawn(respond(self.clone(), peer.clone(), send, receive));
        }
    }
}

async fn respond(
    provider: Arc<BlobProvider>,
    peer: Arc<Peer>,
    mut send: SendStream,
    mut receive: RecvStream,
) {
    let mut request = [0; REQUEST_BYTES];
    let Ok(Ok(())) = timeout(SEND_TIMEOUT, receive.read_exact(&mut request)).await else { return };
    let Ok(request) = RangeRequest::try_from_slice(&request) else { return };
    let refused = match send_range(&provider, &peer, &request, &mut send).await {
        Ok(()) => return,
        Err(refused) => refused,
    };
    if send.write_all(&[refused as u8]).await.is_ok() {
        _ = send.finish();
    }
}

/// Sends a range, or returns why not. All checks come before the first access to the disk.
async fn send_range(
    provider: &BlobProvider,
    peer: &Peer,
    request: &RangeRequest,
    send: &mut SendStream,
) -> Result<(), RangeStatus> {
    let hash = request.hash;
    let range = request.range().ok_or(RangeStatus::Invalid)?;
    let size_bytes = provider.store.size_bytes(hash).ok_or(RangeStatus::Unknown)?;
    if size_bytes != request.size_bytes {
        return Err(RangeStatus::Invalid);
    }
    let _peer_permit = peer.uploads.try_acquire().map_err(|_| RangeStatus::Busy)?;
    let (priority, shared) = match peer.is_guest.load(Ordering::Relaxed) {
        true => {
            let priority = lock(&provider.budgets).priority(Instant::now(), peer.id, hash);
            (priority.ok_or(RangeStatus::Busy)?, &provider.guest_uploads)
        }
        false => (Priority::Invited, &provider.uploads),
    };
    // A peer that must yield waits with only one range, so the turns go round.
    let shared = || shared.try_acquire().ok().filter(|_| !provider.queue.must_yield(priority));
    let permit = peer.reserved_upload.try_acquire().ok().or_else(shared);
    let _permit = permit.ok_or(RangeStatus::Busy)?;
    let upload = timeout(SEND_TIMEOUT, provider.queue.start(priority)).await;
    let upload = upload.map_err(|_| RangeStatus::Busy)?;
    if priority != Priority::Invited {
        lock(&provider.budgets).charge(Instant::now(), peer.id, hash, range.end - range.start);
    }
    upload.run(upload_range(provider, peer, hash, range, send)).await
}

/// Reads a range and sends it, until the peer has acknowledged it.
async fn upload_range(
    provider: &BlobProvider,
    peer: &Peer,
    hash: Hash,
    range: Range<u64>,
    send: &mut SendStream,
) -> Result<(), RangeStatus> {
    let store = provider.store.clone();
    let encoded = spawn_blocking(move || match store.verified(hash)? {
        Some(blob) => blob.encode(&range).inspect(|encoded| {
            if encoded.is_none() {
                // The node then hashes the blob, and computes its tree again or replaces it.
                let [_, tree] = store.complete_paths(hash);
                _ = neuroshard_base::files::set_aside(&tree);
            }
        }),
        None => Ok(None),
    });
    let encoded = match encoded.await {
        Ok(Ok(Some(encoded))) => encoded,
        Ok(Ok(None)) => {
            tracing::error!("blob {hash} is corrupt on this node's disk, or was just removed");
            return Err(RangeStatus::Unknown);
        }
        Ok(Err(error)) => {
            tracing::error!("cannot read blob {hash}: {error}");
            return Err(RangeStatus::Unknown);
        }
        Err(_) => return Err(RangeStatus::Busy),
    };
    let first = [RangeStatus::Range as u8];
    for part in std::iter::once(&first[..]).chain(encoded.chunks(PART_BYTES)) {
        provider.upload_limit.wait(part.len()).await;
        if !matches!(timeout(SEND_TIMEOUT, send.write_all(part)).await, Ok(Ok(()))) {
            // The receiver must not mistake a truncated response for a complete one.
            _ = send.reset(VarInt::from_u32(0));
            return Ok(());
        }
        peer.add_sent(part.len());
    }
    _ = send.finish();
    // So far, the range may only be in the send buffer.
    _ = timeout(SEND_TIMEOUT, send.stopped()).await;
    Ok(())
}

/// Concurrent range uploads over all peers, besides the one that is reserved for each.
const MAX_UPLOADS: usize = 64;
/// Bytes that are sent at once.
const PART_BYTES: usize = 16 << 10;
/// A peer that reads nothing for this time gets no more of a range.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
