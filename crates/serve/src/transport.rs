//! Lets a server accept connections that do not arrive at its TCP port.

use std::io;
use std::sync::Arc;

use neuroshard_http as http;
use tokio::io::{AsyncRead, AsyncWrite};

use super::api::Api;
use super::server::LIMITS;

/// A further source of connections, such as an encrypted tunnel. Its clients count as remote, so
/// they pay if the server has a price.
pub trait Transport {
    /// Passes connections to `handler`, at most `max_connections` at a time. It returns only if the
    /// transport fails, which stops the server.
    fn serve(
        &self,
        max_connections: usize,
        handler: ConnectionHandler,
    ) -> impl Future<Output = io::Error>;

    /// Closes the connections when the server stops. It must finish within a few seconds.
    fn close(&self) -> impl Future<Output = ()>;
}

/// Answers the requests that arrive through a [`Transport`].
#[derive(Clone)]
pub struct ConnectionHandler(pub(super) Arc<Api>);

impl ConnectionHandler {
    /// Serves the single request of a connection.
    pub async fn serve(self, stream: impl AsyncRead + AsyncWrite + Unpin) {
        let handle = move |request| self.0.clone().handle(request);
        http::serve_stream(stream, LIMITS.duration, handle).await;
    }
}
