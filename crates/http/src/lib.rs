//! A small HTTP server with resource limits, for a node's dashboard and the inference API.
//!
//! The number, size and duration of requests are bounded, and a failure ends only its request. Each
//! connection carries one request. `origin` rejects cross-site requests. [`slots`] shares a port's
//! connections fairly among clients, here and in the ports of a node or a pool.
//!
//! It imports no other crate of NeuroShard.

mod origin;
pub mod slots;

use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
pub use origin::{is_address, is_same_origin};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};

use crate::slots::{SlotQueue, address_prefix};

/// Reads a body of at most `max_bytes`. Unlike `collect`, this copies each frame, since a frame of
/// one byte can keep a whole read buffer alive.
pub async fn collect_body(
    body: impl Body<Data = Bytes, Error: Into<BoxError>> + Unpin,
    max_bytes: usize,
) -> Result<Bytes, BoxError> {
    let mut body = Limited::new(body, max_bytes);
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    Ok(bytes.into())
}

/// Bounds for the requests of a server.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum number of concurrent requests. As many more may wait. The address that has the
    /// most of either makes room for other addresses.
    pub connections: usize,
    /// Deadline for a request and its response.
    pub duration: Duration,
}

/// The client's address, as a request extension set by [`serve`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientAddress(pub SocketAddr);

/// Binds a port for [`serve`]. Also returns the bound address, in case `address` has port 0.
pub fn listen(address: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

/// Serves requests until the runtime ends. A response is dropped if its client disconnects.
pub async fn serve<A, F, B>(listener: TcpListener, limits: Limits, handler: A) -> io::Result<()>
where
    A: Fn(Request<Incoming>) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let slots = SlotQueue::new(limits.connections);
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                let handler = handler.clone();
                let slots = slots.clone();
                tokio::spawn(async move {
                    let slot = slots.acquire(address_prefix(client.ip())).await?;
                    // Streamed responses must not be delayed.
                    _ = stream.set_nodelay(true);
                    let handler = |mut request: Request<Incoming>| {
                        request.extensions_mut().insert(ClientAddress(client));
                        handler(request)
                    };
                    slot.run(serve_stream(stream, limits.duration, handler)).await
                });
            }
            // For example, too many open files.
            Err(error) => {
                tracing::debug!("a request failed: {error}");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Serves the single request of a connection, within `duration`.
pub async fn serve_stream<S, A, F, B>(stream: S, duration: Duration, handler: A)
where
    S: AsyncRead + AsyncWrite + Unpin,
    A: Fn(Request<Incoming>) -> F,
    F: Future<Output = Response<B>>,
    B: Body<Data = Bytes, Error: Into<BoxError>> + 'static,
{
    let service = service_fn(|request| {
        let response = handler(request);
        async move { Ok::<_, Infallible>(response.await) }
    });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    // A slower client loses the rest of the response.
    if let Ok(Err(error)) = timeout(duration, connection).await {
        tracing::debug!("a request failed: {error}");
    }
}

/// Waits until `stop` is true.
pub async fn wait_until(stop: impl Fn() -> bool) {
    while !stop() {
        sleep(STOP_PERIOD).await;
    }
}

type BoxError = Box<dyn Error + Send + Sync>;
/// Deadline for the request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_HEADER_BYTES: usize = 16 << 10;
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);
const STOP_PERIOD: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn collected_body_does_not_pin_the_read_buffer() {
        let buffer = Bytes::from(vec![7; 1 << 16]);
        let frame = || http_body_util::Full::new(buffer.slice(..2));
        let body = collect_body(frame(), 2).await.unwrap();
        assert!(buffer.is_unique());
        assert_eq!(body[..], [7, 7]);
        assert!(collect_body(frame(), 1).await.is_err());
    }
}
