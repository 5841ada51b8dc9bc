//! Serving within a federation: encrypted connections over QUIC, and payments in NEURO.
//!
//! * `proxy` tunnels requests to an [`EncryptedServer`] on another machine.
//! * `sales` bills completions; `customer_key` identifies the payer.

mod customer_key;
mod proxy;
mod sales;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

pub use customer_key::CustomerKey;
use neuroshard_base::crypto::SigningKey;
pub use proxy::{Proxy, ServerDescription};
pub use sales::{FindPayments, Sales, SellerAccount};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::server::{LIMITS, SHUTDOWN_TIMEOUT, Server};
use crate::http;
use crate::p2p::{PeerAddress, SecureStream, StreamListener};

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
        let key = server.api.key.as_deref().unwrap_or(&new_key);
        let port = server.runtime.block_on(StreamListener::bind(address, key));
        Ok(Self { port: Some(port.map_err(io::Error::other)?), server })
    }

    /// The address for a [`Proxy`] to connect to.
    pub fn address(&self) -> Option<PeerAddress> {
        self.port.as_ref().map(StreamListener::address)
    }

    /// Serves requests until `stop` returns true.
    pub fn run(self, listener: TcpListener, stop: impl Fn() -> bool) -> io::Result<()> {
        let Self { server, port } = self;
        let Some(port) = port else { return server.run(listener, stop) };
        let api = server.api.clone();
        let handle = move |stream: SecureStream| {
            let api = api.clone();
            http::serve_stream(stream, LIMITS.duration, move |request| api.clone().handle(request))
        };
        let outcome = server.runtime.block_on(async {
            tokio::select! {
                outcome = server.serve(listener, stop) => outcome,
                () = port.serve(LIMITS.connections, handle) => {
                    Err(io::Error::other("the encrypted port was closed"))
                }
            }
        });
        close(&server.runtime, port.close());
        server.runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        outcome
    }
}

/// Waits briefly for a port to close.
fn close(runtime: &Runtime, closed: impl Future<Output = ()>) {
    _ = runtime.block_on(async { timeout(CLOSE_TIMEOUT, closed).await });
}

/// QUIC waits three seconds for a peer that has never responded.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
