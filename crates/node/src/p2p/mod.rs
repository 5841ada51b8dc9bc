//! Networking between the nodes of a federation: messages, blobs and requests.
//!
//! Connections use QUIC (iroh). A node is addressed by its signing key, authenticated in the TLS
//! handshake. There is no external discovery: the caller supplies members and addresses
//! ([`Network::set_members`]). Where UDP does not get through, packets take a member's relay.
//!
//! * Messages ([`Network::send`], [`Network::broadcast`]) are small and use persistent connections.
//! * Blobs ([`Network::fetch`]) use separate ones, so they never delay a message, unless they are
//!   no larger than a message themselves.
//! * Requests ([`Network::ask`]) have one response. Watches ([`IncomingWatch`]) have a reply for
//!   every change. These two are all that non-members may send.
//!
//! [`StreamListener`] and `StreamConnector` connect a server to clients, without a federation.
//! `ChannelNetwork` connects the machines of a pool. All three accept connections through
//! `listener`, which bounds floods of handshakes.
//!
//! This layer only authenticates senders: a message may be lost, or repeated by its sender.

mod blobs;
mod channels;
mod config;
mod congestion;
mod endpoint;
mod exposure;
mod identify;
mod listener;
mod members;
mod message_queue;
mod messages;
mod meter;
mod names;
mod peer;
mod protocols;
mod rate_limit;
mod relay;
mod requests;
mod routes;
mod streams;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use blobs::BlobProvider;
pub use blobs::{BlobPin, BlobStore, FetchError, PlaceLimits, RangeRequest, VerifiedFile};
pub(crate) use blobs::{FetchReport, SMALL_BLOB_BYTES};
pub use channels::{Channel, ChannelEnd, ChannelNetwork};
pub use config::Config;
use endpoint::{
    BLOB_PROTOCOL, Gate, MESSAGE_PROTOCOL, RELAY_PROTOCOL, REQUEST_PROTOCOL, protocol_name,
    shared_protocol_name,
};
use exposure::Exposure;
pub(crate) use identify::RELEASE;
pub use identify::{DialError, NodeIdentity};
use iroh::Endpoint;
pub(crate) use listener::Source;
use listener::{Listener, ListenerSetup};
use members::Members;
pub use members::PeerAddress;
use message_queue::Origin;
use messages::Messages;
pub use meter::TrafficMeter;
use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::error_chain::one_line;
use neuroshard_base::naming::named;
use peer::Peer;
pub use peer::{PeerInfo, Route};
use protocols::Protocols;
use relay::{LinkTls, RelayDialer, RelayTransport};
pub use relay::{RelayPass, Switch, read_proxy_response};
pub(crate) use requests::MAX_REQUEST_BYTES;
use requests::RequestHandler;
pub use requests::{IncomingRequest, RequestError};
use routes::Routes;
pub use streams::{SecureStream, StreamConnector, StreamListener};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use watch::DirectDialer;
pub use watch::IncomingWatch;
pub(crate) use watch::{Watch, WatchError};

/// The node's connections to the other members.
///
/// All methods are thread-safe, and those that are not `async` never block.
#[derive(Debug)]
pub struct Network {
    endpoint: Endpoint,
    members: Arc<Members>,
    messages: Arc<Messages>,
    blobs: Arc<BlobProvider>,
    request_protocol: Vec<u8>,
    routes: Arc<Routes>,
    exposure: Exposure,
    direct: DirectDialer,
    /// Serves incoming connections until this is dropped.
    tasks: JoinSet<()>,
}

/// The network could not be started.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnose())]
pub enum StartError {
    /// The port cannot be opened.
    Listen {
        /// UDP or TCP.
        protocol: &'static str,
        address: SocketAddr,
        reason: String,
    },
    /// The TLS library rejects the settings.
    Tls(#[from] tokio_rustls::rustls::Error),
}

impl Diagnose for StartError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Listen { protocol, address, reason } => {
                Diagnostic::new(format!("cannot listen on {protocol} {address}: {reason}"))
                    .with_remedy(listen_remedy(reason))
            }
            Self::Tls(error) => Diagnostic::from_error(error).context("cannot set up TLS"),
        }
    }
}

impl StartError {
    fn listen(
        protocol: &'static str,
        address: SocketAddr,
        reason: &(dyn std::error::Error + 'static),
    ) -> Self {
        Self::Listen { protocol, address, reason: one_line(reason) }
    }
}

/// iroh reports the operating system's error only as text.
fn listen_remedy(reason: &str) -> String {
    let is = |errno: rustix::io::Errno| reason.contains(&io::Error::from(errno).to_string());
    if is(rustix::io::Errno::ACCESS) {
        "a port below 1024 needs CAP_NET_BIND_SERVICE; or forward it to a higher one".into()
    } else if is(rustix::io::Errno::ADDRNOTAVAIL) {
        format!(
            "this machine has no such address; a gateway's belongs in {advertise}, and {listen} \
             replaces that of an earlier start",
            advertise = named("advertise"),
            listen = named("listen")
        )
    } else {
        format!("choose another port with {}, or stop what uses it", named("listen"))
    }
}

/// A message was not accepted for sending.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The message is too large.
    #[error("a message of {bytes} bytes is above the limit of {limit}")]
    TooLarge {
        bytes: usize,
        /// [`Config::max_message_bytes`].
        limit: usize,
    },
    /// The receiver is not a member.
    #[error("{0} is not a member")]
    NotAMember(PeerId),
}

impl Network {
    /// Binds the port. Also returns the inbox of messages with their senders, who block while it is
    /// full.
    pub async fn start(
        config: Config,
        key: &SigningKey,
        store: Arc<BlobStore>,
    ) -> Result<(Self, mpsc::Receiver<(PeerId, Vec<u8>)>), StartError> {
        let name = |protocol| protocol_name(protocol, config.federation);
        let request_protocol = name(REQUEST_PROTOCOL);
        let gate = Gate::new(&request_protocol, config.meter.clone());
        let (switch, packets) = Switch::new(key.public_key());
        let switch = Arc::new(switch);
        let tls = LinkTls::new(key, shared_protocol_name(RELAY_PROTOCOL))?;
        let transport = RelayTransport::new(switch.clone(), packets);
        let quic = endpoint::node_transport(&config).build();
        let endpoint =
            endpoint::bind_with(config.listen, key, quic, gate.clone(), transport).await?;
        let dialer = RelayDialer::new(tls.clone(), config.relay_pass.clone());
        let routes = Arc::new(Routes::new(switch, dialer));
        let exposure = Exposure::start(&config, &endpoint, &routes, tls).await?;
        let (inbox, received) = mpsc::channel(config.inbox_messages.max(1));
        let blobs =
            Arc::new(BlobProvider::new(endpoint.clone(), name(BLOB_PROTOCOL), store, &config));
        let messages = Arc::new(Messages {
            endpoint: endpoint.clone(),
            own_id: key.public_key(),
            protocol: name(MESSAGE_PROTOCOL),
            identity: NodeIdentity::new(config.federation),
            peer_timeout: config.peer_timeout,
            peers: 0.into(),
            blobs: blobs.clone(),
            max_message_bytes: config.max_message_bytes,
            inbox,
        });
        let members =
            Arc::new(Members::new(config.queue_bytes, gate, routes.clone(), messages.clone()));
        let direct = DirectDialer::new(key, config.meter.clone())?;
        let tasks = JoinSet::new();
        let mut network = Self {
            endpoint,
            members,
            messages,
            blobs,
            request_protocol,
            routes,
            exposure,
            direct,
            tasks,
        };
        network.listen(config);
        Ok((network, received))
    }

    fn listen(&mut self, config: Config) {
        let transport = endpoint::node_transport(&config);
        let protocols = Protocols {
            federation: config.federation,
            members: Arc::downgrade(&self.members),
            messages: self.messages.clone(),
            requests: config.requests.map(RequestHandler::new),
            watches: config.watches.map(watch::WatchHandler),
        };
        let listener = Listener::start(ListenerSetup {
            endpoint: self.endpoint.clone(),
            protocols: protocols.names(),
            transport,
            filter: self.routes.filter.clone(),
            switch: Some(self.routes.switch.clone()),
        });
        self.tasks.spawn(protocols.serve(listener));
    }

    /// Sends a request to any node and awaits a response of at most `limit` bytes. A member's known
    /// addresses are tried too.
    pub async fn ask(
        &self,
        to: &PeerAddress,
        request: &[u8],
        limit: usize,
    ) -> Result<Vec<u8>, RequestError> {
        requests::ask(self, to, request, limit).await
    }

    /// Whether a node with this node's key is connected to a member. False without a response.
    pub async fn is_connected_to(&self, member: &PeerAddress) -> bool {
        self.ask(member, &[], 1).await.is_ok_and(|response| response == [1])
    }

    /// Where others reach this node, the advertised addresses first.
    pub fn address(&self) -> PeerAddress {
        PeerAddress {
            peer: self.messages.own_id,
            addresses: self.exposure.addresses(&self.endpoint),
        }
    }

    /// The local UDP port.
    pub fn port(&self) -> u16 {
        self.endpoint.bound_sockets().first().map_or(0, SocketAddr::port)
    }

    /// Makes a node's addresses known without admitting it, so that requests can take its relay.
    pub fn add_addresses(&self, node: &PeerAddress) {
        self.routes.add(node);
    }

    /// Replaces the list of members. Connections to new ones are opened, and those of removed ones
    /// closed. This node itself may be in the list.
    pub fn set_members(&self, members: &[PeerAddress]) {
        self.members.replace(members);
    }

    /// Marks a member as one that nobody has vouched for. Its messages are rate-limited, it gets no
    /// broadcasts, it is asked only for its own blobs, and it is served after the others.
    pub fn set_guest(&self, member: PeerId, is_guest: bool) {
        self.routes.filter.set_guest(member, is_guest);
        if let Some(peer) = self.members.find(member) {
            peer.is_guest.store(is_guest, Ordering::Relaxed);
        }
    }

    /// Limits what the guests on each place download from this node.
    pub fn set_place_limits(&self, limits: PlaceLimits) {
        let connected = BTreeSet::from_iter(self.members.all().iter().map(|peer| peer.id));
        lock(&self.blobs.budgets).set(limits, |key| connected.contains(&key));
    }

    /// The connected members that are worth asking for a blob, its `author` first.
    pub fn holders(&self, author: Option<PeerId>) -> Vec<PeerId> {
        let mut peers = self.members.all();
        peers.retain(|peer| {
            peer.is_connected()
                && (Some(peer.id) == author || !peer.is_guest.load(Ordering::Relaxed))
        });
        peers.sort_by_key(|peer| Some(peer.id) != author);
        peers.iter().map(|peer| peer.id).collect()
    }

    /// Queues a message for a member. It is lost if the connection breaks during the send, or if
    /// [`Config::queue_bytes`] of newer ones are queued. Messages may be reordered.
    pub fn send(&self, to: PeerId, message: Vec<u8>) -> Result<(), SendError> {
        self.enqueue(Origin::Own, to, message)
    }

    /// As [`Self::send`], on behalf of `from`, which gets a fair share of the queue and the link.
    pub fn forward(&self, from: PeerId, to: PeerId, message: Vec<u8>) -> Result<(), SendError> {
        self.enqueue(Origin::Member(from), to, message)
    }

    /// Queues `replies` to a member's request, until one fails or the member has a backlog of them.
    /// They are computed one by one, so a member that requests more than it reads costs nothing.
    pub fn reply<E>(
        &self,
        to: PeerId,
        mut replies: impl Iterator<Item = Result<Vec<u8>, E>>,
    ) -> Result<(), E> {
        let origin = Origin::Member(to);
        let has_room =
            || self.members.find(to).is_some_and(|peer| !peer.queue.is_backlogged(origin));
        while has_room()
            && let Some(reply) = replies.next()
        {
            // A failed send is treated as message loss.
            _ = self.enqueue(origin, to, reply?);
        }
        Ok(())
    }

    fn enqueue(&self, origin: Origin, to: PeerId, message: Vec<u8>) -> Result<(), SendError> {
        self.check_size(&message)?;
        let peer = self.members.find(to).ok_or(SendError::NotAMember(to))?;
        peer.queue.push(origin, Arc::new(message));
        Ok(())
    }

    /// As [`Self::send`], to all other members but [guests](Self::set_guest).
    pub fn broadcast(&self, message: Vec<u8>) -> Result<(), SendError> {
        self.check_size(&message)?;
        let message = Arc::new(message);
        for peer in self.members.all() {
            if !peer.is_guest.load(Ordering::Relaxed) {
                peer.queue.push(Origin::Own, message.clone());
            }
        }
        Ok(())
    }

    fn check_size(&self, message: &[u8]) -> Result<(), SendError> {
        let bytes = message.len();
        let limit = self.messages.max_message_bytes;
        if bytes > limit { Err(SendError::TooLarge { bytes, limit }) } else { Ok(()) }
    }

    /// The blobs of this node. Members can fetch each of them.
    pub fn blobs(&self) -> &Arc<BlobStore> {
        &self.blobs.store
    }

    /// Fetches a blob into the store from several `holders` at once. `hash` is plain BLAKE3, and
    /// `size_bytes` the signed size. After a failure or cancellation, the next call resumes.
    /// The first holder is asked first, and the others in an order that differs between nodes.
    pub async fn fetch(
        &self,
        hash: Hash,
        size_bytes: u64,
        holders: &[PeerId],
    ) -> Result<FetchReport, FetchError> {
        let holders = holders.iter().filter_map(|holder| self.members.find(*holder));
        blobs::fetch(&self.blobs, hash, size_bytes, holders.collect()).await
    }

    /// The members that are connected now.
    pub fn connected(&self) -> BTreeSet<PeerId> {
        let members = self.members.all().into_iter();
        members.filter(|peer| peer.is_connected()).map(|peer| peer.id).collect()
    }

    /// The other members and the connections to them.
    pub fn peers(&self) -> BTreeMap<PeerId, PeerInfo> {
        self.members.all().into_iter().map(|peer| (peer.id, peer.info())).collect()
    }

    /// Notifies all members and closes the port.
    pub async fn shutdown(&self) {
        self.members.clear();
        tokio::join!(self.direct.shutdown(), self.endpoint.close());
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Ends the tasks of the members, which own parts of the network.
        self.members.clear();
        self.routes.set_members(&[]);
    }
}

/// Ignores poisoning: the protected data is valid after every statement.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
