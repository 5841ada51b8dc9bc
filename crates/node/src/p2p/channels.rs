//! Authenticated connections between machines that decide for themselves whom to admit.
//!
//! They take the same routes as those of a [`Network`](super::Network): UDP where it gets through,
//! and otherwise the relay of a peer.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use iroh::endpoint::{Connection, ConnectionError, VarInt};
use iroh::{Endpoint, TransportAddr};
use neuroshard_base::crypto::{PeerId, SigningKey};
use tokio::io::join;
use tokio::time::timeout;

use super::endpoint::{Gate, RELAY_PROTOCOL, STREAMS, bind_with, protocol_name, transport};
use super::exposure::Exposure;
use super::listener::{Listener, ListenerSetup, Source, widen};
use super::messages::CONNECT_TIMEOUT;
use super::peer::{describe, path_in_use, printable};
use super::relay::{LinkTls, RelayDialer, RelayTransport, Switch};
use super::routes::Routes;
use super::{Config, PeerAddress, RequestError, SecureStream, StartError, streams};

/// A port that accepts [`Channel`]s from anyone, and opens them.
#[derive(Debug)]
pub struct ChannelNetwork {
    endpoint: Endpoint,
    listener: Listener,
    routes: Arc<Routes>,
    exposure: Exposure,
}

/// A QUIC connection. Clones share it.
#[derive(Clone, Debug)]
pub struct Channel(Connection);

/// Why a [`Channel`] has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChannelEnd {
    /// The code with which the peer has closed it, if it has.
    pub code: Option<u64>,
    /// The reason, safe to print.
    pub reason: String,
}

impl ChannelNetwork {
    /// Binds the ports. Of `config`, only the identity, the addresses and the peer timeout count.
    pub async fn start(config: &Config, key: &SigningKey) -> Result<Self, StartError> {
        let (switch, packets) = Switch::new(key.public_key());
        let switch = Arc::new(switch);
        let tls = LinkTls::new(key, protocol_name(RELAY_PROTOCOL, config.federation))?;
        let relays = RelayTransport::new(switch.clone(), packets);
        let quic = transport(config.peer_timeout, 8 * STREAMS);
        let gate = Gate::new(PROTOCOL, None);
        let endpoint = bind_with(config.listen, key, quic.clone().build(), gate, relays).await?;
        let routes = Arc::new(Routes::new(switch, RelayDialer::new(tls.clone(), None)));
        let exposure = Exposure::start(config, &endpoint, &routes, tls).await?;
        let listener = Listener::start(ListenerSetup {
            endpoint: endpoint.clone(),
            protocols: vec![PROTOCOL.to_vec()],
            transport: quic,
            filter: routes.filter.clone(),
            switch: Some(routes.switch.clone()),
        });
        Ok(Self { endpoint, listener, routes, exposure })
    }

    /// Where others reach it.
    pub fn address(&self) -> PeerAddress {
        let peer = PeerId(*self.endpoint.id().as_bytes());
        PeerAddress { peer, addresses: self.exposure.addresses(&self.endpoint) }
    }

    /// Replaces the known peers. This side's relay forwards between them, and theirs are used.
    pub fn set_peers(&self, peers: &[PeerAddress]) {
        self.routes.set_members(peers);
    }

    /// Opens a channel to a known peer.
    pub async fn connect(&self, to: &PeerAddress) -> Result<Channel, RequestError> {
        let unreachable = RequestError::Unreachable;
        let id = to.endpoint_id().ok_or_else(|| unreachable("its key is not valid".into()))?;
        let connecting = self.endpoint.connect(self.routes.locate(id).await, PROTOCOL);
        let connection = timeout(CONNECT_TIMEOUT, connecting).await;
        let connection = connection.map_err(|_| unreachable(self.routes.note_silence(to.peer)))?;
        connection.map(Channel).map_err(|error| unreachable(printable(&streams::describe(&error))))
    }

    /// The next incoming channel, which is slow until it is [trusted](Channel::trust). `None` once
    /// the port is closed.
    pub async fn accept(&self) -> Option<(Channel, Source)> {
        let (connection, source) = self.listener.accept().await?;
        Some((Channel(connection), source))
    }

    /// Closes the port, after the peers have learned why their channels were closed.
    pub async fn close(&self) {
        self.endpoint.close().await;
    }
}

impl Drop for ChannelNetwork {
    fn drop(&mut self) {
        // Ends the tasks of the routes, which own them.
        self.routes.set_members(&[]);
    }
}

impl Channel {
    /// The authenticated key of the other side.
    pub fn peer(&self) -> PeerId {
        PeerId(*self.0.remote_id().as_bytes())
    }

    /// Lets the peer of an incoming channel have megabytes in flight, instead of a stranger's few.
    pub fn trust(&self) {
        widen(&self.0);
    }

    /// Whether `other` is a clone of it.
    pub fn is_same(&self, other: &Self) -> bool {
        self.0.stable_id() == other.0.stable_id()
    }

    /// Opens a stream, which the peer sees with its first bytes. Dropping it ends it gracefully.
    pub async fn open(&self) -> io::Result<SecureStream> {
        let (send, receive) = self.0.open_bi().await?;
        Ok(join(receive, send))
    }

    /// The peer's next stream, in the order in which they were opened.
    pub async fn accept(&self) -> io::Result<SecureStream> {
        let (send, receive) = self.0.accept_bi().await?;
        Ok(join(receive, send))
    }

    /// QUIC's estimate of the round-trip time.
    pub fn round_trip(&self) -> Duration {
        path_in_use(&self.0, |_, round_trip| round_trip).unwrap_or_default()
    }

    /// The UDP address from which the peer's packets come, which may be that of its NAT.
    pub fn observed_address(&self) -> Option<SocketAddr> {
        path_in_use(&self.0, |address, _| match address {
            TransportAddr::Ip(address) => Some(*address),
            _ => None,
        })?
    }

    /// Closes it at once, unless it has ended. The peer learns `code` and the start of `reason`.
    pub fn close(&self, code: u32, reason: &str) {
        // Closing again would overwrite the peer's reason.
        if self.0.close_reason().is_none() {
            self.0.close(VarInt::from_u32(code), reason.as_bytes());
        }
    }

    /// Waits until it has ended.
    pub async fn closed(&self) -> ChannelEnd {
        match self.0.closed().await {
            ConnectionError::ApplicationClosed(close) => ChannelEnd {
                code: Some(close.error_code.into_inner()),
                reason: printable(&String::from_utf8_lossy(&close.reason)),
            },
            other => ChannelEnd { code: None, reason: printable(&describe(&other)) },
        }
    }
}

/// Without a version, so that the two sides can tell each other when theirs differ.
const PROTOCOL: &[u8] = b"neuroshard/channels";
