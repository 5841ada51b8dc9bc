//! Watches: a request to which a node replies again whenever its answer changes.
//!
//! A handshake costs as much traffic as four minutes of an idle connection. So a node that waits
//! for something keeps one connection open, which also shows the other side that it is still there.
//! Watches are open to anybody, of any federation. Each reply is a length byte and its content.

mod direct;

use std::net::IpAddr;
use std::time::Duration;

use direct::DialFailure;
pub(super) use direct::DirectDialer;
use iroh::endpoint::{
    ConnectError, ConnectOptions, Connection, ConnectionError, RecvStream, SendStream,
};
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::PeerId;
use neuroshard_base::error_chain::one_line;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::endpoint::{WATCH_PROTOCOL, shared_protocol_name, transport};
use super::identify::{DialError, handshake_error};
use super::messages::CONNECT_TIMEOUT;
use super::peer::{describe, printable};
use super::{Network, PeerAddress, Source, TrafficMeter};

/// A watch that another node has opened.
#[derive(Debug)]
pub struct IncomingWatch {
    /// The requester: authenticated, but not necessarily a member.
    pub from: PeerId,
    /// Its IPv4 address or IPv6 prefix, unless it comes through the relay of another node.
    pub ip: Option<IpAddr>,
    pub request: Vec<u8>,
    /// The channel for replies of at most 255 bytes. It closes when the requester has gone, and
    /// dropping it ends the watch. Its holder must bound the number of watches that it keeps.
    pub replies: mpsc::Sender<Vec<u8>>,
}

/// Why a watch could not be opened, or has broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WatchError {
    /// A node with another key answers at the address.
    OtherKey,
    /// The node there has another protocol version, as this text explains.
    OtherVersion(String),
    /// Nobody answers, or the connection is lost.
    Unreachable(String),
}

/// The requester's end of a watch. Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct Watch {
    link: Link,
    replies: RecvStream,
    /// The bytes of incomplete replies.
    received: Vec<u8>,
}

#[derive(Debug)]
enum Link {
    Direct(noq::Connection),
    /// Over any route, which may be a relay.
    Routed(Connection),
}

impl Watch {
    /// Sends a request to any node.
    pub(crate) async fn open(
        network: &Network,
        to: &PeerAddress,
        request: &[u8],
    ) -> Result<Self, WatchError> {
        network.routes.add(to);
        let link = match to.addresses.iter().any(NodeAddress::is_relay) {
            true => dial_routed(network, to).await?,
            false => dial_direct(network, to).await?,
        };
        let send = async {
            let streams = match &link {
                Link::Direct(connection) => connection.open_bi().await,
                Link::Routed(connection) => connection.open_bi().await,
            };
            let (mut send, replies) = streams.ok()?;
            send.write_all(request).await.ok()?;
            send.finish().ok().map(|()| replies)
        };
        match timeout(CONNECT_TIMEOUT, send).await {
            Ok(Some(replies)) => Ok(Self { link, replies, received: Vec::new() }),
            _ => Err(link.explain("it takes no request".into())),
        }
    }

    /// The next reply, or `None` once the node has ended the watch. Cancelling this loses nothing.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<u8>>, WatchError> {
        loop {
            let end = self.received.first().map(|length| 1 + usize::from(*length));
            if let Some(end) = end.filter(|end| *end <= self.received.len()) {
                return Ok(Some(self.received.drain(..end).skip(1).collect()));
            }
            match self.replies.read_chunk(MAX_BYTES).await {
                Ok(Some(part)) => self.received.extend_from_slice(&part),
                Ok(None) => return Ok(None),
                Err(error) => return Err(self.link.explain(one_line(&error))),
            }
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // The meter's task holds a direct connection too.
        if let Link::Direct(connection) = &self.link {
            connection.close(0_u32.into(), b"");
        }
    }
}

impl Link {
    fn explain(&self, otherwise: String) -> WatchError {
        let reason = match self {
            Self::Direct(connection) => connection.close_reason(),
            Self::Routed(connection) => connection.close_reason(),
        };
        WatchError::Unreachable(printable(&reason.map_or(otherwise, |reason| describe(&reason))))
    }
}

async fn dial_direct(network: &Network, to: &PeerAddress) -> Result<Link, WatchError> {
    let sockets = network.routes.resolver.resolve(&to.addresses).await;
    let connection = match network.direct.dial(to.peer, &sockets).await {
        Ok(connection) => connection,
        Err(DialFailure::OtherKey) => return Err(WatchError::OtherKey),
        Err(DialFailure::Silence) => {
            return Err(WatchError::Unreachable(network.routes.note_silence(to.peer)));
        }
        // That way can ask the node which version it has.
        Err(DialFailure::Refused) => return dial_routed(network, to).await,
    };
    if let Some(mut count) = network.direct.meter.as_ref().map(TrafficMeter::counter) {
        let connection = connection.clone();
        count(connection.stats());
        tokio::spawn(async move {
            while timeout(METER_PERIOD, connection.closed()).await.is_err() {
                count(connection.stats());
            }
            count(connection.stats());
        });
    }
    Ok(Link::Direct(connection))
}

async fn dial_routed(network: &Network, to: &PeerAddress) -> Result<Link, WatchError> {
    let Network { endpoint, routes, messages, .. } = network;
    let address = routes.locate(to.endpoint_id().ok_or(WatchError::OtherKey)?).await;
    let dial = async {
        let transport = transport(PEER_TIMEOUT, 0).build();
        let options = ConnectOptions::new().with_transport_config(transport);
        let protocol = shared_protocol_name(WATCH_PROTOCOL);
        let dial = endpoint.connect_with_opts(address.clone(), &protocol, options);
        Ok::<_, ConnectError>(dial.await?.await?)
    };
    match timeout(CONNECT_TIMEOUT, dial).await {
        Ok(Ok(connection)) => Ok(Link::Routed(connection)),
        Ok(Err(error)) if is_other_key(&error) => Err(WatchError::OtherKey),
        Ok(Err(error)) => Err(match messages.identity.explain(&error, endpoint, address).await {
            DialError::Failed(why) => WatchError::Unreachable(printable(&why)),
            incompatible => WatchError::OtherVersion(incompatible.to_string()),
        }),
        Err(_) => Err(WatchError::Unreachable(routes.note_silence(to.peer))),
    }
}

/// Whether this node has aborted the handshake because the peer presented an unexpected key.
fn is_other_key(error: &ConnectError) -> bool {
    let Some(ConnectionError::TransportError(error)) = handshake_error(error) else { return false };
    u64::from(error.code) == UNKNOWN_CA
}

/// Passes watches to their inbox, and their replies back.
#[derive(Debug)]
pub(super) struct WatchHandler(pub(super) mpsc::Sender<IncomingWatch>);

impl WatchHandler {
    pub(super) async fn accept(&self, connection: Connection, source: Source) {
        tokio::select! {
            _ = self.serve(&connection, source) => {}
            _ = connection.closed() => {}
        }
    }

    async fn take_request(
        &self,
        connection: &Connection,
        source: Source,
    ) -> Option<(SendStream, mpsc::Receiver<Vec<u8>>)> {
        let (send, mut receive) = connection.accept_bi().await.ok()?;
        let request = receive.read_to_end(MAX_BYTES).await.ok()?;
        let from = PeerId(*connection.remote_id().as_bytes());
        let ip = match source {
            Source::Prefix(ip) | Source::MemberSocket(ip, _) => Some(ip),
            Source::Relay(_) | Source::MemberPath { .. } => None,
        };
        let (replies, queued) = mpsc::channel(QUEUED_REPLIES);
        self.0.send(IncomingWatch { from, ip, request, replies }).await.ok()?;
        Some((send, queued))
    }

    async fn serve(&self, connection: &Connection, source: Source) -> Option<()> {
        let (mut send, mut replies) =
            timeout(STALL_TIMEOUT, self.take_request(connection, source)).await.ok()??;
        while let Some(reply) = replies.recv().await {
            let frame = [&[u8::try_from(reply.len()).ok()?], &reply[..]].concat();
            timeout(STALL_TIMEOUT, send.write_all(&frame)).await.ok()?.ok()?;
        }
        send.finish().ok()?;
        // Closing first could discard the last reply.
        timeout(STALL_TIMEOUT, connection.closed()).await.ok().map(drop)
    }
}

/// The largest request or reply.
const MAX_BYTES: usize = 255;
const QUEUED_REPLIES: usize = 4;
/// How long a requester may take to send its request, to read a reply, and to close.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than that of the other side, so that only one side sends keep-alives.
const PEER_TIMEOUT: Duration = Duration::from_secs(60);
const METER_PERIOD: Duration = Duration::from_secs(1);
/// TLS alert 48 as a QUIC error (RFC 9001, section 4.8).
const UNKNOWN_CA: u64 = 0x100 + 48;
