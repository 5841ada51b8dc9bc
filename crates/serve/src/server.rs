//! Accepts connections until shutdown.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::crypto::SigningKey;
use neuroshard_http as http;
use neuroshard_http::{Limits, wait_until};
use tokio::runtime::Runtime;

use super::api::Api;
use super::blocking::BLOCKING_THREADS;
use super::engine::Engine;
use super::{AccessPolicy, Billing, ConnectionHandler, ServedModel, Transport};

/// The settings of a server.
pub struct ServerOptions {
    /// The number of running and queued completions beyond which a client gets only its share.
    pub max_completions: usize,
    /// The memory budget of the KV cache.
    pub cache_bytes: u64,
    /// How much of it may hold finished sequences, for later prompts that begin with them.
    pub prefix_cache_bytes: u64,
    /// Which host names and web pages are allowed.
    pub access: AccessPolicy,
    /// Billing for remote clients. `None`: free.
    pub billing: Option<Arc<dyn Billing>>,
    /// Whether clients on this machine pay too.
    pub charge_all: bool,
    /// Signs receipts, and authenticates the server to a proxy. `None`: receipts
    /// are unsigned, and an ephemeral key authenticates.
    pub key: Option<SigningKey>,
}

/// A server that is ready to run.
pub struct Server {
    runtime: Runtime,
    api: Arc<Api>,
    limits: Limits,
}

impl Server {
    /// Starts the decoding thread.
    pub fn start(model: ServedModel, options: ServerOptions) -> io::Result<Self> {
        let runtime = new_runtime()?;
        let model = Arc::new(model);
        let engine = Engine::start(model.clone(), &options)?;
        let connections = options.max_completions.saturating_add(SPARE_CONNECTIONS);
        let limits = Limits { connections: connections.max(LIMITS.connections), ..LIMITS };
        Ok(Self { runtime, api: Arc::new(Api::new(model, engine, options)), limits })
    }

    /// Serves requests until `stop` returns true.
    pub fn run(self, listener: TcpListener, stop: impl Fn() -> bool) -> io::Result<()> {
        let outcome = self.runtime.block_on(self.serve(listener, stop));
        self.runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        outcome
    }

    /// Like [`Self::run`], but also serves the connections of `transport`, and then closes it.
    pub fn run_with(
        self,
        listener: TcpListener,
        transport: &impl Transport,
        stop: impl Fn() -> bool,
    ) -> io::Result<()> {
        let handler = ConnectionHandler(self.api.clone());
        let outcome = self.runtime.block_on(async {
            let outcome = tokio::select! {
                outcome = self.serve(listener, stop) => outcome,
                error = transport.serve(self.limits.connections, handler) => Err(error),
            };
            transport.close().await;
            outcome
        });
        self.runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        outcome
    }

    /// The runtime in which a [`Transport`] must open its sockets.
    pub fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    /// The [key](ServerOptions::key) that signs completion receipts.
    pub fn key(&self) -> Option<&SigningKey> {
        self.api.key.as_deref()
    }

    async fn serve(&self, listener: TcpListener, stop: impl Fn() -> bool) -> io::Result<()> {
        let api = self.api.clone();
        let handle = move |request| api.clone().handle(request);
        tokio::select! {
            outcome = http::serve(listener, self.limits, handle) => outcome,
            () = wait_until(stop) => Ok(()),
        }
    }
}

/// An async runtime with few threads.
pub fn new_runtime() -> io::Result<Runtime> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(1).max_blocking_threads(BLOCKING_THREADS).enable_all().build()
}

/// Bounds for the requests of a proxy, and of a server unless its queue needs more connections.
/// Requests wait only in that queue, where clients take turns.
pub const LIMITS: Limits = Limits { connections: 256, waiting: 0, duration: MAX_DURATION };
/// For the requests that are being read or answered while the queue is full.
const SPARE_CONNECTIONS: usize = 128;
/// OpenAI's clients do not wait longer.
const MAX_DURATION: Duration = Duration::from_secs(600);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
