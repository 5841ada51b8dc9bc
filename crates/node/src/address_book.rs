//! The address book: where members can be reached.
//!
//! The genesis file lists the founding members. Every node also signs and gossips its own entry, so
//! later members are found too and addresses may change.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Domain, Hash, PeerId, PeerSignature, SigningKey};
use neuroshard_base::files;
use neuroshard_diloco::genesis::{Genesis, GenesisMember, is_plain_name};
use neuroshard_protocol::{Ledger, Members};

use super::Error;
use super::request::encode;
use super::status::short_id;
use crate::p2p::PeerAddress;

/// A node's self-description.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Contact {
    /// The name in dashboards and logs.
    pub name: String,
    /// Its addresses, the best first.
    pub addresses: Vec<NodeAddress>,
    /// Increases with every change.
    pub version: u64,
}

/// A contact with the signature of its node.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct SignedContact {
    pub contact: Contact,
    signature: PeerSignature,
}

impl SignedContact {
    /// Signs the contact of the node with this key.
    pub fn new(key: &SigningKey, federation: Hash, contact: Contact) -> Self {
        let signature = PeerSignature::new(key, Domain::Contact, &encode(&(federation, &contact)));
        Self { contact, signature }
    }

    pub fn member(&self) -> PeerId {
        self.signature.signer
    }

    /// Whether the signature is valid and all fields are well-formed and bounded.
    pub fn is_valid(&self, federation: Hash) -> bool {
        let Contact { name, addresses, .. } = &self.contact;
        is_plain_name(name)
            && NodeAddress::are_bounded(addresses)
            && self.signature.verify(Domain::Contact, &encode(&(federation, &self.contact)))
    }
}

/// The contacts of all members, persisted in the node's directory.
#[derive(Debug)]
pub(crate) struct AddressBook {
    path: PathBuf,
    federation: Hash,
    /// The founders, in seat order.
    founders: Vec<GenesisMember>,
    /// The keys that have replaced those of founders, with their indices in `founders`.
    successors: BTreeMap<PeerId, usize>,
    contacts: BTreeMap<PeerId, SignedContact>,
    /// They choose no name, and nobody dials them.
    volunteers: BTreeSet<PeerId>,
    /// Other members' current invitees. They are neither stored nor passed on, because one member
    /// can invite any number of keys in turn.
    invitees: BTreeMap<PeerId, SignedContact>,
}

impl AddressBook {
    /// Reads the file, if there is one.
    pub fn open(path: PathBuf, genesis: &Genesis) -> Result<Self, Error> {
        let federation = genesis.hash();
        let mut book = Self {
            path,
            federation,
            founders: genesis.members.clone(),
            successors: BTreeMap::new(),
            contacts: BTreeMap::new(),
            invitees: BTreeMap::new(),
            volunteers: BTreeSet::new(),
        };
        if let Some(bytes) = files::read(&book.path)? {
            // Damaged entries are fetched again from peers.
            book.merge(borsh::from_slice(&bytes).unwrap_or_default(), |_| true)?;
        }
        Ok(book)
    }

    /// Lets a founder keep its name and its addresses when its key is replaced, and notes who is
    /// a volunteer.
    pub fn follow(&mut self, members: &Members) {
        self.volunteers = members.iter().filter(|it| it.is_volunteer()).map(|it| it.key).collect();
        let seats = members.iter().map(|member| (member.key, member.seat.0 as usize));
        self.successors = seats
            .filter(|(key, seat)| self.founders.get(*seat).is_some_and(|it| it.key != *key))
            .collect();
    }

    fn founder(&self, id: &PeerId) -> Option<&GenesisMember> {
        match self.successors.get(id) {
            Some(index) => self.founders.get(*index),
            None => self.founders.iter().find(|founder| founder.key == *id),
        }
    }

    /// Adopts newer contacts of wanted nodes. Returns whether there were any.
    pub fn merge(
        &mut self,
        contacts: Vec<SignedContact>,
        is_wanted: impl Fn(&PeerId) -> bool,
    ) -> Result<bool, Error> {
        let mut is_changed = false;
        for new in contacts {
            let known = self.contacts.get(&new.member()).map(|known| known.contact.version);
            let is_newer = known.is_none_or(|known| known < new.contact.version);
            if is_newer && is_wanted(&new.member()) && new.is_valid(self.federation) {
                self.contacts.insert(new.member(), new);
                is_changed = true;
            }
        }
        if is_changed {
            files::replace(&self.path, &encode(&self.all()))?;
        }
        Ok(is_changed)
    }

    /// Forgets all contacts but those of wanted nodes.
    pub fn retain(&mut self, is_wanted: impl Fn(&PeerId) -> bool) -> Result<(), Error> {
        if self.contacts.extract_if(.., |id, _| !is_wanted(id)).count() > 0 {
            files::replace(&self.path, &encode(&self.all()))?;
        }
        Ok(())
    }

    /// Adopts the contacts of the ledger's invitees, and forgets those of earlier ones.
    pub fn merge_invitees(&mut self, contacts: &[SignedContact], ledger: &Ledger) {
        let invited = proposed_keys(ledger);
        let is_invited = |id: PeerId| invited.contains(&id);
        self.invitees.retain(|id, _| is_invited(*id));
        let new =
            contacts.iter().filter(|it| is_invited(it.member()) && it.is_valid(self.federation));
        self.invitees.extend(new.map(|it| (it.member(), it.clone())));
    }

    pub fn all(&self) -> Vec<SignedContact> {
        self.contacts.values().cloned().collect()
    }

    pub fn contact(&self, id: &PeerId) -> Option<&Contact> {
        self.contacts.get(id).or(self.invitees.get(id)).map(|signed| &signed.contact)
    }

    /// A member's name, or a prefix of its key; both if another member has the same name. Only
    /// founders keep theirs, because anybody else could choose one to blame its bearer.
    pub fn name(&self, id: &PeerId) -> String {
        let others = || self.contacts.iter().filter(|(other, _)| *other != id);
        let is_taken = |name: &str| {
            self.founders.iter().any(|founder| founder.name == name)
                || others().any(|(_, signed)| signed.contact.name == name)
        };
        match (self.founder(id), self.contact(id)) {
            _ if self.volunteers.contains(id) => volunteer_name(id),
            (Some(member), _) => member.name.clone(),
            (None, Some(Contact { name, .. })) if is_taken(name) => name_with_key(name, id),
            (None, Some(contact)) => contact.name.clone(),
            (None, None) => short_id(id),
        }
    }

    /// Where a member can be reached.
    pub fn address(&self, peer: PeerId) -> PeerAddress {
        let mut addresses = self.contact(&peer).map(|it| it.addresses.clone()).unwrap_or_default();
        for address in self.founder(&peer).into_iter().flat_map(GenesisMember::parsed_addresses) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        PeerAddress { peer, addresses }
    }

    /// Whether any member's contact is missing.
    pub fn is_incomplete(&self, ledger: &Ledger) -> bool {
        ledger.members().invited().any(|member| !self.contacts.contains_key(&member.key))
    }
}

/// Tells the bearers of one name apart.
pub(crate) fn name_with_key(name: &str, id: &PeerId) -> String {
    format!("{name:.50}-{}", short_id(id))
}

pub(crate) fn volunteer_name(id: &PeerId) -> String {
    format!("volunteer-{}", short_id(id))
}

/// The keys that the open proposals would admit.
pub(crate) fn proposed_keys(ledger: &Ledger) -> BTreeSet<PeerId> {
    ledger.proposals().iter().flat_map(|proposal| proposal.amendment.join.keys().copied()).collect()
}

#[cfg(test)]
mod tests {
    use neuroshard_protocol::Grant;

    use super::*;

    #[test]
    fn members_who_choose_the_same_name_are_told_apart() {
        let dir = tempfile::tempdir().unwrap();
        let genesis = Genesis::default();
        let mut book = AddressBook::open(dir.path().join("contacts"), &genesis).unwrap();
        let keys = [1, 2].map(|byte| SigningKey::from_secret(&[byte; 32]));
        let [honest, impostor] = keys.each_ref().map(SigningKey::public_key);
        let contact = Contact { name: "alice".into(), addresses: Vec::new(), version: 1 };
        let signed = |key| vec![SignedContact::new(key, genesis.hash(), contact.clone())];
        book.merge(signed(&keys[0]), |_| true).unwrap();
        assert_eq!(book.name(&honest), "alice");
        book.merge(signed(&keys[1]), |_| true).unwrap();
        assert_eq!(book.name(&impostor), format!("alice-{}", short_id(&impostor)));
        assert_ne!(book.name(&honest), book.name(&impostor));
    }

    #[test]
    fn a_founders_name_is_reserved_for_its_seat() {
        let dir = tempfile::tempdir().unwrap();
        let key = SigningKey::from_secret(&[1; 32]);
        let jena = GenesisMember { name: "jena".into(), ..GenesisMember::default() };
        let genesis = Genesis { members: vec![jena.clone()], ..Genesis::default() };
        let mut book = AddressBook::open(dir.path().join("contacts"), &genesis).unwrap();
        let contact = Contact { name: "jena".into(), addresses: Vec::new(), version: 1 };
        book.merge(vec![SignedContact::new(&key, genesis.hash(), contact)], |_| true).unwrap();
        assert_eq!(book.name(&jena.key), "jena");
        assert!(book.name(&key.public_key()).starts_with("jena-"));
        book.follow(&Members::founders([(key.public_key(), Grant::FOUNDER)]));
        assert_eq!(book.name(&key.public_key()), "jena");
    }

    #[test]
    fn only_newer_signed_contacts_are_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("contacts");
        let genesis = Genesis::default();
        let key = SigningKey::from_secret(&[1; 32]);
        let contact = |version, name: &str, ports: u16| {
            let contact = Contact {
                name: name.into(),
                addresses: (1..=ports).map(|it| format!("a.org:{it}").parse().unwrap()).collect(),
                version,
            };
            SignedContact::new(&key, genesis.hash(), contact)
        };
        let mut book = AddressBook::open(path.clone(), &genesis).unwrap();
        let mut forged = contact(9, "forged", 1);
        forged.contact.version = 10;
        let bad = vec![forged, contact(9, "a b", 1), contact(9, "many", 17)];
        assert!(!book.merge(bad, |_| true).unwrap());
        assert!(!book.merge(vec![contact(2, "new", 1)], |_| false).unwrap());
        assert!(book.merge(vec![contact(2, "new", 1)], |_| true).unwrap());
        assert!(!book.merge(vec![contact(1, "old", 1)], |_| true).unwrap());
        let mut book = AddressBook::open(path.clone(), &genesis).unwrap();
        assert_eq!(book.name(&key.public_key()), "new");
        assert_eq!(book.address(key.public_key()).addresses.len(), 1);
        book.retain(|_| false).unwrap();
        assert!(AddressBook::open(path, &genesis).unwrap().all().is_empty());
    }
}
