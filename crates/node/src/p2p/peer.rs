//! One peer: its queue, connections and statistics.

use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use iroh::endpoint::{Connection, ConnectionError, WeakConnectionHandle};
use iroh::{EndpointAddr, EndpointId, TransportAddr};
use neuroshard_base::crypto::PeerId;
use tokio::sync::{Semaphore, watch};

use super::endpoint::CloseReason;
use super::identify::DialError;
use super::lock;
use super::message_queue::MessageQueue;
use super::rate_limit::RateLimit;
use super::relay::RelayPath;
use super::routes::Routes;

/// A member as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The network path. Absent if the peer is not connected.
    pub route: Option<Route>,
    pub round_trip: Option<Duration>,
    /// Since when it is connected.
    pub connected_since: Option<SystemTime>,
    /// When it last opened a connection to this node.
    pub reached_us: Option<SystemTime>,
    /// Bytes of messages and blobs from the peer, since this node started.
    pub received_bytes: u64,
    /// Bytes of messages and blobs to the peer, since this node started.
    pub sent_bytes: u64,
    /// Messages that were dropped because the peer did not read them in time.
    pub dropped_messages: u64,
    /// Why the last connection, or the last attempt, failed.
    pub last_error: Option<String>,
    /// Whether that was because it has another genesis file or protocol version.
    pub is_incompatible: bool,
    /// The release of its program, as it last reported it.
    pub release: Option<String>,
}

/// The network path to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// Over UDP to this address.
    Direct(SocketAddr),
    /// Over TCP, through the relay of this member, which may be either end.
    Relay(PeerId),
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Direct(address) => address.fmt(f),
            Self::Relay(relay) => write!(f, "relay {:.8}", relay.to_string()),
        }
    }
}

#[derive(Debug)]
pub(super) struct Peer {
    pub(super) id: PeerId,
    endpoint_id: EndpointId,
    pub(super) routes: Arc<Routes>,
    /// Messages to the peer.
    pub(super) queue: MessageQueue,
    /// One permit per concurrent range download.
    pub(super) downloads: Semaphore,
    /// One permit per upload. There are more, because cancellations arrive with a delay.
    pub(super) uploads: Semaphore,
    /// One upload that needs no shared permit, because others can hold all of those.
    pub(super) reserved_upload: Semaphore,
    /// Likewise, one request from the peer.
    pub(super) reserved_request: Semaphore,
    /// See [`Network::set_guest`](super::Network::set_guest).
    pub(super) is_guest: AtomicBool,
    guest_limit: RateLimit,
    /// The connection for fetching blobs, as long as a fetch uses it.
    pub(super) blob_connection: tokio::sync::Mutex<Option<WeakConnectionHandle>>,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    connections: Mutex<Connections>,
    /// The newest connection for messages.
    current: watch::Sender<Option<Connection>>,
}

#[derive(Debug, Default)]
struct Connections {
    is_removed: bool,
    /// The oldest first.
    messages: Vec<Connection>,
    blobs: Vec<WeakConnectionHandle>,
    connected_since: Option<SystemTime>,
    reached_us: Option<SystemTime>,
    last_error: Option<String>,
    is_incompatible: bool,
    release: Option<String>,
}

impl Peer {
    pub(super) fn new(
        id: PeerId,
        endpoint_id: EndpointId,
        routes: Arc<Routes>,
        queue_bytes: usize,
    ) -> Self {
        Self {
            id,
            endpoint_id,
            routes,
            queue: MessageQueue::new(queue_bytes),
            downloads: Semaphore::new(RANGES_IN_FLIGHT),
            uploads: Semaphore::new(2 * RANGES_IN_FLIGHT),
            reserved_upload: Semaphore::new(1),
            reserved_request: Semaphore::new(1),
            is_guest: false.into(),
            guest_limit: RateLimit::new(NonZeroU64::new(GUEST_BYTES_PER_SECOND)),
            blob_connection: tokio::sync::Mutex::default(),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            connections: Mutex::default(),
            current: watch::Sender::default(),
        }
    }

    /// Where to open a connection.
    pub(super) async fn locate(&self) -> EndpointAddr {
        match self.is_connected() {
            // iroh takes the path of the open connection.
            true => self.endpoint_id.into(),
            false => self.routes.locate(self.endpoint_id).await,
        }
    }

    /// Uses a new connection for messages until the result is dropped. If the peer is no longer a
    /// member, closes it and returns `None`.
    pub(super) fn attach(&self, connection: &Connection) -> Option<Attached<'_>> {
        let mut connections = lock(&self.connections);
        if connections.is_removed {
            CloseReason::NOT_A_MEMBER.close(connection);
            return None;
        }
        // Prefer the newest: a restarted peer reconnects before its old connection times out.
        if connections.messages.len() >= MAX_CONNECTIONS {
            CloseReason::TOO_MANY.close(&connections.messages.remove(0));
        }
        connections.messages.push(connection.clone());
        connections.connected_since.get_or_insert_with(SystemTime::now);
        self.current.send_replace(Some(connection.clone()));
        Some(Attached { peer: self, connection: connection.clone() })
    }

    /// Remembers a connection for blobs, so that it is closed with the others. Returns whether the
    /// peer is still a member.
    pub(super) fn attach_blobs(&self, connection: &Connection) -> bool {
        let mut connections = lock(&self.connections);
        if connections.is_removed {
            CloseReason::NOT_A_MEMBER.close(connection);
            return false;
        }
        connections.blobs.retain(|old| old.upgrade().is_some_and(|old| is_open(&old)));
        if connections.blobs.len() >= MAX_CONNECTIONS
            && let Some(oldest) = connections.blobs.remove(0).upgrade()
        {
            CloseReason::TOO_MANY.close(&oldest);
        }
        connections.blobs.push(connection.weak_handle());
        true
    }

    /// Closes all connections, and rejects new ones.
    pub(super) fn close(&self, reason: &CloseReason) {
        let mut connections = lock(&self.connections);
        connections.is_removed = true;
        let blobs = connections.blobs.drain(..).filter_map(|old| old.upgrade()).collect::<Vec<_>>();
        for connection in connections.messages.iter().chain(&blobs) {
            reason.close(connection);
        }
    }

    /// Watches the newest connection for messages.
    pub(super) fn current(&self) -> watch::Receiver<Option<Connection>> {
        self.current.subscribe()
    }

    /// Whether messages can be sent now.
    pub(super) fn is_connected(&self) -> bool {
        self.current.borrow().as_ref().is_some_and(is_open)
    }

    /// Waits until `bytes` of a guest's messages may pass.
    pub(super) async fn throttle(&self, bytes: usize) {
        if self.is_guest.load(Ordering::Relaxed) {
            self.guest_limit.wait(bytes).await;
        }
    }

    pub(super) fn add_received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(super) fn add_sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Remembers that the peer has opened a connection to this node.
    pub(super) fn set_reached_us(&self) {
        lock(&self.connections).reached_us = Some(SystemTime::now());
    }

    pub(super) fn set_release(&self, release: String) {
        lock(&self.connections).release = Some(release);
    }

    pub(super) fn set_error(&self, error: String) {
        self.set_dial_error(&DialError::Failed(error));
    }

    pub(super) fn set_dial_error(&self, error: &DialError) {
        let text = printable(&error.to_string());
        tracing::debug!("peer {}: {text}", self.id);
        let mut connections = lock(&self.connections);
        connections.last_error = Some(text);
        connections.is_incompatible = matches!(error, DialError::Incompatible(_));
    }

    pub(super) fn info(&self) -> PeerInfo {
        let current = self.current.borrow().clone();
        let route = |address: &TransportAddr| match address {
            TransportAddr::Ip(address) => Some(Route::Direct(*address)),
            TransportAddr::Custom(path) => Some(Route::Relay(RelayPath::from_address(path)?.relay)),
            _ => None,
        };
        let open = current.as_ref().filter(|connection| is_open(connection));
        let path = open.and_then(|it| path_in_use(it, |address, rtt| (route(address), rtt)));
        // The connection's task records this only when it next runs. Read after the path, so that
        // a lost route always comes with its cause.
        let error = current.as_ref().and_then(close_error);
        let has_incompatible_relay = self.routes.has_incompatible_relay(self.id);
        let connections = lock(&self.connections);
        PeerInfo {
            route: path.and_then(|(route, _)| route),
            round_trip: path.map(|(_, round_trip)| round_trip),
            connected_since: connections.connected_since,
            reached_us: connections.reached_us,
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
            dropped_messages: self.queue.dropped(),
            last_error: error.or_else(|| connections.last_error.clone()),
            is_incompatible: current.is_none()
                && (connections.is_incompatible || has_incompatible_relay),
            release: connections.release.clone(),
        }
    }
}

/// A connection in use, closed and unregistered on drop.
pub(super) struct Attached<'a> {
    peer: &'a Peer,
    connection: Connection,
}

impl Drop for Attached<'_> {
    fn drop(&mut self) {
        let error = close_error(&self.connection);
        CloseReason::SHUTDOWN.close(&self.connection);
        let mut connections = lock(&self.peer.connections);
        let id = self.connection.stable_id();
        connections.messages.retain(|other| other.stable_id() != id);
        let newest = connections.messages.last().cloned();
        if newest.is_none() {
            connections.connected_since = None;
        }
        if let Some(error) = error {
            tracing::debug!("peer {}: {error}", self.peer.id);
            connections.last_error = Some(error);
        }
        connections.is_incompatible = false;
        self.peer.current.send_replace(newest);
    }
}

pub(super) fn is_open(connection: &Connection) -> bool {
    connection.close_reason().is_none()
}

/// Why a connection has ended, unless this node closed it and so has recorded its own reason.
fn close_error(connection: &Connection) -> Option<String> {
    let reason = connection.close_reason().filter(|it| *it != ConnectionError::LocallyClosed)?;
    Some(printable(&describe(&reason)))
}

/// Why a connection has ended, for the dashboard.
pub(super) fn describe(reason: &ConnectionError) -> String {
    match reason {
        ConnectionError::TimedOut => "the peer is silent".to_owned(),
        ConnectionError::ApplicationClosed(close) => {
            format!("closed by the peer: {}", String::from_utf8_lossy(&close.reason))
        }
        other => other.to_string(),
    }
}

/// Passes the remote address and the round-trip time of the path that packets take to `look`.
pub(super) fn path_in_use<T>(
    connection: &Connection,
    look: impl FnOnce(&TransportAddr, Duration) -> T,
) -> Option<T> {
    let paths = connection.paths();
    // Until iroh has selected a path, the first one is in use.
    let path = paths.iter().find(|path| path.is_selected()).or_else(|| paths.iter().next())?;
    Some(look(path.remote_addr(), path.rtt()))
}

/// Sanitizes an error, which may contain text from the peer. A long one loses its middle, because
/// its cause is at the end.
pub(super) fn printable(text: &str) -> String {
    let mut chars = text.chars().filter(|c| !c.is_control());
    let start = String::from_iter(chars.by_ref().take(MAX_ERROR_CHARS / 3));
    let end = Vec::from_iter(chars.by_ref().rev().take(MAX_ERROR_CHARS - MAX_ERROR_CHARS / 3 - 1));
    let gap = if chars.next().is_some() { "…" } else { "" };
    format!("{start}{gap}{}", String::from_iter(end.into_iter().rev()))
}

const MAX_ERROR_CHARS: usize = 300;
/// Concurrent ranges per peer. One stream is limited by its window: at 100 ms, 8 streams were 2.5
/// times as fast.
pub(super) const RANGES_IN_FLIGHT: usize = 8;
/// The maximum number of connections of one kind with one peer.
const MAX_CONNECTIONS: usize = 4;

/// At most 300 signatures, which take 2% of a core. The largest answer in a dispute takes 4 s.
const GUEST_BYTES_PER_SECOND: u64 = 32 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_short_and_plain() {
        assert_eq!(printable("bad\u{1b}[2J\n"), "bad[2J");
        assert_eq!(printable(&"é".repeat(1000)).chars().count(), MAX_ERROR_CHARS);
        assert!(printable(&("a".repeat(1000) + ": the cause")).ends_with("aaa: the cause"));
    }
}
