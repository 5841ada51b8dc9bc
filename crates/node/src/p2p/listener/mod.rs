//! Accepts the QUIC connections of a port, and bounds what strangers can make it do.
//!
//! Every QUIC port has one [`Listener`]. `filter` decides on the first packet of each handshake,
//! before it costs a signature or any state, and `budget` does its accounting. An accepted
//! connection starts with a small receive window, until its handler trusts the peer ([`widen`]).

mod budget;
mod filter;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(crate) use filter::Source;
pub(super) use filter::{Caller, Decision, HandshakeFilter};
use iroh::Endpoint;
use iroh::endpoint::{Connection, Incoming, IncomingAddr, QuicTransportConfigBuilder, VarInt};
use neuroshard_base::crypto::PeerId;
use noq_proto::congestion::{Controller, ControllerFactory};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep_until, timeout};

use super::congestion::BbrFactory;
use super::endpoint::RECEIVE_WINDOW;
use super::relay::{RelayPath, Switch};

/// The incoming connections of an endpoint. Dropping it ends the pending handshakes.
#[derive(Debug)]
pub(super) struct Listener {
    connections: Mutex<mpsc::Receiver<(Connection, Source)>>,
    _task: JoinSet<()>,
}

/// What a [`Listener`] accepts.
pub(super) struct ListenerSetup {
    pub endpoint: Endpoint,
    /// The ALPN names.
    pub protocols: Vec<Vec<u8>>,
    pub transport: QuicTransportConfigBuilder,
    pub filter: Arc<HandshakeFilter>,
    /// The links to relays, if the endpoint has any.
    pub switch: Option<Arc<Switch>>,
}

impl Listener {
    /// Starts accepting. Must be called in a tokio runtime.
    pub(super) fn start(setup: ListenerSetup) -> Self {
        let (accepted, connections) = mpsc::channel(1);
        let mut task = JoinSet::new();
        task.spawn(setup.run(accepted));
        Self { connections: Mutex::new(connections), _task: task }
    }

    /// The next authenticated connection. `None` once the endpoint is closed. Cancel-safe.
    pub(super) async fn accept(&self) -> Option<(Connection, Source)> {
        self.connections.lock().await.recv().await
    }
}

/// Gives the connection of a trusted peer the full receive window.
pub(super) fn widen(connection: &Connection) {
    connection.set_receive_window(VarInt::from_u32(RECEIVE_WINDOW));
}

impl ListenerSetup {
    /// Decides on every first packet without waiting for anything else. iroh queues up to 65,536 of
    /// them with their keys, and offers no way to lower that, so the queue must be kept empty.
    async fn run(self, accepted: mpsc::Sender<(Connection, Source)>) {
        let mut handshakes = JoinSet::new();
        let mut retries = VecDeque::<(Instant, Incoming)>::new();
        loop {
            let due = retries.front().map(|(due, _)| *due);
            let incoming = tokio::select! {
                biased;
                incoming = self.endpoint.accept() => incoming,
                () = sleep_until(due.unwrap_or_else(Instant::now).into()), if due.is_some() => {
                    if let Some((_, incoming)) = retries.pop_front() {
                        _ = incoming.retry();
                    }
                    continue;
                }
            };
            let Some(incoming) = incoming else { return };
            let Some(caller) = self.caller(&incoming) else {
                incoming.ignore();
                continue;
            };
            match self.filter.decide(caller, Instant::now()) {
                Decision::Accept(charge) => {
                    while handshakes.try_join_next().is_some() {}
                    let handshake = self.handshake(incoming, charge, accepted.clone());
                    handshakes.spawn(timeout(HANDSHAKE_TIMEOUT, handshake));
                }
                Decision::Retry if retries.len() < MAX_RETRIES => {
                    retries.push_back((Instant::now() + RETRY_DELAY, incoming));
                }
                // This is cheaper than receiving the packet was, so the loop catches up. An honest
                // client repeats its packet after a second, whereas a refusal would be final.
                Decision::Retry | Decision::Ignore => incoming.ignore(),
            }
        }
    }

    fn caller(&self, incoming: &Incoming) -> Option<Caller> {
        match incoming.remote_addr() {
            IncomingAddr::Ip(socket) if incoming.remote_addr_validated() => {
                Some(Caller::Validated(socket))
            }
            IncomingAddr::Ip(socket) => Some(Caller::Unvalidated(socket)),
            IncomingAddr::Custom(address) => {
                let path = RelayPath::from_address(&address)?;
                Some(Caller::Relayed { path, link: self.switch.as_ref()?.client_address(path) })
            }
            _ => None,
        }
    }

    /// Answers the first packet now, and returns the rest of the handshake.
    fn handshake(
        &self,
        incoming: Incoming,
        charge: filter::Charge,
        accepted: mpsc::Sender<(Connection, Source)>,
    ) -> impl Future<Output = Option<()>> + use<> {
        let transport = self.transport.clone().receive_window(VarInt::from_u32(STRANGER_WINDOW));
        let factory = Arc::new(CountedFactory { _open: charge.open_connection() });
        let transport = transport.congestion_controller_factory(factory).build();
        let config = self.endpoint.create_server_config_builder(self.protocols.clone());
        let config = Arc::new(config.set_transport_config(transport).build());
        let accepting = incoming.accept_with(config);
        let filter = self.filter.clone();
        async move {
            let connection = accepting.ok()?.await.ok()?;
            let source = charge.source();
            filter.complete(charge, PeerId(*connection.remote_id().as_bytes()));
            accepted.send((connection, source)).await.ok()
        }
    }
}

/// Keeps a connection in the filter's count for as long as it occupies memory. A closed connection
/// lingers for a time that its peer can stretch, and iroh does not report the end of that. But the
/// connection owns its transport config until then, and thereby this factory.
struct CountedFactory {
    _open: Arc<()>,
}

impl ControllerFactory for CountedFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Arc::new(BbrFactory).build(now, mtu)
    }
}

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A client sends its first packet to all addresses at once. If it got a retry from each, it could
/// return the token of one path over another, and be refused. While a packet waits for this time,
/// iroh recognizes its copies, and they get no retry of their own.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The retries that may wait. This allows for a flood of 240 Mbit/s.
const MAX_RETRIES: usize = 512;
/// The unread bytes that a connection may have before [`widen`].
const STRANGER_WINDOW: u32 = 128 << 10;
