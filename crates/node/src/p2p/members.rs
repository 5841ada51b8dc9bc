//! The members, with their addresses and the tasks that talk to them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use borsh::{BorshDeserialize, BorshSerialize};
use iroh::EndpointId;
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::PeerId;
use tokio::task::JoinSet;

use super::endpoint::{CloseReason, Gate};
use super::messages::{Messages, keep_connected, send_queued};
use super::routes::Routes;
use super::{Peer, lock};

/// A member and where it can be reached.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct PeerAddress {
    /// The node's public key.
    pub peer: PeerId,
    /// Its UDP ports and its relay. A node behind a NAT may have none.
    pub addresses: Vec<NodeAddress>,
}

impl PeerAddress {
    /// `None` if its identity is not a public key.
    pub(super) fn endpoint_id(&self) -> Option<EndpointId> {
        EndpointId::from_bytes(&self.peer.0).ok()
    }
}

/// All members but this node.
#[derive(Debug)]
pub(super) struct Members {
    queue_bytes: usize,
    gate: Gate,
    routes: Arc<Routes>,
    messages: Arc<Messages>,
    members: Mutex<BTreeMap<PeerId, Member>>,
}

#[derive(Debug)]
struct Member {
    peer: Arc<Peer>,
    /// Aborted when this is dropped.
    _tasks: JoinSet<()>,
}

impl Members {
    /// No members.
    pub(super) fn new(
        queue_bytes: usize,
        gate: Gate,
        routes: Arc<Routes>,
        messages: Arc<Messages>,
    ) -> Self {
        Self { queue_bytes, gate, routes, messages, members: Mutex::default() }
    }

    /// Replaces the list.
    pub(super) fn replace(&self, addresses: &[PeerAddress]) {
        let mut wanted = BTreeMap::new();
        for address in addresses.iter().filter(|address| address.peer != self.messages.own_id) {
            match address.endpoint_id() {
                Some(endpoint) => _ = wanted.insert(address.peer, endpoint),
                None => tracing::warn!("member {} is ignored: not a public key", address.peer),
            }
        }
        self.messages.peers.store(wanted.len(), Ordering::Relaxed);
        let mut members = lock(&self.members);
        // Update the gate first, so that a removed peer cannot reconnect in between.
        self.gate.replace(wanted.values().copied().collect());
        self.routes.set_members(addresses);
        members.retain(|id, member| {
            let stays = wanted.contains_key(id);
            if !stays {
                member.peer.close(&CloseReason::NOT_A_MEMBER);
            }
            stays
        });
        for (id, endpoint_id) in wanted {
            members.entry(id).or_insert_with(|| self.start(id, endpoint_id));
        }
    }

    /// Removes all, because this node is shutting down.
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

    fn start(&self, id: PeerId, endpoint_id: EndpointId) -> Member {
        let peer = Arc::new(Peer::new(id, endpoint_id, self.routes.clone(), self.queue_bytes));
        let mut tasks = JoinSet::new();
        tasks.spawn_on(keep_connected(self.messages.clone(), peer.clone()), &self.routes.runtime);
        tasks.spawn_on(send_queued(self.messages.clone(), peer.clone()), &self.routes.runtime);
        Member { peer, _tasks: tasks }
    }
}
