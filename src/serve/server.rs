//! Accepts connections until it is told to stop.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use hyper::Request;
use hyper::body::Incoming;
use tokio::runtime::Runtime;
use tokio::time::sleep;
use tokio::time::timeout;

use super::Sales;
use super::ServedModel;
use super::api::Api;
use super::engine::Engine;
use crate::crypto::SigningKey;
use crate::http;
use crate::http::Limits;
use crate::p2p::PeerAddress;
use crate::p2p::SecureStream;
use crate::p2p::StreamListener;

/// The settings of a server.
pub struct ServerOptions {
    /// The maximum number of running and queued completions.
    pub max_completions: usize,
    /// The memory budget of the KV cache.
    pub cache_bytes: u64,
    /// Allowed values of the `Host` header, besides IP addresses.
    pub host_names: Vec<String>,
    /// Address and UDP port for [`Proxy`](super::Proxy). `None`: it has none.
    pub encrypted: Option<SocketAddr>,
    /// Billing for remote clients. `None`: free.
    pub sales: Option<Sales>,
    /// Whether clients on this machine pay too.
    pub charge_all: bool,
    /// Signs receipts, and authenticates the server to a [`Proxy`](super::Proxy). `None`: receipts
    /// are unsigned, and an ephemeral key authenticates.
    pub key: Option<SigningKey>,
}

/// A server that is ready to run.
pub struct Server {
    runtime: Runtime,
    encrypted: Option<StreamListener>,
    api: Arc<Api>,
}

impl Server {
    /// Starts the decoding thread and binds the port for encrypted requests.
    pub fn start(model: ServedModel, options: ServerOptions) -> io::Result<Self> {
        let runtime = new_runtime()?;
        let model = Arc::new(model);
        let engine = Engine::start(model.clone(), options.max_completions, options.cache_bytes)?;
        let encrypted = match options.encrypted {
            Some(address) => {
                let new_key = SigningKey::generate()?;
                let key = options.key.as_ref().unwrap_or(&new_key);
                let listener = runtime.block_on(StreamListener::bind(address, key));
                Some(listener.map_err(io::Error::other)?)
            }
            None => None,
        };
        Ok(Self { runtime, encrypted, api: Arc::new(Api::new(model, engine, options)) })
    }

    /// Where a [`Proxy`](super::Proxy) reaches it.
    pub fn encrypted_address(&self) -> Option<PeerAddress> {
        self.encrypted.as_ref().map(StreamListener::address)
    }

    /// Serves requests until `stop` returns true.
    pub fn run(self, listener: TcpListener, stop: impl Fn() -> bool) -> io::Result<()> {
        let Self { runtime, encrypted, api } = self;
        let handle = move |request: Request<Incoming>| {
            let api = api.clone();
            async move { api.handle(request).await }
        };
        let handle_stream = {
            let handle = handle.clone();
            move |stream: SecureStream| http::serve_stream(stream, MAX_DURATION, handle.clone())
        };
        let outcome = runtime.block_on(async {
            let serve_encrypted = async {
                match &encrypted {
                    Some(listener) => listener.serve(MAX_CONNECTIONS, handle_stream).await,
                    None => pending().await,
                }
            };
            tokio::select! {
                outcome = http::serve(listener, LIMITS, handle) => outcome,
                () = serve_encrypted => Err(io::Error::other("the encrypted port was closed")),
                () = wait_until(stop) => Ok(()),
            }
        });
        if let Some(listener) = &encrypted {
            close(&runtime, listener.close());
        }
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        outcome
    }
}

/// An async runtime with few threads.
pub fn new_runtime() -> io::Result<Runtime> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    // The blocking threads tokenize.
    runtime.worker_threads(1).max_blocking_threads(2).enable_all().build()
}

/// Waits until `stop` is true.
pub async fn wait_until(stop: impl Fn() -> bool) {
    while !stop() {
        sleep(STOP_PERIOD).await;
    }
}

/// Waits briefly for a port to close.
pub fn close(runtime: &Runtime, closed: impl Future<Output = ()>) {
    _ = runtime.block_on(async { timeout(CLOSE_TIMEOUT, closed).await });
}

/// Bounds for the requests of a server or a proxy.
pub const LIMITS: Limits = Limits { connections: MAX_CONNECTIONS, duration: MAX_DURATION };
/// Many connections are only waiting.
const MAX_CONNECTIONS: usize = 256;
/// OpenAI's clients do not wait longer.
const MAX_DURATION: Duration = Duration::from_secs(600);
const STOP_PERIOD: Duration = Duration::from_millis(50);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// QUIC waits three seconds for a peer that has never responded.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
