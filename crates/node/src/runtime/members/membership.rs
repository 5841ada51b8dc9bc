//! Tracks the ledger's members and their addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_protocol::{Ledger, MAX_MEMBERS, Member, Seat};

use super::poll::{has_membership_ended, is_confirmed};
use crate::address_book::{AddressBook, Contact, SignedContact};
use crate::p2p::{Network, PeerAddress};
use crate::request::NodeRequest;
use crate::runtime::tasks::{Done, Tasks};
use crate::runtime::{Clock, NodeSetup, take_turn};
use crate::status::reporter::Reporter;
use crate::{Error, MemberList, unix_time};

/// The members and their contacts.
pub(crate) struct Membership {
    pub book: AddressBook,
    key: Arc<SigningKey>,
    seat: Seat,
    name: String,
    /// The list last published to the network and to commands.
    published: Option<MemberList>,
    /// Who may connect, and when each was last seen among the members.
    admitted: BTreeMap<PeerId, Duration>,
    /// The keys without a seat that may connect, to fetch blobs.
    visitors: BTreeSet<PeerId>,
    next_look: Duration,
    asked: Duration,
    /// When a poorly connected node next checks its membership.
    next_check: Duration,
    /// How many members were asked for contacts.
    questions: usize,
    dir: PathBuf,
    network: Arc<Network>,
    clock: Clock,
}

impl Membership {
    pub fn new(
        setup: &NodeSetup,
        own: &Member,
        book: AddressBook,
        network: Arc<Network>,
        clock: Clock,
    ) -> Self {
        Self {
            name: setup.name.clone().unwrap_or_else(|| book.name(&own.key)),
            book,
            key: setup.key.clone(),
            seat: own.seat,
            published: None,
            admitted: BTreeMap::new(),
            visitors: BTreeSet::new(),
            next_look: LOOK_INTERVAL,
            asked: Duration::ZERO,
            next_check: Duration::ZERO,
            questions: 0,
            dir: setup.dir.clone(),
            network,
            clock,
        }
    }

    /// Whether the next update is due, which is the case once per second.
    pub fn begin_update(&mut self) -> bool {
        take_turn(&mut self.next_look, self.clock.now(), LOOK_INTERVAL)
    }

    /// Deletes the contacts of all who are neither admitted nor invited.
    pub fn prune_contacts(&mut self, is_invited: impl Fn(&PeerId) -> bool) -> Result<(), Error> {
        self.book.retain(|id| self.admitted.contains_key(id) || is_invited(id))
    }

    /// Lets these keys without a seat connect, instead of the previous ones.
    pub fn set_visitors(&mut self, ledger: &Ledger, mut visitors: BTreeSet<PeerId>) {
        visitors.retain(|key| !ledger.members().contains_key(key));
        if visitors != self.visitors {
            self.visitors = visitors;
            self.admit_to_network(ledger);
        }
    }

    /// Whether this key is connected only to fetch blobs.
    pub fn is_visitor(&self, key: &PeerId) -> bool {
        self.visitors.contains(key)
    }

    fn admit_to_network(&self, ledger: &Ledger) {
        let keys = self.admitted.keys().chain(&self.visitors);
        self.network.set_members(&Vec::from_iter(keys.map(|id| self.book.address(*id))));
        for member in ledger.members().iter() {
            self.network.set_guest(member.key, member.is_volunteer());
        }
        for visitor in &self.visitors {
            self.network.set_guest(*visitor, true);
        }
    }

    /// Publishes the member list to the network and to commands, if it has changed.
    pub fn publish(&mut self, ledger: &Ledger, reporter: &mut Reporter) -> Result<(), Error> {
        self.sign_contact(ledger.rules().federation)?;
        let now = self.clock.now();
        let own_id = self.key.public_key();
        self.book.follow(ledger.members());
        // Volunteers do not connect to each other.
        let is_invited = ledger.members().get(self.seat).is_some_and(|own| !own.is_volunteer());
        let peers = ledger.members().iter().filter(|member| is_invited || !member.is_volunteer());
        let admitted = &mut self.admitted;
        admitted.extend(peers.map(|member| member.key).chain([own_id]).map(|id| (id, now)));
        let expired = admitted.extract_if(.., |_, seen| *seen + FORMER_MEMBER_TIME < now).count();
        let list = MemberList::new(ledger, &self.book, own_id);
        let is_current = self.published.as_ref().is_some_and(|old| {
            list.height <= old.height + OLD_LIST
                && (&old.members, &old.invited) == (&list.members, &list.invited)
        });
        if !is_current || expired > 0 {
            self.admit_to_network(ledger);
            list.write(&self.dir);
            let invitees = list.invited.iter().filter_map(|(id, name)| Some((*id, name.clone()?)));
            let members = list.members.iter().map(|member| (member.key, member.name.clone()));
            reporter.set_names(invitees.chain(members));
            self.published = Some(list);
        }
        Ok(())
    }

    /// Signs this node's contact, if it has changed.
    fn sign_contact(&mut self, federation: Hash) -> Result<(), Error> {
        let Self { book, name, .. } = self;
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
        let signed = SignedContact::new(&self.key, federation, Contact { version, ..contact });
        book.merge(vec![signed], |_| true)?;
        Ok(())
    }

    /// Requests contacts from the members, round-robin.
    pub fn ask_for_contacts(&mut self, ledger: &Ledger, tasks: &mut Tasks) {
        let now = self.clock.now();
        let book = &self.book;
        let mut connected = self.network.connected();
        connected.retain(|id| ledger.members().by_key(id).is_none_or(|it| !it.is_volunteer()));
        connected.retain(|id| !self.visitors.contains(id));
        let has_unknown_invitee = |id: &&PeerId| {
            let Some(member) = ledger.members().by_key(id) else { return false };
            let mut invitees =
                ledger.proposals().backed_by(member.seat).flat_map(|it| it.join.keys());
            invitees.any(|invitee| book.contact(invitee).is_none())
        };
        // The list grows with the members, and a volunteer that reaches its host rarely needs it.
        let place = ledger.members().get(self.seat).and_then(|own| own.place);
        let host = place.and_then(|place| ledger.members().get(place.host));
        let has_host = host.is_some_and(|host| connected.contains(&host.key));
        let mut inviters: Vec<_> = connected.iter().filter(has_unknown_invitee).collect();
        inviters.retain(|_| place.is_none());
        let pause = match book.is_incomplete(ledger) || !inviters.is_empty() {
            true => INCOMPLETE_INTERVAL,
            false if has_host => VOLUNTEER_CONTACTS_INTERVAL,
            false => CONTACTS_INTERVAL,
        };
        if connected.is_empty() || now < self.asked + pause {
            return;
        }
        // Only its inviter knows an invitee's contact. Alternate with the other members, so that an
        // unresponsive inviter cannot take every turn.
        let turn = self.questions;
        let peer = match inviters.is_empty() || turn % 2 == 1 {
            true => connected.iter().nth(turn % connected.len()),
            false => inviters.get(turn / 2 % inviters.len()).copied(),
        };
        let Some(&peer) = peer else { return };
        self.asked = now;
        self.questions = turn + 1;
        let network = self.network.clone();
        tasks.spawn(async move {
            let request = NodeRequest::Contacts.encode();
            let to = PeerAddress { peer, addresses: Vec::new() };
            let response = network.ask(&to, &request, MAX_CONTACTS_BYTES).await.unwrap_or_default();
            Ok(borsh::from_slice(&response).map_or(Done::Nothing, Done::Contacts))
        });
    }

    /// Asks the validators periodically whether this node is still a member, while the connected
    /// ones lack a quorum. A node that is offline when its membership ends misses that block, and
    /// receives no later ones.
    pub fn check_own_membership(&mut self, ledger: &Ledger, tasks: &mut Tasks) {
        let now = self.clock.now();
        let id = self.key.public_key();
        let connected = self.network.connected();
        let has_quorum =
            ledger.members().has_two_thirds(|it| it.key == id || connected.contains(&it.key));
        if has_quorum || !ledger.members().contains_key(&id) || now < self.next_check {
            return;
        }
        self.next_check = now + CHECK_INTERVAL;
        let network = self.network.clone();
        let height = ledger.height();
        let ask = move |address| has_membership_ended(network.clone(), address, height);
        let has_ended = is_confirmed(ledger, &self.book, id, ask);
        tasks.spawn(async move {
            Ok(if has_ended.await { Done::MembershipEnded } else { Done::Nothing })
        });
    }

    /// Merges received contacts of invited members.
    pub fn take_contacts(
        &mut self,
        ledger: &Ledger,
        contacts: Vec<SignedContact>,
    ) -> Result<(), Error> {
        self.book.merge_invitees(&contacts, ledger);
        let members = ledger.members();
        self.book.merge(contacts, |id| members.invited().any(|it| it.key == *id))?;
        Ok(())
    }
}

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum age of the published member list, in blocks.
const OLD_LIST: u64 = 256;
/// The interval between contact requests while some contacts are missing.
const INCOMPLETE_INTERVAL: Duration = Duration::from_secs(2);
/// The interval otherwise, to pick up changes.
const CONTACTS_INTERVAL: Duration = Duration::from_secs(60);
const VOLUNTEER_CONTACTS_INTERVAL: Duration = Duration::from_secs(900);
/// An upper bound on the contacts of all members.
const MAX_CONTACTS_BYTES: usize = MAX_MEMBERS as usize * 1024;
/// A former member stays connected this long, to receive the block that deletes its record.
const FORMER_MEMBER_TIME: Duration = Duration::from_secs(10);
