//! A node that is offline when its membership ends misses that block and receives no later ones. So
//! a node without a quorum of connections asks its peers whether it is still a member.

use std::time::Duration;

use super::poll::is_confirmed;
use super::{Done, Node};
use crate::node::request::NodeRequest;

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
        let has_ended = self.has_membership_ended_since(ledger.height());
        self.tasks.spawn(async move {
            Ok(if has_ended.await { Done::MembershipEnded } else { Done::Nothing })
        });
    }

    /// Whether an honest validator has a block after `height` in which this node is not a member.
    pub(super) fn has_membership_ended_since(
        &self,
        height: u64,
    ) -> impl Future<Output = bool> + use<> {
        let network = self.network.clone();
        let request = NodeRequest::MembershipEnded { height }.encode();
        let id = self.replica.id();
        is_confirmed(self.replica.ledger(), &self.membership.book, id, move |address| {
            let network = network.clone();
            let request = request.clone();
            async move { network.ask(&address, &request, 1).await.is_ok_and(|reply| reply == [1]) }
        })
    }
}

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
