//! A validator may be the only node to decide the block that ends its membership, and the others
//! may be unable to decide it alone. So it serves that block, also after a restart, until every
//! validator has it. No threshold would do: a lagging node accepts no connection from a new key.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::PeerId;
use neuroshard_base::files;
use neuroshard_protocol::{Ledger, Member};
use tokio::task::JoinSet;

use crate::address_book::AddressBook;
use crate::p2p::Network;
use crate::request::encode;
use crate::runtime::Report;
use crate::runtime::members::poll::has_membership_ended;
use crate::runtime::tasks::{Done, Tasks};
use crate::{Error, LocalEvent};

/// A handover that is not confirmed yet.
#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) struct Handover {
    /// The node's record in its last ledger as a member.
    pub member: Member,
    /// The height and the charter of that ledger.
    height: u64,
    charter: u64,
    #[borsh(skip)]
    next_poll: Duration,
    #[borsh(skip)]
    is_reported: bool,
}

impl Handover {
    /// The handover that the key `id` owes if its ledger changes like this.
    pub fn between(before: &Ledger, after: &Ledger, id: PeerId) -> Option<Self> {
        let member = *before.members().by_key(&id)?;
        (member.is_validator() && !after.members().contains_key(&id)).then(|| Self {
            member,
            height: before.height(),
            charter: before.charter().number,
            next_poll: Duration::ZERO,
            is_reported: false,
        })
    }

    /// The unfinished handover of the key `id` in a node's directory.
    pub fn read(dir: &Path, id: PeerId) -> Result<Option<Self>, Error> {
        let bytes = files::read(&dir.join(HANDOVER))?.unwrap_or_default();
        Ok(borsh::from_slice(&bytes).ok().filter(|saved: &Self| saved.member.key == id))
    }

    pub(super) fn write(&self, dir: &Path) -> Result<(), Error> {
        Ok(files::replace(&dir.join(HANDOVER), &encode(self))?)
    }

    pub(super) fn remove(dir: &Path) {
        // A file that remains only makes the next start ask again.
        _ = std::fs::remove_file(dir.join(HANDOVER));
    }

    /// Asks the validators whether they have the block, if that is due.
    pub(super) fn poll(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        book: &AddressBook,
        network: &Arc<Network>,
        tasks: &mut Tasks,
    ) {
        if now < self.next_poll {
            return;
        }
        self.next_poll = Duration::MAX;
        let mut replies = JoinSet::new();
        for validator in self.recipients(ledger) {
            let address = book.address(validator);
            replies.spawn(has_membership_ended(network.clone(), address, self.height));
        }
        tasks.spawn(async { Ok(Done::Handover(!replies.join_all().await.contains(&false))) });
    }

    /// Schedules the next poll after one that some validator has not confirmed.
    pub(super) fn keep_waiting(&mut self, now: Duration, report: &Report) {
        self.next_poll = now + POLL_INTERVAL;
        if !std::mem::replace(&mut self.is_reported, true) {
            report(LocalEvent::HandingOver.into());
        }
    }

    /// The validators to wait for. A new key gets the ledger when it joins, and this node may never
    /// learn its address, so it counts only if no honest validator could serve it otherwise.
    fn recipients(&self, ledger: &Ledger) -> Vec<PeerId> {
        let is_old = |member: &Member| member.key_charter <= self.charter;
        let are_new_served = ledger.members().includes_honest(is_old);
        let validators = ledger.members().iter().filter(|member| member.is_validator());
        validators.filter(|it| is_old(it) || !are_new_served).map(|it| it.key).collect()
    }
}

const HANDOVER: &str = "handover";
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use neuroshard_protocol::{Amendment, Seat};

    use super::*;
    use crate::test_ledger::{back, founded, key};

    /// A file that cannot be read is ignored, so a change would go unnoticed.
    #[test]
    fn the_file_keeps_its_encoding() {
        let dir = tempfile::tempdir().unwrap();
        // Votes, shares, whether it is private, and places.
        let grant = (4u32, 5u16, false, 6u16);
        // It has neither a place nor a code.
        let member = (2u32, key(1), 3u64, grant, None::<u8>, None::<u8>);
        let bytes = encode(&(member, 7u64, 8u64));
        files::replace(&dir.path().join("handover"), &bytes).unwrap();
        let read = Handover::read(dir.path(), key(1)).unwrap().unwrap();
        assert_eq!((read.member.seat, read.member.key_charter), (Seat(2), 3));
        assert_eq!((read.height, read.charter), (7, 8));
        assert_eq!(encode(&read), bytes);
    }

    #[test]
    fn a_successor_is_awaited_only_if_all_others_could_be_hostile() {
        for (votes, recipients) in [(1, vec![key(1)]), (2, vec![key(7), key(1)])] {
            let before = founded(&[(votes, 1), (1, 1)]);
            let mut replacement = Amendment::default();
            replacement.members.entry(Seat(0)).or_default().key = Some(key(7));
            let mut after = before.clone();
            back(&mut after, &[0, 1], &replacement);
            assert!(Handover::between(&before, &after, key(1)).is_none());
            let handover = Handover::between(&before, &after, key(0)).unwrap();
            assert_eq!(handover.recipients(&after), recipients);
        }
    }
}
