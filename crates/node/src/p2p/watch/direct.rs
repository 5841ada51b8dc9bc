//! Dials a watch over UDP with plain QUIC.
//!
//! iroh looks for a better path once a minute whenever the round trip exceeds 10 ms, and that
//! cannot be turned off. Between two machines with a few addresses each, it costs 70 MB a day.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use neuroshard_base::crypto::{PeerId, SigningKey};
use noq::crypto::rustls::QuicClientConfig;
use noq::{ClientConfig, Connection, ConnectionError, Endpoint, TransportConfig, VarInt};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::rustls::pki_types::CertificateDer;

use crate::p2p::endpoint::{WATCH_PROTOCOL, shared_protocol_name};
use crate::p2p::messages::CONNECT_TIMEOUT;
use crate::p2p::relay::{LinkTls, raw_key};
use crate::p2p::{TrafficMeter, lock};

/// Opens connections that use one path, and no NAT traversal.
#[derive(Debug)]
pub(in crate::p2p) struct DirectDialer {
    config: ClientConfig,
    /// The ports for IPv4 and IPv6, by their local address. Each is opened on its first use.
    endpoints: Mutex<BTreeMap<IpAddr, Endpoint>>,
    pub(super) meter: Option<TrafficMeter>,
}

/// Why no address has given a connection, the least informative first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DialFailure {
    Silence,
    /// Something there has ended the handshake.
    Refused,
    OtherKey,
}

impl DirectDialer {
    pub(in crate::p2p) fn new(
        key: &SigningKey,
        meter: Option<TrafficMeter>,
    ) -> Result<Self, tokio_rustls::rustls::Error> {
        let tls = LinkTls::new(key, shared_protocol_name(WATCH_PROTOCOL))?.client;
        let tls = QuicClientConfig::try_from(tls)
            .map_err(|error| tokio_rustls::rustls::Error::General(error.to_string()))?;
        // The other side sends the keep-alives, and its shorter idle timeout applies.
        let mut transport = TransportConfig::default();
        transport
            .max_concurrent_bidi_streams(VarInt::from_u32(0))
            .max_concurrent_uni_streams(VarInt::from_u32(0))
            .datagram_receive_buffer_size(None)
            .mtu_discovery_config(None);
        let mut config = ClientConfig::new(Arc::new(tls));
        config.transport_config(Arc::new(transport));
        Ok(Self { config, endpoints: Mutex::default(), meter })
    }

    /// Connects to the first of the `sockets` at which the node `id` answers. Each gets a head
    /// start on the next, which saves most redundant handshakes.
    pub(super) async fn dial(
        &self,
        id: PeerId,
        sockets: &[SocketAddr],
    ) -> Result<Connection, DialFailure> {
        let mut attempts = JoinSet::new();
        let usable = sockets.iter().filter_map(|it| Some((*it, self.endpoint_for(*it)?)));
        for (index, (socket, endpoint)) in (0..).zip(usable) {
            let config = self.config.clone();
            attempts.spawn(async move {
                sleep(HEAD_START * index).await;
                let connecting = endpoint.connect_with(config, socket, SERVER_NAME);
                let connecting = connecting.map_err(|_| DialFailure::Silence)?;
                match timeout(CONNECT_TIMEOUT, connecting).await {
                    Ok(Ok(connection)) if peer_id(&connection) == Some(id) => Ok(connection),
                    Ok(Ok(_)) => Err(DialFailure::OtherKey),
                    Ok(Err(ConnectionError::TimedOut)) | Err(_) => Err(DialFailure::Silence),
                    Ok(Err(_)) => Err(DialFailure::Refused),
                }
            });
        }
        let mut failure = DialFailure::Silence;
        while let Some(Ok(outcome)) = attempts.join_next().await {
            match outcome {
                Ok(connection) => return Ok(connection),
                Err(other) => failure = failure.max(other),
            }
        }
        Err(failure)
    }

    /// Closes all connections, and gives the other sides a moment to learn of it.
    pub(in crate::p2p) async fn shutdown(&self) {
        let endpoints = std::mem::take(&mut *lock(&self.endpoints));
        for endpoint in endpoints.into_values() {
            endpoint.close(VarInt::from_u32(0), b"");
            // They also detect an unannounced disconnect.
            _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
        }
    }

    /// `None` if this machine lacks the address family.
    fn endpoint_for(&self, to: SocketAddr) -> Option<Endpoint> {
        let local = match to {
            SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
        };
        let mut endpoints = lock(&self.endpoints);
        if let Some(open) = endpoints.get(&local) {
            return Some(open.clone());
        }
        let endpoint = Endpoint::client(SocketAddr::new(local, 0)).ok()?;
        Some(endpoints.entry(local).or_insert(endpoint).clone())
    }
}

/// The key that the other side has proved in the handshake.
fn peer_id(connection: &Connection) -> Option<PeerId> {
    let keys = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    raw_key(keys.first()?)
}

/// A node presents its key whatever name is asked for.
const SERVER_NAME: &str = "neuroshard.invalid";
const HEAD_START: Duration = Duration::from_millis(250);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
