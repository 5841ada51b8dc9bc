//! Fetching ranges from one holder.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use iroh::endpoint::Connection;
use neuroshard_base::error_chain::one_line;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::download_rate::RangeInFlight;
use super::fetch::Fetch;
use super::request::{RangeRequest, RangeStatus};
use super::schedule::Next;
use super::verified::{DecodeFailure, encoded_bytes};
use crate::p2p::messages::CONNECT_TIMEOUT;
use crate::p2p::peer::{RANGES_IN_FLIGHT, is_open};
use crate::p2p::{Peer, lock};

/// Why a holder sends no more ranges.
#[derive(Debug)]
enum End {
    /// The blob is complete, or the holder was rotated out.
    Complete,
    /// It did not respond, and may be retried.
    Failed(String),
    /// It does not have the blob.
    Refused(String),
    /// It sent bytes that are not the blob's.
    Wrong(String),
}

/// Fetches ranges until the blob is complete, or the holder fails or is rotated out.
pub(super) async fn fetch_from(fetch: Arc<Fetch>, peer: Arc<Peer>) {
    let mut failures = 0;
    while failures < MAX_FAILURES {
        let before = fetch.received_from(&peer);
        // A handshake would cost far more than the transfer of a small blob.
        let is_small = fetch.size_bytes() <= SMALL_BLOB_BYTES && failures == 0;
        let existing = peer.current().borrow().clone().filter(|it| is_small && is_open(it));
        let connection = match existing {
            Some(connection) => Ok(connection),
            None => connect(&fetch, &peer).await,
        };
        let end = match connection {
            Ok(connection) => fetch_over(&fetch, &peer, connection).await,
            Err(end) => end,
        };
        fetch.schedule().give_back_all(peer.id);
        match end {
            End::Complete => return,
            End::Wrong(reason) => return fetch.add_wrong(&peer, reason),
            End::Refused(reason) => {
                return peer.set_error(format!("blob {}: rejected as {reason}", fetch.hash()));
            }
            End::Failed(reason) => {
                peer.set_error(format!("blob {}: {reason}", fetch.hash()));
                failures = if fetch.received_from(&peer) > before { 1 } else { failures + 1 };
                sleep(FIRST_PAUSE * failures).await;
            }
        }
    }
}

/// The peer's connection for blobs, which all fetches share.
async fn connect(fetch: &Fetch, peer: &Peer) -> Result<Connection, End> {
    let mut shared = peer.blob_connection.lock().await;
    let open = shared.as_ref().and_then(|connection| connection.upgrade()).filter(is_open);
    if let Some(connection) = open {
        return Ok(connection);
    }
    let provider = &fetch.provider;
    let dial = provider.endpoint.connect(peer.locate().await, &provider.protocol);
    let connection = timeout(CONNECT_TIMEOUT, dial).await;
    let connection = connection.map_err(|_| End::Failed("no response".into()))?;
    let connection = connection.map_err(|e| End::Failed(one_line(&e)))?;
    if !peer.attach_blobs(&connection) {
        return Err(End::Failed("not a member".into()));
    }
    *shared = Some(connection.weak_handle());
    Ok(connection)
}

async fn fetch_over(fetch: &Arc<Fetch>, peer: &Arc<Peer>, connection: Connection) -> End {
    let mut workers = JoinSet::new();
    for _ in 0..RANGES_IN_FLIGHT.min(fetch.ranges()) {
        workers.spawn(fetch_ranges(fetch.clone(), peer.clone(), connection.clone()));
    }
    while let Some(end) = workers.join_next().await {
        match end {
            Ok(End::Complete) => {}
            Ok(end) => return end,
            Err(error) => return End::Failed(error.to_string()),
        }
    }
    End::Complete
}

async fn fetch_ranges(fetch: Arc<Fetch>, peer: Arc<Peer>, connection: Connection) -> End {
    let mut pause = FIRST_PAUSE;
    loop {
        // Other fetches from this peer may hold all permits.
        let Ok(permit) = peer.downloads.acquire().await else { return End::Complete };
        if !fetch.is_source(&peer) {
            return End::Complete;
        }
        let patience = fetch.patience();
        let next = fetch.schedule().next(peer.id, Instant::now(), patience);
        let range = match next {
            Next::Request(range) => range,
            Next::Complete => return End::Complete,
            Next::Wait => {
                drop(permit);
                sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        match request(&fetch, &peer, &connection, &range).await {
            Ok(Some(encoded)) => {
                pause = FIRST_PAUSE;
                match fetch.store(&peer, range, encoded).await {
                    Ok(()) => {}
                    Err(DecodeFailure::Wrong(reason)) => return End::Wrong(reason),
                    Err(DecodeFailure::Disk(error)) => {
                        fetch.fail(error);
                        return End::Complete;
                    }
                }
            }
            Ok(None) => {
                fetch.schedule().give_back(&range, peer.id);
                drop(permit);
                sleep(pause).await;
                pause = (pause * 2).min(MAX_PAUSE);
            }
            Err(end) => return end,
        }
    }
}

/// The encoded range, or `None` if the holder is busy.
async fn request(
    fetch: &Fetch,
    peer: &Peer,
    connection: &Connection,
    range: &Range<u64>,
) -> Result<Option<Vec<u8>>, End> {
    let failed = |error: &dyn std::error::Error| End::Failed(one_line(error));
    let hash = fetch.hash();
    let size_bytes = fetch.size_bytes();
    let request = RangeRequest { hash, size_bytes, start: range.start, end: range.end };
    let opened = timeout(STALL_TIMEOUT, connection.open_bi()).await;
    let (mut send, mut receive) = opened.map_err(|e| failed(&e))?.map_err(|e| failed(&e))?;
    send.write_all(&request.encode()).await.map_err(|e| failed(&e))?;
    send.finish().map_err(|e| failed(&e))?;

    let expected = encoded_bytes(size_bytes, range);
    let mut response = None;
    let mut encoded = Vec::new();
    let mut _in_flight = None;
    // One extra byte proves the response invalid.
    while encoded.len() <= expected {
        let part = timeout(STALL_TIMEOUT, receive.read_chunk(PART_BYTES)).await;
        let part = part.map_err(|_| End::Failed("no progress".to_owned()))?;
        let Some(part) = part.map_err(|e| failed(&e))? else { break };
        peer.add_received(part.len());
        fetch.provider.download_limit.wait(part.len()).await;
        lock(&fetch.provider.download_rate).add(part.len(), Instant::now());
        let mut part = &part[..];
        if response.is_none()
            && let Some((first, rest)) = part.split_first()
        {
            match RangeStatus::from_byte(*first) {
                Some(RangeStatus::Range) => encoded.reserve_exact(expected),
                Some(RangeStatus::Busy) => return Ok(None),
                Some(refused) => return Err(End::Refused(format!("{refused:?}"))),
                None => return Err(End::Wrong(format!("unknown response {first}"))),
            }
            _in_flight = Some(RangeInFlight::new(&fetch.provider.download_rate, expected as u64));
            response = Some(*first);
            part = rest;
        }
        encoded.extend_from_slice(part);
    }
    // An honest holder that fails resets the stream; only a faulty one sends the wrong length.
    match encoded.len() {
        _ if response.is_none() => Err(End::Failed("an empty response".to_owned())),
        bytes if bytes == expected => Ok(Some(encoded)),
        bytes => Err(End::Wrong(format!("{bytes} bytes instead of {expected}"))),
    }
}

/// A range times out after this long without a byte. On a congested link, repeated loss of one
/// packet stalls a stream for seconds; a second request covers a holder that has really stopped.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// A blob up to this size is fetched over the connection for messages.
pub const SMALL_BLOB_BYTES: u64 = 64 << 10;
/// Consecutive failures after which a holder is dropped.
const MAX_FAILURES: u32 = 3;
/// The initial retry backoff.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// How often an idle worker looks for slow ranges.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum size of one read.
const PART_BYTES: usize = 64 << 10;
