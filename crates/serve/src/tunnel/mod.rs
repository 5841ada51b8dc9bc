//! Encrypted connections to an inference server, over QUIC.
//!
//! A [`Proxy`] on the client's machine tunnels requests to an [`EncryptedServer`].

mod payer;
mod proxy;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use neuroshard_base::crypto::SigningKey;
use neuroshard_node::p2p::{PeerAddress, StreamListener};
pub use payer::Payer;
pub use proxy::{Proxy, ServerDescription};
use tokio::time::timeout;

use crate::{ConnectionHandler, LIMITS, Server, Transport};

/// A server that may also accept encrypted connections from a [`Proxy`].
pub struct EncryptedServer {
    server: Server,
    port: Option<StreamListener>,
}

impl EncryptedServer {
    /// Binds the UDP port, if there is one. A server without a key gets an ephemeral one for it.
    pub fn bind(server: Server, address: Option<SocketAddr>) -> io::Result<Self> {
        let Some(address) = address else { return Ok(Self { server, port: None }) };
        let new_key = SigningKey::generate()?;
        let key = server.key().unwrap_or(&new_key);
        let port =
            server.runtime().block_on(StreamListener::bind(address, key, LIMITS.connections));
        Ok(Self { port: Some(port.map_err(io::Error::other)?), server })
    }

    /// The address for a [`Proxy`] to connect to.
    pub fn address(&self) -> Option<PeerAddress> {
        self.port.as_ref().map(StreamListener::address)
    }

    /// Serves requests until `stop` returns true.
    pub fn run(self, listener: TcpListener, stop: impl Fn() -> bool) -> io::Result<()> {
        match &self.port {
            Some(port) => self.server.run_with(listener, port, stop),
            None => self.server.run(listener, stop),
        }
    }
}

impl Transport for StreamListener {
    async fn serve(&self, max_connections: usize, handler: ConnectionHandler) -> io::Error {
        let handle = move |stream| handler.clone().serve(stream);
        StreamListener::serve(self, max_connections, handle).await;
        io::Error::other("the encrypted port was closed")
    }

    async fn close(&self) {
        wait_for_close(StreamListener::close(self)).await;
    }
}

/// Waits briefly for a port to close.
async fn wait_for_close(closed: impl Future<Output = ()>) {
    _ = timeout(CLOSE_TIMEOUT, closed).await;
}

/// QUIC waits three seconds for a peer that has never responded.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
