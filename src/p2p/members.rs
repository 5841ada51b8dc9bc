//! The members, with their addresses and the tasks that talk to them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use iroh::address_lookup::memory::MemoryLookup;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::endpoint::{CloseReason, Gate};
use super::messages::{Messages, keep_connected, send_queued};
use super::{Peer, endpoint_address, lock};
use crate::crypto::PeerId;

/// A member and where it can be reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// The node's public key.
    pub peer: PeerId,
    /// Its UDP sockets. A node behind a NAT may have none.
    pub sockets: Vec<SocketAddr>,
}

/// All members but this node.
#[derive(Debug)]
pub(super) struct Members {
    own_id: PeerId,
    queue_bytes: usize,
    gate: Gate,
    addresses: MemoryLookup,
    messages: Arc<Messages>,
    runtime: Handle,
    members: Mutex<BTreeMap<PeerId, Member>>,
}

#[derive(Debug)]
struct Member {
    peer: Arc<Peer>,
    /// They end when this is dropped.
    _tasks: JoinSet<()>,
}

impl Members {
    /// No members. `runtime` runs the tasks of later ones.
    pub(super) fn new(
        own_id: PeerId,
        queue_bytes: usize,
        gate: Gate,
        addresses: MemoryLookup,
        messages: Arc<Messages>,
        runtime: Handle,
    ) -> Self {
        let members = Mutex::default();
        Self { own_id, queue_bytes, gate, addresses, messages, runtime, members }
    }

    /// Replaces the list.
    pub(super) fn replace(&self, addresses: &[PeerAddress]) {
        let mut wanted = BTreeMap::new();
        for address in addresses.iter().filter(|address| address.peer != self.own_id) {
            match endpoint_address(address) {
                Some(endpoint) => _ = wanted.insert(address.peer, endpoint),
                None => tracing::warn!("member {} is ignored: not a public key", address.peer),
            }
        }
        self.messages.peers.store(wanted.len(), Ordering::Relaxed);
        let mut members = lock(&self.members);
        // Update the gate first, so that a removed peer cannot reconnect in between.
        self.gate.replace(wanted.values().map(|address| address.id).collect());
        members.retain(|id, member| {
            let stays = wanted.contains_key(id);
            if !stays {
                member.peer.close(&CloseReason::NOT_A_MEMBER);
                self.addresses.remove_endpoint_info(member.peer.endpoint_id);
            }
            stays
        });
        for (id, address) in wanted {
            let endpoint_id = address.id;
            self.addresses.set_endpoint_info(address);
            members.entry(id).or_insert_with(|| {
                self.start(Arc::new(Peer::new(id, endpoint_id, self.queue_bytes)))
            });
        }
    }

    /// Removes all, because this node stops.
    pub(super) fn clear(&self) {
        for member in std::mem::take(&mut *lock(&self.members)).into_values() {
            member.peer.close(&CloseReason::SHUTDOWN);
        }
    }

    pub(super) fn find(&self, id: PeerId) -> Option<Arc<Peer>> {
        lock(&self.members).get(&id).map(|member| member.peer.clone())
    }

    pub(super) fn all(&self) -> Vec<Arc<Peer>> {
        lock(&self.members).values().map(|member| member.peer.clone()).collect()
    }

    fn start(&self, peer: Arc<Peer>) -> Member {
        let mut tasks = JoinSet::new();
        tasks.spawn_on(keep_connected(self.messages.clone(), peer.clone()), &self.runtime);
        tasks.spawn_on(send_queued(peer.clone()), &self.runtime);
        Member { peer, _tasks: tasks }
    }
}
