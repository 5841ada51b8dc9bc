//! The QUIC endpoint and its access control.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use iroh::address_lookup::memory::MemoryLookup;
use iroh::endpoint::{
    AfterHandshakeOutcome, BeforeConnectOutcome, Builder, Connection, EndpointHooks,
    QuicTransportConfig, VarInt, presets,
};
use iroh::{Endpoint, EndpointAddr, EndpointId, RelayMode, SecretKey};
use noq_proto::congestion::{Bbr3Config, CubicConfig};

use super::{Config, CongestionControl, StartError, lock};
use crate::crypto::{Hash, SigningKey};
use crate::error_chain::one_line;

/// Names of the protocols in [`protocol_name`].
pub(super) const MESSAGE_PROTOCOL: &str = "messages";
/// See [`MESSAGE_PROTOCOL`].
pub(super) const BLOB_PROTOCOL: &str = "blobs";

/// See [`MESSAGE_PROTOCOL`]. Nodes that are no members may use it too.
pub(super) const REQUEST_PROTOCOL: &str = "requests";

/// Why a node closes a connection, told to the other one.
pub(super) struct CloseReason {
    code: u32,
    text: &'static str,
}

impl CloseReason {
    /// This node stops.
    pub(super) const SHUTDOWN: Self = Self { code: 0, text: "the node stops" };
    /// The other one is not a member, or not any more.
    pub(super) const NOT_A_MEMBER: Self = Self { code: 403, text: "not a member" };
    /// It sent a message above the limit.
    pub(super) const MESSAGE_TOO_LARGE: Self = Self { code: 413, text: "message too large" };
    /// It has opened newer connections.
    pub(super) const TOO_MANY: Self = Self { code: 429, text: "too many connections" };
    /// Others ask this node too.
    pub(super) const BUSY: Self = Self { code: 503, text: "the node is busy, ask again later" };

    /// Closes a connection for this reason.
    pub(super) fn close(&self, connection: &Connection) {
        connection.close(VarInt::from_u32(self.code), self.text.as_bytes());
    }
}

/// Refuses everyone but members, except for requests. iroh asks it after the TLS handshake, before any
/// data. It must not hold an [`Endpoint`], which owns it.
#[derive(Clone, Debug)]
pub(super) struct Gate {
    members: Arc<Mutex<BTreeSet<EndpointId>>>,
    requests: Arc<[u8]>,
}

impl Gate {
    /// No members. `requests` is the name of the protocol that is open to everybody.
    pub(super) fn new(requests: &[u8]) -> Self {
        Self { members: Arc::default(), requests: requests.into() }
    }

    /// Lets only these nodes in from now on. Open connections stay.
    pub(super) fn replace(&self, members: BTreeSet<EndpointId>) {
        *lock(&self.members) = members;
    }

    fn is_open_to(&self, id: &EndpointId, protocol: &[u8]) -> bool {
        protocol == &*self.requests || lock(&self.members).contains(id)
    }
}

impl EndpointHooks for Gate {
    async fn before_connect<'a>(
        &'a self,
        address: &'a EndpointAddr,
        protocol: &'a [u8],
    ) -> BeforeConnectOutcome {
        match self.is_open_to(&address.id, protocol) {
            true => BeforeConnectOutcome::Accept,
            false => BeforeConnectOutcome::Reject,
        }
    }

    async fn after_handshake<'a>(&'a self, connection: &'a Connection) -> AfterHandshakeOutcome {
        let CloseReason { code, text } = CloseReason::NOT_A_MEMBER;
        match self.is_open_to(&connection.remote_id(), connection.alpn()) {
            true => AfterHandshakeOutcome::Accept,
            false => AfterHandshakeOutcome::Reject {
                error_code: VarInt::from_u32(code),
                reason: text.as_bytes().to_vec(),
            },
        }
    }
}

/// The name of a protocol in the TLS handshake (ALPN). It contains the version and the federation, so
/// nodes that do not belong together cannot connect.
pub(super) fn protocol_name(protocol: &str, federation: Hash) -> Vec<u8> {
    format!("neuroshard/{protocol}/{VERSION}/{federation}").into_bytes()
}

/// Opens the port.
pub(super) async fn bind(
    config: &Config,
    key: &SigningKey,
    gate: Gate,
    addresses: MemoryLookup,
) -> Result<Endpoint, StartError> {
    let transport = transport(config.peer_timeout, config.congestion_control, STREAMS);
    let mut builder = builder(key, transport).address_lookup(addresses).hooks(gate);
    if let Some(address) = config.external {
        builder = builder.external_addr(address);
    }
    bind_to(builder, config.listen).await
}

/// An endpoint that needs no servers of others.
pub(super) fn builder(key: &SigningKey, transport: QuicTransportConfig) -> Builder {
    // The preset without servers of the makers of iroh.
    Endpoint::builder(presets::Minimal)
        .secret_key(key.with_secret(SecretKey::from_bytes))
        .transport_config(transport)
        .relay_mode(RelayMode::Disabled)
}

/// Opens this port, and no other.
pub(super) async fn bind_to(builder: Builder, address: SocketAddr) -> Result<Endpoint, StartError> {
    let failed =
        |reason: &dyn std::error::Error| StartError::Listen { address, reason: one_line(reason) };
    let builder = builder.clear_ip_transports().bind_addr(address).map_err(|e| failed(&e))?;
    builder.bind().await.map_err(|e| failed(&e))
}

/// How connections behave. A peer may have `streams` of each kind open on one of them.
pub(super) fn transport(
    peer_timeout: Duration,
    congestion_control: CongestionControl,
    streams: u32,
) -> QuicTransportConfig {
    // QUIC has no sign of a dead process, only silence. The first packet of a silence may be our own,
    // a keep-alive interval after the peer's last: both together must be below the limit.
    let peer_timeout = peer_timeout.max(MIN_PEER_TIMEOUT);
    let idle = peer_timeout.mul_f64(0.65).as_millis().min(u32::MAX.into()) as u32;
    let transport = QuicTransportConfig::builder()
        .max_idle_timeout(Some(VarInt::from_u32(idle).into()))
        // At rest, a node does little else, so not more often than needed.
        .keep_alive_interval(peer_timeout.mul_f64(0.3))
        .max_concurrent_uni_streams(VarInt::from_u32(streams))
        .max_concurrent_bidi_streams(VarInt::from_u32(streams))
        // Bounds the memory of one connection. The window of a single stream must stay as it is: with
        // a larger one, noq 1.4 closes connections whose first packets overrun a queue.
        .receive_window(VarInt::from_u32(RECEIVE_WINDOW));
    match congestion_control {
        CongestionControl::Bbr3 => {
            transport.congestion_controller_factory(Arc::new(Bbr3Config::default()))
        }
        CongestionControl::Cubic => {
            transport.congestion_controller_factory(Arc::new(CubicConfig::default()))
        }
    }
    .build()
}

/// Version of messages and blobs on the wire.
const VERSION: u32 = 10;
/// With less, a late packet would end a connection.
const MIN_PEER_TIMEOUT: Duration = Duration::from_millis(500);
/// Streams of each kind that a peer may have open on one connection.
const STREAMS: u32 = 32;
/// Bytes that a peer may send on one connection before the node has read them.
const RECEIVE_WINDOW: u32 = 16 << 20;
