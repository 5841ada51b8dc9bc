//! A small HTTP server with resource limits, for a node's dashboard and the inference API.
//!
//! The number, size and duration of requests are bounded, and a failure ends only its request. Each
//! connection carries one request. `origin` rejects cross-site requests. [`slots`] shares a port's
//! connections fairly among clients, here and in the ports of a node or a pool. `refusal` answers
//! those that find no room.
//!
//! It imports no other crate of NeuroShard.

mod origin;
mod refusal;
pub mod slots;

use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
pub use origin::{is_address, is_same_origin};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::refusal::{MAX_REFUSALS, refuse};
use crate::slots::{SlotQueue, Slots, address_prefix};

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
    /// The maximum number of concurrent requests. The address that has the most makes room for
    /// other addresses.
    pub connections: usize,
    /// How many more may wait. Further ones get status 429.
    pub waiting: usize,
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
    let port = Port::new(limits);
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                tokio::spawn(port.clone().serve(stream, client, handler.clone()));
            }
            // For example, too many open files.
            Err(error) => {
                tracing::debug!("a request failed: {error}");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// What the connections of one port share.
#[derive(Clone)]
struct Port {
    slots: SlotQueue<IpAddr>,
    refusals: Slots<IpAddr>,
    duration: Duration,
}

impl Port {
    fn new(Limits { connections, waiting, duration }: Limits) -> Self {
        let slots = SlotQueue::with_waiting(connections, waiting);
        Self { slots, refusals: Slots::new(MAX_REFUSALS), duration }
    }

    /// Serves a connection, or refuses it if it gets no slot, or loses it before its response.
    async fn serve<A, F, B>(self, mut stream: TcpStream, client: SocketAddr, handler: A)
    where
        A: Fn(Request<Incoming>) -> F,
        F: Future<Output = Response<B>>,
        B: Body<Data = Bytes, Error: Into<BoxError>> + 'static,
    {
        let source = address_prefix(client.ip());
        // Streamed responses must not be delayed.
        _ = stream.set_nodelay(true);
        let has_responded = &AtomicBool::new(false);
        let handler = |mut request: Request<Incoming>| {
            request.extensions_mut().insert(ClientAddress(client));
            let response = handler(request);
            async move {
                let response = response.await;
                has_responded.store(true, Ordering::Relaxed);
                response
            }
        };
        if let Some(slot) = self.slots.acquire(source).await {
            let served = slot.run(serve_stream(&mut stream, self.duration, handler)).await;
            if served.is_some() || has_responded.load(Ordering::Relaxed) {
                return;
            }
        }
        refuse(stream, self.refusals.take(source)).await;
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
    use http_body_util::Full;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;

    const REQUEST: &[u8] = b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 2\r\n\r\n{}";

    /// A client that has sent a request, and the server's end of its connection.
    async fn connect() -> (TcpStream, TcpStream) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(REQUEST).await.unwrap();
        (client, listener.accept().await.unwrap().0)
    }

    async fn expect_refusal(mut client: TcpStream) {
        let mut reply = String::new();
        client.read_to_string(&mut reply).await.unwrap();
        let (head, body) = reply.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 429 ") && head.contains("retry-after: 1"), "{head}");
        assert!(head.ends_with(&format!("content-length: {}", body.len())), "{head}");
    }

    #[tokio::test]
    async fn a_connection_that_gets_no_slot_or_loses_it_is_answered() {
        let port = Port::new(Limits { connections: 2, waiting: 0, duration: Duration::MAX });
        let (begun, mut requests) = unbounded_channel();
        let handler = move |_: Request<Incoming>| {
            begun.send(()).unwrap();
            std::future::pending::<Response<Full<Bytes>>>()
        };
        // The address is only a label. All connections are on loopback.
        let ask = async |source: u8| {
            let (client, stream) = connect().await;
            let address = SocketAddr::from(([127, 0, 0, source], 1));
            tokio::spawn(port.clone().serve(stream, address, handler.clone()));
            client
        };
        let _oldest = ask(1).await;
        requests.recv().await.unwrap();
        let newest = ask(1).await;
        requests.recv().await.unwrap();
        expect_refusal(ask(1).await).await;
        let _other = ask(2).await;
        requests.recv().await.unwrap();
        expect_refusal(newest).await;
    }

    #[tokio::test]
    async fn collected_body_does_not_pin_the_read_buffer() {
        let buffer = Bytes::from(vec![7; 1 << 16]);
        let frame = || Full::new(buffer.slice(..2));
        let body = collect_body(frame(), 2).await.unwrap();
        assert!(buffer.is_unique());
        assert_eq!(body[..], [7, 7]);
        assert!(collect_body(frame(), 1).await.is_err());
    }
}
