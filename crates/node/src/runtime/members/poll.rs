//! A yes-or-no poll of the validators.

use std::sync::Arc;

use neuroshard_base::crypto::{PeerId, random_bytes};
use neuroshard_protocol::Ledger;
use neuroshard_protocol::quorum::includes_honest;
use tokio::task::JoinSet;

use crate::address_book::AddressBook;
use crate::p2p::{Network, PeerAddress};
use crate::request::NodeRequest;

/// Polls the validators but `own`. True if those that confirm include an honest one.
///
/// Each question costs a handshake, and the usual answer is no. So a random sample is asked first,
/// and the others only if somebody in it confirms.
pub(super) fn is_confirmed<Ask, Reply>(
    ledger: &Ledger,
    book: &AddressBook,
    own: PeerId,
    ask: Ask,
) -> impl Future<Output = bool> + use<Ask, Reply>
where
    Ask: Fn(PeerAddress) -> Reply,
    Reply: Future<Output = bool> + Send + 'static,
{
    let validators = ledger.members().validators();
    let all = ledger.members().total_votes();
    let others = validators.iter().filter(|member| member.id != own);
    let mut sample: Vec<_> = others.map(|it| (book.address(it.id), it.votes)).collect();
    sample.sort_by_cached_key(|_| random_bytes().ok());
    let rest = sample.split_off(SAMPLE.min(sample.len()));
    async move {
        let mut agreeing = 0;
        for group in [sample, rest] {
            let mut asked = JoinSet::new();
            for (address, votes) in group {
                let response = ask(address);
                asked.spawn(async move { if response.await { votes } else { 0 } });
            }
            agreeing = asked.join_all().await.into_iter().fold(agreeing, u64::saturating_add);
            if agreeing == 0 {
                break;
            }
        }
        includes_honest(agreeing, all)
    }
}

/// Whether `peer` says that it has a block after `height` in which this node is not a member.
pub(crate) async fn has_membership_ended(
    network: Arc<Network>,
    peer: PeerAddress,
    height: u64,
) -> bool {
    let request = NodeRequest::MembershipEnded { height }.encode();
    network.ask(&peer, &request, 1).await.is_ok_and(|reply| reply == [1])
}

/// If two thirds of the validators would confirm, one sample in 6,000 has none of them.
const SAMPLE: usize = 8;
