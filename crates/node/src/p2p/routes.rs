//! The routes to other nodes: their UDP addresses, and the relays that members run.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use iroh::{EndpointAddr, EndpointId, TransportAddr};
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::PeerId;
use neuroshard_base::error_chain::one_line;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::listener::HandshakeFilter;
use super::names::Resolver;
use super::relay::{RelayDialer, RelayPath, Switch};
use super::{PeerAddress, lock};

/// The addresses of other nodes. Keeps a link to each that runs a relay.
#[derive(Debug)]
pub(super) struct Routes {
    pub(super) switch: Arc<Switch>,
    /// It needs the addresses of the members.
    pub(super) filter: Arc<HandshakeFilter>,
    pub(super) resolver: Resolver,
    dialer: RelayDialer,
    pub(super) runtime: Handle,
    nodes: Mutex<BTreeMap<PeerId, Entry>>,
}

/// A node, and the task that links to it until this is dropped.
type Entry = (Arc<Remote>, JoinSet<()>);

#[derive(Debug, Default)]
struct Remote {
    addresses: Mutex<Vec<NodeAddress>>,
    /// Why there is no link to the relay that it announces.
    relay_error: Mutex<Option<io::Error>>,
    /// It did not answer, or has announced a relay.
    wants_link: Notify,
}

impl Remote {
    fn relays(&self) -> Vec<NodeAddress> {
        lock(&self.addresses).iter().filter(|address| address.is_relay()).cloned().collect()
    }
}

impl Routes {
    /// No nodes. The current runtime runs the tasks of later ones.
    pub(super) fn new(switch: Arc<Switch>, dialer: RelayDialer) -> Self {
        let runtime = Handle::current();
        let filter = Arc::new(HandshakeFilter::new());
        Self { switch, filter, resolver: Resolver::new(), dialer, runtime, nodes: Mutex::default() }
    }

    /// Replaces all nodes. Only these may use this node's relay.
    pub(super) fn set_members(self: &Arc<Self>, members: &[PeerAddress]) {
        self.switch.set_members(members.iter().map(|member| member.peer).collect());
        self.filter.set_members(members);
        lock(&self.nodes).retain(|id, _| members.iter().any(|member| member.peer == *id));
        for member in members {
            self.update(member.peer, |addresses| addresses.clone_from(&member.addresses));
        }
    }

    /// Adds addresses of a node, until the next [`Self::set_members`].
    pub(super) fn add(self: &Arc<Self>, node: &PeerAddress) {
        self.switch.add_other(node.peer);
        self.update(node.peer, |addresses| {
            let new = node.addresses.iter().filter(|address| !addresses.contains(address));
            addresses.append(&mut new.cloned().collect());
        });
    }

    fn update(self: &Arc<Self>, id: PeerId, change: impl FnOnce(&mut Vec<NodeAddress>)) {
        if id == self.switch.own_id {
            return;
        }
        let mut nodes = lock(&self.nodes);
        let (remote, _) = nodes.entry(id).or_insert_with(|| {
            let remote = Arc::<Remote>::default();
            let mut task = JoinSet::new();
            task.spawn_on(self.clone().keep_linked(id, remote.clone()), &self.runtime);
            (remote, task)
        });
        change(&mut lock(&remote.addresses));
        if !remote.relays().is_empty() {
            remote.wants_link.notify_one();
        }
    }

    /// Every route to a node. The QUIC handshake tries them concurrently.
    pub(super) async fn locate(&self, id: EndpointId) -> EndpointAddr {
        let node = PeerId(*id.as_bytes());
        let mut direct = Vec::new();
        let mut relays = Vec::new();
        for (other, (remote, _)) in lock(&self.nodes).iter() {
            if *other == node {
                direct.extend(lock(&remote.addresses).iter().filter(|it| !it.is_relay()).cloned());
            }
            // A link may come up during the handshake.
            if *other == node || !remote.relays().is_empty() || self.switch.is_linked(*other) {
                relays.push(*other);
            }
        }
        relays.push(self.switch.own_id);
        let relayed = relays.into_iter().map(|relay| RelayPath { relay, node }.into());
        let direct = self.resolver.resolve(&direct).await.into_iter().map(TransportAddr::Ip);
        EndpointAddr::from_parts(id, direct.chain(relayed.map(TransportAddr::Custom)))
    }

    /// Notes that a node did not answer. Returns the message for it, with the likely causes.
    pub(super) fn note_silence(&self, id: PeerId) -> String {
        let nodes = lock(&self.nodes);
        let mut message = "no answer".to_owned();
        let Some((remote, _)) = nodes.get(&id) else { return message };
        remote.wants_link.notify_one();
        let remotes = [remote].into_iter().chain(nodes.values().map(|(other, _)| other));
        let describe = |remote: &Arc<Remote>| Some(one_line(lock(&remote.relay_error).as_ref()?));
        if let Some(error) = remotes.filter_map(describe).next() {
            message += &format!("; relay: {error}");
        }
        let addresses = lock(&remote.addresses);
        if let Some(name) = addresses.iter().find(|it| self.resolver.is_unknown(it.host())) {
            message += &format!("; cannot resolve {}", name.host());
        }
        message
    }

    /// Whether a node's relay has refused the protocol.
    pub(super) fn has_incompatible_relay(&self, id: PeerId) -> bool {
        let kind =
            |(remote, _): &(Arc<Remote>, _)| Some(lock(&remote.relay_error).as_ref()?.kind());
        lock(&self.nodes).get(&id).and_then(kind) == Some(io::ErrorKind::Unsupported)
    }

    /// Links to a node's relay whenever it is wanted. Never returns.
    async fn keep_linked(self: Arc<Self>, id: PeerId, remote: Arc<Remote>) {
        let mut pause = MIN_PAUSE;
        loop {
            if remote.relays().is_empty() {
                *lock(&remote.relay_error) = None;
                remote.wants_link.notified().await;
            }
            let mut relays = remote.relays();
            let started = Instant::now();
            let is_announced = !relays.is_empty();
            if !is_announced {
                // Without UDP, the announcement of its relay cannot arrive, so try the default
                // relay port.
                relays.extend(lock(&remote.addresses).iter().map(|it| it.relay_at(it.port())));
            }
            match self.dialer.connect(&self.resolver, id, &relays).await {
                Ok(stream) => {
                    *lock(&remote.relay_error) = None;
                    let Err(error) = self.switch.run_uplink(id, stream).await;
                    tracing::debug!("the link to the relay of {id} has ended: {error}");
                }
                Err(error) if is_announced => *lock(&remote.relay_error) = Some(error),
                Err(_) => {}
            }
            let longest = if is_announced { MAX_PAUSE } else { MAX_GUESS_PAUSE };
            pause = if started.elapsed() > STABLE { MIN_PAUSE } else { (pause * 2).min(longest) };
            sleep(pause).await;
        }
    }
}

const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(5);
const MAX_GUESS_PAUSE: Duration = Duration::from_secs(30);
/// After a link that has lasted this long, the backoff starts anew.
const STABLE: Duration = Duration::from_secs(60);
