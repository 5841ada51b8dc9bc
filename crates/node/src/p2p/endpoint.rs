//! The QUIC endpoint and its access control.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use iroh::endpoint::{
    AfterHandshakeOutcome, BeforeConnectOutcome, BindOpts, Builder, Connection, EndpointHooks,
    QuicTransportConfig, QuicTransportConfigBuilder, VarInt, presets,
};
use iroh::{Endpoint, EndpointAddr, EndpointId, RelayMode, SecretKey};
use neuroshard_base::crypto::{Hash, SigningKey};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::{self, sign};

use super::congestion::BbrFactory;
use super::relay::{PreferDirect, RelayTransport};
use super::{Config, StartError, TrafficMeter, lock};

/// Names of the protocols in [`protocol_name`].
pub(super) const MESSAGE_PROTOCOL: &str = "messages";
pub(super) const BLOB_PROTOCOL: &str = "blobs";

/// Open to non-members.
pub(super) const REQUEST_PROTOCOL: &str = "requests";
/// Names in [`shared_protocol_name`]. Both are open to non-members.
pub(super) const WATCH_PROTOCOL: &str = "watch";
pub(super) const RELAY_PROTOCOL: &str = "relay";
/// A whole ALPN name, which is the same for all versions and federations. Open to non-members.
pub(super) const IDENTIFY_PROTOCOL: &[u8] = b"neuroshard/identify";

/// The reason sent to the peer when a connection is closed.
pub(super) struct CloseReason {
    code: u32,
    text: &'static str,
}

impl CloseReason {
    /// This node is shutting down.
    pub(super) const SHUTDOWN: Self = Self { code: 0, text: "the node is shutting down" };
    /// The peer is not a member, or no longer one.
    pub(super) const NOT_A_MEMBER: Self = Self { code: 403, text: "not a member" };
    /// It sent a message above the limit.
    pub(super) const MESSAGE_TOO_LARGE: Self = Self { code: 413, text: "message too large" };
    /// It has opened newer connections.
    pub(super) const TOO_MANY: Self = Self { code: 429, text: "too many connections" };
    /// Too many concurrent requests.
    pub(super) const BUSY: Self = Self { code: 503, text: "the node is busy, ask again later" };

    pub(super) fn close(&self, connection: &Connection) {
        connection.close(VarInt::from_u32(self.code), self.text.as_bytes());
    }
}

/// Rejects non-members, except for requests. iroh calls it after the TLS handshake, before any
/// data. It must not hold the [`Endpoint`] that owns it.
#[derive(Clone, Debug)]
pub(super) struct Gate {
    members: Arc<Mutex<BTreeSet<EndpointId>>>,
    requests: Arc<[u8]>,
    meter: Option<TrafficMeter>,
}

impl Gate {
    /// No members. `requests` is the name of the protocol that is open to everybody.
    /// Every connection is shown to `meter`.
    pub(super) fn new(requests: &[u8], meter: Option<TrafficMeter>) -> Self {
        Self { members: Arc::default(), requests: requests.into(), meter }
    }

    /// Admits only these nodes from now on. Open connections stay.
    pub(super) fn replace(&self, members: BTreeSet<EndpointId>) {
        *lock(&self.members) = members;
    }

    fn is_open_to(&self, id: &EndpointId, protocol: &[u8]) -> bool {
        protocol == &*self.requests
            || protocol == IDENTIFY_PROTOCOL
            || protocol == shared_protocol_name(WATCH_PROTOCOL)
            || lock(&self.members).contains(id)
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
        if let Some(meter) = &self.meter {
            meter.watch(connection);
        }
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

/// The ALPN name of a protocol. It includes version and federation, so incompatible nodes cannot
/// connect.
pub(super) fn protocol_name(protocol: &str, federation: Hash) -> Vec<u8> {
    format!("neuroshard/{protocol}/{VERSION}/{federation}").into_bytes()
}

/// The ALPN name of a protocol that a volunteer uses before it knows its host's federation.
pub(super) fn shared_protocol_name(protocol: &str) -> Vec<u8> {
    format!("neuroshard/{protocol}/{VERSION}").into_bytes()
}

/// The transport config of a node's connections, except those that it opens for messages.
pub(super) fn node_transport(config: &Config) -> QuicTransportConfigBuilder {
    transport(config.peer_timeout * TRANSFER_TIMEOUT_FACTOR, STREAMS)
}

/// Opens a port whose connections may also take `relays`.
pub(super) async fn bind_with(
    address: SocketAddr,
    key: &SigningKey,
    transport: QuicTransportConfig,
    gate: Gate,
    relays: RelayTransport,
) -> Result<Endpoint, StartError> {
    let builder = builder(key, transport)
        .hooks(gate)
        .add_custom_transport(Arc::new(relays))
        .path_selector(Arc::new(PreferDirect));
    bind_to(builder, address).await
}

/// The timeout of the message connections of a node with this many peers. It grows with them, which
/// keeps the rate of keep-alives constant. The dialer's shorter timeout binds both sides.
pub(super) fn message_timeout(peer_timeout: Duration, peers: usize) -> Duration {
    let factor = (peers + 1) / MEMBERS_PER_TIMEOUT;
    peer_timeout * factor.clamp(1, TRANSFER_TIMEOUT_FACTOR as usize) as u32
}

/// An endpoint that uses no third-party servers.
pub(super) fn builder(key: &SigningKey, transport: QuicTransportConfig) -> Builder {
    // The preset without iroh's relay and discovery servers.
    Endpoint::builder(presets::Minimal)
        .crypto_provider(crypto_provider())
        .secret_key(key.with_secret(SecretKey::from_bytes))
        .transport_config(transport)
        .relay_mode(RelayMode::Disabled)
}

pub(super) fn crypto_provider() -> Arc<CryptoProvider> {
    // rustls would prefer P-384, whose key exchange takes many times as long.
    let mut tls = Arc::unwrap_or_clone(iroh::tls::default_provider());
    tls.kx_groups.retain(|group| u16::from(group.name()) == X25519);
    Arc::new(tls)
}

/// The node's key as rustls signs with it.
pub(super) fn tls_signer(key: &SigningKey) -> Result<Arc<dyn sign::SigningKey>, rustls::Error> {
    // The DER before an Ed25519 secret key (RFC 8410).
    let prefix = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    let secret = key.with_secret(|secret| [&prefix[..], secret].concat());
    crypto_provider().key_provider.load_private_key(PrivateKeyDer::Pkcs8(secret.into()))
}

/// Opens this port, and no other. `[::]` means IPv4 and IPv6, or only IPv4 on a host without IPv6.
pub(super) async fn bind_to(builder: Builder, address: SocketAddr) -> Result<Endpoint, StartError> {
    let failed =
        |reason: &(dyn std::error::Error + 'static)| StartError::listen("UDP", address, reason);
    let builder = builder.clear_ip_transports();
    let builder = match address.is_ipv6() && address.ip().is_unspecified() {
        true => builder
            .bind_addr(SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port())))
            .and_then(|builder| {
                builder.bind_addr_with_opts(address, BindOpts::default().set_is_required(false))
            }),
        false => builder.bind_addr(address),
    };
    builder.map_err(|e| failed(&e))?.bind().await.map_err(|e| failed(&e))
}

/// The transport config. A peer may open `streams` streams of each kind per connection.
pub(super) fn transport(peer_timeout: Duration, streams: u32) -> QuicTransportConfigBuilder {
    // QUIC detects a dead peer only by silence. The idle timer may restart with our own packet, one
    // keep-alive interval after the peer's last, so their sum must stay below the limit.
    let peer_timeout = peer_timeout.max(MIN_PEER_TIMEOUT);
    let idle = peer_timeout.mul_f64(0.65).as_millis().min(u32::MAX.into()) as u32;
    QuicTransportConfig::builder()
        .max_idle_timeout(Some(VarInt::from_u32(idle).into()))
        // Keep-alives dominate an idle node's work, so send no more than needed.
        .keep_alive_interval(peer_timeout.mul_f64(0.3))
        .max_concurrent_uni_streams(VarInt::from_u32(streams))
        .max_concurrent_bidi_streams(VarInt::from_u32(streams))
        // Bounds a connection's memory. Do not raise the per-stream window: noq 1.4 then closes
        // connections whose first packets overrun a queue.
        .receive_window(VarInt::from_u32(RECEIVE_WINDOW))
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        .congestion_controller_factory(Arc::new(BbrFactory))
}

/// Version of messages and blobs on the wire.
pub(super) const VERSION: u32 = 25;
/// The TLS identifier of the only key exchange.
const X25519: u16 = 0x001d;
/// See [`message_timeout`].
const MEMBERS_PER_TIMEOUT: usize = 8;
/// Transfers outlast longer silences than messages, because a broken one loses its partial ranges.
const TRANSFER_TIMEOUT_FACTOR: u32 = 8;
/// With less, a late packet would end a connection.
const MIN_PEER_TIMEOUT: Duration = Duration::from_millis(500);
/// Streams of each kind that a peer may have open on one connection.
pub(super) const STREAMS: u32 = 32;
/// The flow-control window of a connection.
pub(super) const RECEIVE_WINDOW: u32 = 16 << 20;
/// Datagrams are outside of flow control, and only carry the name of a release.
const DATAGRAM_BUFFER_BYTES: usize = 2048;
