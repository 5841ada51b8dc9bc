//! Encrypted byte streams between two programs, which need not be nodes of a federation.
//!
//! Each stream has its own connection, so streams never block each other and failures are isolated.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use iroh::endpoint::{
    ConnectError, ConnectionError, QuicTransportConfigBuilder, RecvStream, SendStream,
};
use iroh::{Endpoint, EndpointAddr, EndpointId, TransportAddr};
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{PeerId, SigningKey};
use neuroshard_base::error_chain::one_line;
use neuroshard_http::slots::SlotQueue;
use tokio::io::{Join, join};
use tokio::time::timeout;

use super::endpoint::{bind_to, builder, transport};
use super::identify::handshake_error;
use super::listener::{HandshakeFilter, Listener, ListenerSetup};
use super::messages::CONNECT_TIMEOUT;
use super::names::Resolver;
use super::{PeerAddress, RequestError, StartError, peer};

/// An end-to-end encrypted, bidirectional byte stream.
pub type SecureStream = Join<RecvStream, SendStream>;

/// Accepts streams from anyone who knows its address.
#[derive(Clone, Debug)]
pub struct StreamListener {
    endpoint: Endpoint,
    listener: Arc<Listener>,
}

impl StreamListener {
    /// Binds a UDP port, for a server that has at most this many `connections`. `key` authenticates
    /// the listener.
    pub async fn bind(
        address: SocketAddr,
        key: &SigningKey,
        connections: usize,
    ) -> Result<Self, StartError> {
        let endpoint = bind_to(builder(key, stream_transport().build()), address).await?;
        let listener = Listener::start(ListenerSetup {
            endpoint: endpoint.clone(),
            protocols: vec![PROTOCOL.to_vec()],
            transport: stream_transport(),
            filter: Arc::new(HandshakeFilter::for_server(2 * connections)),
            switch: None,
        });
        Ok(Self { endpoint, listener: Arc::new(listener) })
    }

    /// Where others reach it.
    pub fn address(&self) -> PeerAddress {
        let addresses = self.endpoint.addr().ip_addrs().map(|socket| (*socket).into()).collect();
        PeerAddress { peer: PeerId(*self.endpoint.id().as_bytes()), addresses }
    }

    /// Passes every stream to `handle`, which must terminate, until the port is closed. At most
    /// `most` run concurrently, shared fairly among the clients' addresses.
    pub async fn serve<H, F>(&self, most: usize, handle: H)
    where
        H: Fn(SecureStream) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let slots = SlotQueue::new(most);
        while let Some((connection, source)) = self.listener.accept().await {
            let handle = handle.clone();
            let slots = slots.clone();
            tokio::spawn(async move {
                let slot = tokio::select! {
                    slot = slots.acquire(source) => slot?,
                    _ = connection.closed() => return None,
                };
                let serve = async {
                    let stream = timeout(CONNECT_TIMEOUT, connection.accept_bi()).await;
                    let (send, receive) = stream.ok()?.ok()?;
                    handle(join(receive, send)).await;
                    // Let the peer close once it has everything; closing here would drop data in
                    // flight.
                    timeout(LAST_BYTES_TIMEOUT, connection.closed()).await.ok()
                };
                slot.run(serve).await
            });
        }
    }

    /// Closes the port and notifies all clients.
    pub async fn close(&self) {
        self.endpoint.close().await;
    }
}

/// Opens streams to one [`StreamListener`].
#[derive(Clone, Debug)]
pub struct StreamConnector {
    endpoint: Endpoint,
    id: EndpointId,
    addresses: Vec<NodeAddress>,
    resolver: Arc<Resolver>,
}

impl StreamConnector {
    /// Opens any UDP port. The listener learns the public part of `key`.
    pub async fn bind(to: &PeerAddress, key: &SigningKey) -> Result<Self, RequestError> {
        let failed = |why: String| RequestError::Unreachable(why);
        let id = to.endpoint_id().ok_or_else(|| failed(NO_KEY.to_owned()))?;
        let endpoint = builder(key, stream_transport().build()).bind().await;
        let endpoint = endpoint.map_err(|error| failed(one_line(&error)))?;
        let addresses = to.addresses.clone();
        let resolver = Arc::new(Resolver::new());
        Ok(Self { endpoint, id, addresses, resolver })
    }

    /// Opens a stream. Fails if the listener has a different key.
    pub async fn open(&self) -> Result<SecureStream, RequestError> {
        let failed = |why: String| RequestError::Unreachable(why);
        let sockets = self.resolver.resolve(&self.addresses).await;
        if sockets.is_empty() {
            return Err(failed(format!("cannot resolve {}", NodeAddress::list(&self.addresses))));
        }
        let to = EndpointAddr::from_parts(self.id, sockets.into_iter().map(TransportAddr::Ip));
        let opened = timeout(CONNECT_TIMEOUT, async {
            let connection = self.endpoint.connect(to, PROTOCOL).await;
            let connection = connection.map_err(|error| failed(describe(&error)))?;
            let stream = connection.open_bi().await;
            stream.map_err(|error| failed(one_line(&error)))
        });
        let (send, receive) = opened.await.map_err(|_| failed("no answer".to_owned()))??;
        Ok(join(receive, send))
    }

    /// Closes the port.
    pub async fn close(&self) {
        self.endpoint.close().await;
    }
}

pub(super) fn describe(error: &ConnectError) -> String {
    match handshake_error(error) {
        // This side has rejected the peer's key.
        Some(ConnectionError::TransportError(error)) if error.crypto.is_some() => {
            "the peer at this address has a different key".to_owned()
        }
        Some(other) => peer::describe(other),
        None => one_line(error),
    }
}

/// A connection has one stream, which bounds its memory.
fn stream_transport() -> QuicTransportConfigBuilder {
    transport(PEER_TIMEOUT, 1)
}

/// Name and version in the TLS handshake.
const PROTOCOL: &[u8] = b"neuroshard/streams/1";
/// A connection that is silent for this time has ended.
const PEER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the other side may take to read what it has been sent.
const LAST_BYTES_TIMEOUT: Duration = Duration::from_secs(10);
const NO_KEY: &str = "its key is not a public key";
