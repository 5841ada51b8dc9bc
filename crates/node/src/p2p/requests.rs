//! Request-response calls to one node.
//!
//! Each request opens its own connection, so this is for rare calls. Unlike messages and blobs it
//! is open to non-members, so request size and concurrency are tightly bounded.

use std::time::Duration;

use iroh::endpoint::{Connection, VarInt};
use neuroshard_base::crypto::PeerId;
use neuroshard_base::error_chain::one_line;
use neuroshard_http::slots::Slots;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use super::endpoint::CloseReason;
use super::messages::CONNECT_TIMEOUT;
use super::peer::describe;
use super::rate_limit::RateLimit;
use super::{Network, Peer, PeerAddress, Source};

/// The maximum size of a request.
pub const MAX_REQUEST_BYTES: usize = 4096;

/// A request from another node.
#[derive(Debug)]
pub struct IncomingRequest {
    /// The requester: authenticated, but not necessarily a member.
    pub from: PeerId,
    /// The request, at most `MAX_REQUEST_BYTES`.
    pub request: Vec<u8>,
    /// The channel for the response. Dropping it sends none.
    pub response: oneshot::Sender<Vec<u8>>,
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// No connection to the node.
    #[error("cannot reach it: {0}")]
    Unreachable(String),
    /// The node closed the connection.
    #[error("no response: {0}")]
    NoResponse(String),
    /// The response exceeds the caller's limit.
    #[error("its response exceeds {limit} bytes")]
    TooLong { limit: usize },
}

#[derive(Debug)]
pub(super) struct RequestHandler {
    inbox: mpsc::Sender<IncomingRequest>,
    of_members: Semaphore,
    of_strangers: Slots<Source>,
}

impl RequestHandler {
    pub(super) fn new(inbox: mpsc::Sender<IncomingRequest>) -> Self {
        Self {
            inbox,
            of_members: Semaphore::new(MEMBERS_AT_ONCE),
            of_strangers: Slots::new(STRANGERS_AT_ONCE),
        }
    }

    async fn respond(&self, member: Option<&Peer>, connection: &Connection) -> Option<()> {
        let from = PeerId(*connection.remote_id().as_bytes());
        let (mut send, mut receive) = connection.accept_bi().await.ok()?;
        let request = receive.read_to_end(MAX_REQUEST_BYTES).await.ok()?;
        let response = match request.is_empty() {
            true => vec![u8::from(member.is_some_and(Peer::is_connected))],
            false => {
                let (response, responded) = oneshot::channel();
                self.inbox.send(IncomingRequest { from, request, response }).await.ok()?;
                responded.await.ok()?
            }
        };
        for part in response.chunks(PART_BYTES) {
            timeout(STALL_TIMEOUT, send.write_all(part)).await.ok()?.ok()?;
        }
        send.finish().ok()?;
        // The other side closes when it has everything.
        connection.closed().await;
        Some(())
    }

    /// Serves the request of a `member`, or else of a stranger.
    pub(super) async fn accept(
        &self,
        member: Option<&Peer>,
        connection: Connection,
        source: Source,
    ) {
        let Some(member) = member else {
            let respond = timeout(MAX_STRANGER_RESPONSE_TIME, self.respond(None, &connection));
            if self.of_strangers.take(source).run(respond).await.is_none() {
                CloseReason::BUSY.close(&connection);
            }
            return;
        };
        let reserved = member.reserved_request.try_acquire();
        let Ok(_slot) = reserved.or_else(|_| self.of_members.try_acquire()) else {
            return CloseReason::BUSY.close(&connection);
        };
        // Without a response the connection is closed, which the peer sees.
        _ = timeout(MAX_RESPONSE_TIME, self.respond(Some(member), &connection)).await;
    }
}

/// Sends a request and awaits a response of at most `limit` bytes.
pub(super) async fn ask(
    network: &Network,
    to: &PeerAddress,
    request: &[u8],
    limit: usize,
) -> Result<Vec<u8>, RequestError> {
    let Network { endpoint, routes, request_protocol: protocol, blobs, .. } = network;
    let unreachable = |why: &str| RequestError::Unreachable(why.to_owned());
    let id = to.endpoint_id().ok_or_else(|| unreachable("its key is not a public key"))?;
    routes.add(to);
    let address = routes.locate(id).await;
    let connection = timeout(CONNECT_TIMEOUT, endpoint.connect(address.clone(), protocol)).await;
    let connection = connection.map_err(|_| unreachable(&routes.note_silence(to.peer)))?;
    let connection = match connection {
        Ok(connection) => connection,
        Err(error) => {
            let why = network.messages.identity.explain(&error, endpoint, address).await;
            return Err(unreachable(&why.to_string()));
        }
    };
    let response = receive_response(&connection, request, limit, &blobs.download_limit);
    let response = timeout(response_time(limit), response).await;
    connection.close(VarInt::from_u32(0), b"answered");
    response.map_err(|elapsed| RequestError::NoResponse(one_line(&elapsed)))?
}

/// How long a response of `limit` bytes may take. An honest node gives up before that, so this
/// stops only one that trickles.
fn response_time(limit: usize) -> Duration {
    let parts = u32::try_from(limit / PART_BYTES).unwrap_or(u32::MAX);
    RESPONSE_TIMEOUT + STALL_TIMEOUT.saturating_mul(parts).min(MAX_RESPONSE_TIME)
}

async fn receive_response(
    connection: &Connection,
    request: &[u8],
    limit: usize,
    rate: &RateLimit,
) -> Result<Vec<u8>, RequestError> {
    // The peer's close reason is more informative than a broken stream.
    let failed = |error: &dyn std::error::Error| {
        let reason = connection.close_reason();
        RequestError::NoResponse(reason.map_or_else(|| one_line(error), |reason| describe(&reason)))
    };
    let (mut send, mut receive) = connection.open_bi().await.map_err(|e| failed(&e))?;
    send.write_all(request).await.map_err(|e| failed(&e))?;
    send.finish().map_err(|e| failed(&e))?;
    let mut response = Vec::new();
    loop {
        let part = timeout(RESPONSE_TIMEOUT, receive.read_chunk(PART_BYTES)).await;
        match part.map_err(|e| failed(&e))?.map_err(|e| failed(&e))? {
            None => return Ok(response),
            Some(part) if response.len() + part.len() > limit => {
                return Err(RequestError::TooLong { limit });
            }
            Some(part) => {
                rate.wait(part.len()).await;
                response.extend_from_slice(&part);
            }
        }
    }
}

/// Concurrent requests from members, besides the one that is reserved for each.
const MEMBERS_AT_ONCE: usize = 16;
/// Concurrent requests from non-members.
const STRANGERS_AT_ONCE: usize = 16;
/// Deadline for a request and its response.
const MAX_RESPONSE_TIME: Duration = Duration::from_secs(300);
const MAX_STRANGER_RESPONSE_TIME: Duration = Duration::from_secs(20);
/// The timeout for a peer that stops reading the response.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the next part of a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Bytes that are sent or taken at once.
const PART_BYTES: usize = 64 << 10;
