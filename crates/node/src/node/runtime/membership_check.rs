//! A node that is offline when its membership ends misses that block and receives no later ones. So
//! a node without a quorum of connections asks its peers whether it is still a member.

use std::sync::Arc;
use std::time::Duration;

use super::poll::is_confirmed;
use super::{Done, Node};
use crate::node::request::NodeRequest;
use crate::p2p::{Network, PeerAddress};

impl Node {
    /// Polls the validators periodically while the connected ones lack a quorum.
    pub(super) fn check_membership(&mut self) {
        let now = self.now();
        let ledger = self.replica.ledger();
        let id = self.replica.id();
        let connected = self.network.connected();
        let has_quorum =
            ledger.members().has_two_thirds(|it| it.key == id || connected.contains(&it.key));
        if has_quorum || !ledger.members().contains_key(&id) || now < self.membership.next_check {
            return;
        }
        self.membership.next_check = now + CHECK_INTERVAL;
        let network = self.network.clone();
        let height = ledger.height();
        let ask = move |address| has_membership_ended(network.clone(), address, height);
        let has_ended = is_confirmed(ledger, &self.membership.book, id, ask);
        self.tasks.spawn(async move {
            Ok(if has_ended.await { Done::MembershipEnded } else { Done::Nothing })
        });
    }
}

/// Whether `peer` says that it has a block after `height` in which this node is not a member.
pub(super) async fn has_membership_ended(
    network: Arc<Network>,
    peer: PeerAddress,
    height: u64,
) -> bool {
    let request = NodeRequest::MembershipEnded { height }.encode();
    network.ask(&peer, &request, 1).await.is_ok_and(|reply| reply == [1])
}

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
