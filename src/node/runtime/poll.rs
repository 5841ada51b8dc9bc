//! A yes-or-no poll of all validators.

use tokio::task::JoinSet;

use crate::crypto::PeerId;
use crate::node::address_book::AddressBook;
use crate::p2p::PeerAddress;
use crate::protocol::{Ledger, Member};

/// Polls all validators but `own` concurrently. True if those that confirm include an honest one.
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
    let (quorum, validators) = (ledger.rules().quorum, ledger.validators());
    let all = validators.iter().fold(0, |sum: u64, member| sum.saturating_add(member.stake));
    let mut asked = JoinSet::new();
    for &Member { id, stake } in validators.iter().filter(|member| member.id != own) {
        let response = ask(book.address(id));
        asked.spawn(async move { if response.await { stake } else { 0 } });
    }
    async move {
        let agreeing = asked.join_all().await.into_iter().fold(0, u64::saturating_add);
        quorum.includes_honest(agreeing, all)
    }
}
