//! Membership: tracks the ledger's members and their addresses, and admits newcomers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{Done, Node};
use crate::address::NodeAddress;
use crate::crypto::{Hash, PeerId, SigningKey};
use crate::files;
use crate::genesis::{Admission, Genesis};
use crate::node::address_book::{AddressBook, Contact, SignedContact};
use crate::node::join::admission::{AdmissionProgress, AdmissionRefusal, Welcome};
use crate::node::join::invitation::{InvitationRecord, Invitations, MAX_RELAYS, hash_validators};
use crate::node::request::NodeRequest;
use crate::node::{Error, Invitation, MemberList, unix_time};
use crate::p2p::{PeerAddress, RelayPass};
use crate::protocol::{MAX_MEMBERS, MemberStanding, Payload, Refusal, RefusalReason, Transaction};

/// Membership state: members, their contacts and pending newcomers.
#[derive(Debug)]
pub(super) struct Membership {
    pub book: AddressBook,
    pub invitations: Invitations,
    /// The genesis file for newcomers, without paths of this machine.
    pub genesis: String,
    pub admission: Admission,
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
    /// This member's last invitee, and when it was invited.
    pub invited: Option<(PeerId, Duration)>,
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
            admission: genesis.federation.admission,
            name,
            published: None,
            admitted: BTreeMap::new(),
            looked: Duration::ZERO,
            asked: Duration::ZERO,
            next_check: Duration::ZERO,
            questions: 0,
            invited: None,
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
        self.invite_newcomers()
    }

    /// Publishes the member list to the network and to commands, if it has changed.
    pub(super) fn publish_members(&mut self) -> Result<(), Error> {
        self.sign_contact()?;
        let (now, ledger) = (self.now(), self.replica.ledger());
        let admitted = &mut self.membership.admitted;
        admitted.extend(ledger.members().keys().map(|id| (*id, now)));
        let expired = admitted.extract_if(.., |_, seen| *seen + FORMER_MEMBER_TIME < now).count();
        let list = MemberList::new(ledger, &self.membership.book);
        let is_current = self.membership.published.as_ref().is_some_and(|old| {
            list.height <= old.height + OLD_LIST
                && (&old.members, &old.invited) == (&list.members, &list.invited)
        });
        if !is_current || expired > 0 {
            let address = |id: &PeerId| self.membership.book.address(*id);
            self.network
                .set_members(&self.membership.admitted.keys().map(address).collect::<Vec<_>>());
            list.write(&self.dir)?;
            self.reporter.set_names(list.members.iter().map(|m| (m.key, m.name.clone())));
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
        let signed = SignedContact::new(&self.key, self.federation, Contact { version, ..contact });
        book.merge(vec![signed], |_| true)?;
        Ok(())
    }

    /// Requests contacts from the members, round-robin.
    fn ask_for_contacts(&mut self) {
        let (now, ledger) = (self.now(), self.replica.ledger());
        let (book, connected) = (&self.membership.book, self.network.connected());
        let has_unknown_invitee = |id: &&PeerId| {
            let invitee = ledger.members().get(id).and_then(|member| member.invites());
            invitee.is_some_and(|invitee| book.contact(&invitee).is_none())
        };
        let inviters: Vec<_> = connected.iter().filter(has_unknown_invitee).collect();
        let pause = match book.is_incomplete(ledger) || !inviters.is_empty() {
            true => INCOMPLETE_INTERVAL,
            false => CONTACTS_INTERVAL,
        };
        if connected.is_empty() || now < self.membership.asked + pause {
            return;
        }
        // Only its inviter knows a newcomer, but one that does not must not get all turns.
        let turn = self.membership.questions;
        let peer = match inviters.is_empty() || turn % 2 == 1 {
            true => connected.iter().nth(turn % connected.len()),
            false => inviters.get(turn / 2 % inviters.len()).copied(),
        };
        let Some(&peer) = peer else { return };
        (self.membership.asked, self.membership.questions) = (now, turn + 1);
        let network = self.network.clone();
        self.tasks.spawn(async move {
            let request = NodeRequest::Contacts.encode();
            let to = super::state_sync::address(peer);
            let response = network.ask(&to, &request, MAX_CONTACTS_BYTES).await.unwrap_or_default();
            Ok(borsh::from_slice(&response).map_or(Done::Nothing, Done::Contacts))
        });
    }

    /// Merges received contacts of members.
    pub(super) fn take_contacts(&mut self, contacts: Vec<SignedContact>) -> Result<(), Error> {
        self.membership.book.merge_invitees(&contacts, self.replica.ledger());
        let members = self.replica.ledger().members();
        self.membership.book.merge(contacts, |id| members.contains_key(id))?;
        Ok(())
    }

    /// Invites the users of this member's invitations, and other members' invitees if the rules or
    /// the operator approve them. A member can invite one node at a time.
    fn invite_newcomers(&mut self) -> Result<(), Error> {
        let (now, id) = (self.now(), self.replica.id());
        let ledger = self.replica.ledger();
        let Some(own) = ledger.members().get(&id) else { return Ok(()) };
        let has_joined = |id: &PeerId| {
            ledger
                .members()
                .get(id)
                .is_some_and(|member| member.standing != MemberStanding::Invited)
        };
        for member in ledger.members().keys().filter(|id| has_joined(id) && self.has_accepted(id)) {
            // The operator's approval is valid only once.
            _ = fs::remove_file(accepted_path(&self.dir, member));
        }
        let mut wanted: BTreeSet<PeerId> =
            self.membership.invitations.users(unix_time(), has_joined)?.into_iter().collect();
        // A member can have a new key in every block. A node that is behind needs later members.
        if self.replica.is_current() {
            let Membership { book, admitted, .. } = &mut self.membership;
            book.retain(|id| admitted.contains_key(id) || wanted.contains(id))?;
        }
        let mut inviting: BTreeMap<PeerId, u64> = BTreeMap::new();
        for member in ledger.members().values().filter(|member| member.is_validator()) {
            if let Some(newcomer) = member.invites() {
                *inviting.entry(newcomer).or_default() += member.stake;
            }
        }
        for newcomer in inviting.keys() {
            if self.membership.admission == Admission::Automatic || self.has_accepted(newcomer) {
                wanted.insert(*newcomer);
            }
        }
        // All members pick the same newcomer, so that votes do not split.
        let stake = |newcomer: &PeerId| inviting.get(newcomer).copied().unwrap_or(0);
        let wanted = wanted.into_iter().filter(|id| !ledger.members().contains_key(id));
        let next = wanted.max_by_key(|newcomer| (stake(newcomer), *newcomer));
        let is_said = |newcomer: &PeerId| {
            let last = self.membership.invited;
            last.is_some_and(|(last, at)| last == *newcomer && now < at + SAY_AGAIN)
        };
        let Some(newcomer) = next.filter(|id| own.invites() != Some(*id) && !is_said(id)) else {
            return Ok(());
        };
        let payload = Payload::Invite { member: newcomer, height: ledger.height() + 1 };
        let transaction = Transaction::new(&self.key, self.federation, payload);
        if let Err(refusal) = ledger.check(&transaction) {
            tracing::debug!("{refusal}");
            return Ok(());
        }
        self.membership.invited = Some((newcomer, now));
        let effects = self.replica.submit(now, transaction)?;
        self.perform(effects)
    }

    /// Whether the operator has accepted this newcomer.
    fn has_accepted(&self, newcomer: &PeerId) -> bool {
        accepted_path(&self.dir, newcomer).exists()
    }

    /// Serves a request for the federation's description.
    pub(super) fn welcome(
        &self,
        from: PeerId,
        invitation: Option<Hash>,
    ) -> Result<Result<Welcome, AdmissionRefusal>, Error> {
        let rules = self.replica.ledger().rules();
        let validators = match invitation {
            Some(id) => match self.examine(from, id)? {
                Ok(record) => record.validators,
                Err(refusal) => return Ok(Err(refusal)),
            },
            None if rules.is_open => rules.members.clone(),
            None => return Ok(Err(AdmissionRefusal::InvitationNeeded)),
        };
        Ok(Ok(Welcome {
            genesis: self.membership.genesis.clone(),
            validators,
            contacts: self.membership.book.all(),
            time: unix_time(),
            model_size: self.replica.ledger().growths().rounds.len() as u32,
        }))
    }

    /// Serves an invitee's admission request. Idempotent.
    pub(super) fn admit(
        &mut self,
        from: PeerId,
        id: Hash,
        contact: SignedContact,
    ) -> Result<Result<AdmissionProgress, AdmissionRefusal>, Error> {
        let record = match self.examine(from, id)? {
            Ok(record) => record,
            Err(refusal) => return Ok(Err(refusal)),
        };
        if record.used_by.is_none() {
            let record = InvitationRecord { used_by: Some(from), ..record };
            self.membership.invitations.write(id, &record)?;
        }
        self.membership.book.merge(vec![contact], |id| *id == from)?;
        let ledger = self.replica.ledger();
        if ledger.members().contains_key(&from) {
            return Ok(Ok(AdmissionProgress::Member));
        }
        let validators = || ledger.members().iter().filter(|(_, member)| member.is_validator());
        // This member's own vote needs no operator, and may be enough.
        let own = self.replica.id();
        let inviting = validators().filter(|(id, it)| **id == own || it.invites() == Some(from));
        let inviting = inviting.map(|(_, member)| member.stake).sum();
        let all = validators().map(|(_, member)| member.stake).sum();
        if ledger.rules().quorum.includes_honest(inviting, all) {
            return Ok(Ok(AdmissionProgress::Joining { next_block: ledger.height() + 1 }));
        }
        Ok(Ok(AdmissionProgress::Waiting { inviting, all }))
    }

    /// Serves an admission request without an invitation. Idempotent.
    pub(super) fn admit_stranger(
        &mut self,
        from: PeerId,
        join: Transaction,
        contact: SignedContact,
    ) -> Result<Result<AdmissionProgress, AdmissionRefusal>, Error> {
        let ledger = self.replica.ledger();
        let next_block = ledger.height().saturating_add(1);
        if ledger.members().contains_key(&from) {
            self.membership.book.merge(vec![contact], |id| *id == from)?;
            return Ok(Ok(AdmissionProgress::Member));
        }
        let is_own = join.member() == from && matches!(join.payload, Payload::Join { .. });
        let reason = match ledger.check(&join) {
            _ if !is_own => return Ok(Err(AdmissionRefusal::Unknown)),
            Ok(()) => {
                // Without room, it can retry.
                if self.replica.has_room(&join) {
                    let effects = self.replica.submit(self.now(), join)?;
                    self.perform(effects)?;
                }
                return Ok(Ok(AdmissionProgress::Joining { next_block }));
            }
            Err(Refusal::Transaction { reason, .. }) => reason,
            Err(_) => return Ok(Err(AdmissionRefusal::Closed)),
        };
        Ok(match reason {
            RefusalReason::TooLate { .. } | RefusalReason::TooEarly { .. } => {
                Ok(AdmissionProgress::Joining { next_block })
            }
            RefusalReason::InvitationNeeded => Err(AdmissionRefusal::InvitationNeeded),
            RefusalReason::Ejected(_) => Err(AdmissionRefusal::Ejected),
            reason => Ok(AdmissionProgress::Postponed { reason: reason.to_string() }),
        })
    }

    /// Whether a node can use an invitation.
    fn examine(
        &self,
        from: PeerId,
        id: Hash,
    ) -> Result<Result<InvitationRecord, AdmissionRefusal>, Error> {
        let Some(record) = self.membership.invitations.find(id)? else {
            return Ok(Err(AdmissionRefusal::Unknown));
        };
        if record.only_for.is_some_and(|key| key != from) {
            return Ok(Err(AdmissionRefusal::OtherKey));
        }
        if record.used_by.is_some_and(|user| user != from) {
            return Ok(Err(AdmissionRefusal::Used));
        }
        let ledger = self.replica.ledger();
        if ledger.members().contains_key(&from) {
            return Ok(Ok(record));
        }
        let (now, members) = (unix_time(), ledger.members().len());
        Ok(match ledger.rules().invited_stake {
            None => Err(AdmissionRefusal::Closed),
            _ if record.expires <= now => {
                Err(AdmissionRefusal::Expired { seconds: now - record.expires })
            }
            _ if members >= ledger.rules().max_members as usize => {
                Err(AdmissionRefusal::Full { members: members as u64 })
            }
            _ => Ok(record),
        })
    }
}

fn accepted_path(dir: &Path, newcomer: &PeerId) -> PathBuf {
    dir.join("accepted").join(newcomer.to_string())
}

/// Records the operator's approval of a newcomer that another member invited.
pub fn accept_newcomer(dir: &Path, newcomer: &PeerId) -> Result<(), Error> {
    let path = accepted_path(dir, newcomer);
    let dir = dir.join("accepted");
    fs::create_dir_all(&dir).map_err(files::Error::new("create", &dir))?;
    Ok(files::replace(&path, b"")?)
}

/// Creates an invitation that is valid for `hours`, and `only_for` one key or for its bearer. The
/// node in `dir` must have run before.
pub fn invite(
    dir: &Path,
    genesis: &Genesis,
    key: &SigningKey,
    hours: u64,
    only_for: Option<PeerId>,
) -> Result<Invitation, Error> {
    let (id, federation) = (key.public_key(), genesis.hash());
    let list = MemberList::read(dir).ok_or(Error::NotStarted)?;
    let own = list.members.iter().find(|member| member.key == id).ok_or(Error::NotMember { id })?;
    let relays = list.members.iter().filter(|member| member.key != id).map(|member| {
        let relays = member.addresses.iter().filter(|address| address.is_relay());
        PeerAddress { peer: member.key, addresses: NodeAddress::bounded(relays.cloned()) }
    });
    let (validators, expires) =
        (list.validators(), unix_time().saturating_add(hours.saturating_mul(3600)));
    Ok(Invitation {
        federation,
        expires,
        validators: hash_validators(&validators),
        addresses: NodeAddress::bounded(own.addresses.clone()),
        relays: relays.filter(|it| !it.addresses.is_empty()).take(MAX_RELAYS).collect(),
        pass: RelayPass::new(key, federation, expires),
        id: Invitations::open(dir)?.create(expires, validators, only_for)?,
    })
}

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum age of the published member list, in blocks.
const OLD_LIST: u64 = 256;
/// The interval between contact requests while some contacts are missing.
const INCOMPLETE_INTERVAL: Duration = Duration::from_secs(2);
/// The interval otherwise, to pick up changes.
const CONTACTS_INTERVAL: Duration = Duration::from_secs(60);
/// An invitation that is not committed within this time is resubmitted.
const SAY_AGAIN: Duration = Duration::from_secs(5);
/// An upper bound on the contacts of all members.
const MAX_CONTACTS_BYTES: usize = MAX_MEMBERS as usize * 1024;
/// A former member stays connected this long, to receive the block that removes it.
const FORMER_MEMBER_TIME: Duration = Duration::from_secs(10);
