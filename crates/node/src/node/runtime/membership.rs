//! Tracks the ledger's members and their addresses.

use std::collections::BTreeMap;
use std::time::Duration;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::PeerId;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_protocol::MAX_MEMBERS;

use super::{Done, Node};
use crate::node::address_book::{AddressBook, Contact, SignedContact};
use crate::node::join::invitations::Invitations;
use crate::node::request::NodeRequest;
use crate::node::{Error, MemberList, unix_time};

/// The members, their contacts, and this member's invitees.
#[derive(Debug)]
pub(super) struct Membership {
    pub book: AddressBook,
    pub invitations: Invitations,
    /// The genesis file for invitees, without paths of this machine.
    pub genesis: String,
    pub name: String,
    /// The list last published to the network and to commands.
    pub published: Option<MemberList>,
    /// Who may connect, and when each was last seen among the members.
    admitted: BTreeMap<PeerId, Duration>,
    pub looked: Duration,
    pub asked: Duration,
    /// When a poorly connected node next checks its membership.
    pub next_check: Duration,
    /// How many members were asked for contacts.
    pub questions: usize,
    /// This member's invitees that have recently asked for admission, and when.
    pub asking: BTreeMap<PeerId, Duration>,
}

impl Membership {
    pub fn new(
        book: AddressBook,
        invitations: Invitations,
        genesis: &Genesis,
        name: String,
    ) -> Self {
        let mut public = genesis.clone();
        public.data.dir = None;
        Self {
            book,
            invitations,
            genesis: public.to_toml(),
            name,
            published: None,
            admitted: BTreeMap::new(),
            looked: Duration::ZERO,
            asked: Duration::ZERO,
            next_check: Duration::ZERO,
            questions: 0,
            asking: BTreeMap::new(),
        }
    }
}

impl Node {
    /// Updates the membership state, at most once per second.
    pub(super) fn update_members(&mut self) -> Result<(), Error> {
        let now = self.now();
        if now < self.membership.looked + LOOK_INTERVAL {
            return Ok(());
        }
        self.membership.looked = now;
        self.publish_members()?;
        self.ask_for_contacts();
        self.check_membership();
        self.update_line();
        // A node that is behind needs the contacts of later members, and misjudges its invitations.
        if !self.replica.is_current() {
            return Ok(());
        }
        self.back_invitees()?;
        let approved = &self.inventory.policy.approved;
        let Membership { book, admitted, asking, .. } = &mut self.membership;
        book.retain(|id| {
            admitted.contains_key(id)
                || asking.contains_key(id)
                || approved.iter().any(|amendment| amendment.join.contains_key(id))
        })
    }

    /// Publishes the member list to the network and to commands, if it has changed.
    pub(super) fn publish_members(&mut self) -> Result<(), Error> {
        self.sign_contact()?;
        let now = self.now();
        let ledger = self.replica.ledger();
        self.membership.book.follow(ledger.members());
        // Volunteers do not connect to each other.
        let is_invited = ledger.members().get(self.seat).is_some_and(|own| !own.is_volunteer());
        let peers = ledger.members().iter().filter(|member| is_invited || !member.is_volunteer());
        let admitted = &mut self.membership.admitted;
        admitted
            .extend(peers.map(|member| member.key).chain([self.replica.id()]).map(|id| (id, now)));
        let expired = admitted.extract_if(.., |_, seen| *seen + FORMER_MEMBER_TIME < now).count();
        let list = MemberList::new(ledger, &self.membership.book, self.replica.id());
        let is_current = self.membership.published.as_ref().is_some_and(|old| {
            list.height <= old.height + OLD_LIST
                && (&old.members, &old.invited) == (&list.members, &list.invited)
        });
        if !is_current || expired > 0 {
            let address = |id: &PeerId| self.membership.book.address(*id);
            self.network
                .set_members(&self.membership.admitted.keys().map(address).collect::<Vec<_>>());
            for member in ledger.members().iter() {
                self.network.set_guest(member.key, member.is_volunteer());
            }
            list.write(&self.dir);
            let invitees = list.invited.iter().filter_map(|(id, name)| Some((*id, name.clone()?)));
            let members = list.members.iter().map(|member| (member.key, member.name.clone()));
            self.reporter.set_names(invitees.chain(members));
            self.membership.published = Some(list);
        }
        Ok(())
    }

    /// Signs this node's contact, if it has changed.
    fn sign_contact(&mut self) -> Result<(), Error> {
        let Membership { book, name, .. } = &mut self.membership;
        let known = book.contact(&self.key.public_key()).cloned();
        // IP addresses from earlier starts stay, because the newest ones may not be the best. Names
        // and relays are the operator's choice.
        let earlier = known.iter().flat_map(|contact| &contact.addresses);
        let earlier = earlier.filter(|it| it.socket().is_some() && !it.is_relay()).cloned();
        let addresses =
            NodeAddress::bounded(self.network.address().addresses.into_iter().chain(earlier));
        let version = known.as_ref().map_or(0, |contact| contact.version);
        let contact = Contact { name: name.clone(), addresses, version };
        if known.as_ref() == Some(&contact) {
            return Ok(());
        }
        // After a loss of the directory, peers may know a contact with a higher number.
        let version = unix_time().max(version + 1);
        let signed = SignedContact::new(
            &self.key,
            self.replica.ledger().rules().federation,
            Contact { version, ..contact },
        );
        book.merge(vec![signed], |_| true)?;
        Ok(())
    }

    /// Requests contacts from the members, round-robin.
    fn ask_for_contacts(&mut self) {
        let now = self.now();
        let ledger = self.replica.ledger();
        let book = &self.membership.book;
        let mut connected = self.network.connected();
        connected.retain(|id| ledger.members().by_key(id).is_none_or(|it| !it.is_volunteer()));
        let has_unknown_invitee = |id: &&PeerId| {
            let Some(member) = ledger.members().by_key(id) else { return false };
            let mut invitees =
                ledger.proposals().backed_by(member.seat).flat_map(|it| it.join.keys());
            invitees.any(|invitee| book.contact(invitee).is_none())
        };
        let inviters: Vec<_> = connected.iter().filter(has_unknown_invitee).collect();
        let pause = match book.is_incomplete(ledger) || !inviters.is_empty() {
            true => INCOMPLETE_INTERVAL,
            false => CONTACTS_INTERVAL,
        };
        if connected.is_empty() || now < self.membership.asked + pause {
            return;
        }
        // Only its inviter knows an invitee's contact. Alternate with the other members, so that an
        // unresponsive inviter cannot take every turn.
        let turn = self.membership.questions;
        let peer = match inviters.is_empty() || turn % 2 == 1 {
            true => connected.iter().nth(turn % connected.len()),
            false => inviters.get(turn / 2 % inviters.len()).copied(),
        };
        let Some(&peer) = peer else { return };
        self.membership.asked = now;
        self.membership.questions = turn + 1;
        let network = self.network.clone();
        self.tasks.spawn(async move {
            let request = NodeRequest::Contacts.encode();
            let to = super::state_sync::address(peer);
            let response = network.ask(&to, &request, MAX_CONTACTS_BYTES).await.unwrap_or_default();
            Ok(borsh::from_slice(&response).map_or(Done::Nothing, Done::Contacts))
        });
    }

    /// Merges received contacts of invited members.
    pub(super) fn take_contacts(&mut self, contacts: Vec<SignedContact>) -> Result<(), Error> {
        self.membership.book.merge_invitees(&contacts, self.replica.ledger());
        let members = self.replica.ledger().members();
        self.membership.book.merge(contacts, |id| members.invited().any(|it| it.key == *id))?;
        Ok(())
    }
}

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum age of the published member list, in blocks.
const OLD_LIST: u64 = 256;
/// The interval between contact requests while some contacts are missing.
const INCOMPLETE_INTERVAL: Duration = Duration::from_secs(2);
/// The interval otherwise, to pick up changes.
const CONTACTS_INTERVAL: Duration = Duration::from_secs(60);
/// An upper bound on the contacts of all members.
const MAX_CONTACTS_BYTES: usize = MAX_MEMBERS as usize * 1024;
/// A former member stays connected this long, to receive the block that deletes its record.
const FORMER_MEMBER_TIME: Duration = Duration::from_secs(10);
