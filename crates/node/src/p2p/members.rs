//! The members, with their addresses and the tasks that talk to them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use borsh::{BorshDeserialize, BorshSerialize};
use iroh::EndpointId;
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::PeerId;
use tokio::runtime::Handle;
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
    own_id: PeerId,
    queue_bytes: usize,
    gate: Gate,
    routes: Arc<Routes>,
    messages: Arc<Messages>,
    runtime: Handle,
    members: Mutex<BTreeMap<PeerId, Member>>,
}

#[derive(Debug)]
struct Member {
    peer: Arc<Peer>,
    /// Aborted when this is dropped.
    _tasks: JoinSet<()>,
}

impl Members {
    /// No members. `runtime` runs the tasks of later ones.
    pub(super) fn new(
        own_id: PeerId,
        queue_bytes: usize,
        gate: Gate,
        routes: Arc<Routes>,
        messages: Arc<Messages>,
        runtime: Handle,
    ) -> Self {
        let members = Mutex::default();
        Self { own_id, queue_bytes, gate, routes, messages, runtime, members }
    }

    /// Replaces the list.
    pub(super) fn replace(&self, addresses: &[PeerAddress]) {
        let mut wanted = BTreeMap::new();
        for address in addresses.iter().filter(|address| address.peer != self.own_id) {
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
            members.entry(id).or_insert_with(|| {
                self.start(Arc::new(Peer::new(
                    id,
                    endpoint_id,
                    self.routes.clone(),
                    self.queue_bytes,
                )))
            });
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

    fn start(&self, peer: Arc<Peer>) -> Member {
        let mut tasks = JoinSet::new();
        tasks.spawn_on(keep_connected(self.messages.clone(), peer.clone()), &self.runtime);
        tasks.spawn_on(send_queued(self.messages.clone(), peer.clone()), &self.runtime);
        Member { peer, _tasks: tasks }
    }
}
