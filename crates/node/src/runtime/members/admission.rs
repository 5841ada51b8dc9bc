//! The inviter's side of an admission: creates invitations, serves their users, and has the
//! participant back the amendments that seat them.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_protocol::participant::Policy;
use neuroshard_protocol::quorum::has_two_thirds;
use neuroshard_protocol::{Grant, Ledger, Member, Payload, Seat, Transaction};

use crate::address_book::{AddressBook, SignedContact};
use crate::join::admission::{AdmissionProgress, AdmissionRefusal, Welcome};
use crate::join::invitation::MAX_RELAYS;
use crate::join::invitations::{Backings, InvitationRecord, Invitations, key_replacement};
use crate::p2p::{PeerAddress, RelayPass};
use crate::runtime::Clock;
use crate::runtime::planner::Planner;
use crate::{Error, Invitation, InvitationTerms, MemberList, VolunteerOffer, unix_time};

pub(crate) struct Admissions {
    invitations: Invitations,
    /// This member's invitees that have recently asked for admission, and when.
    asking: BTreeMap<PeerId, Duration>,
    /// The genesis file for invitees, without paths of this machine.
    genesis: String,
    id: PeerId,
    seat: Seat,
    clock: Clock,
}

impl Admissions {
    pub fn open(dir: &Path, genesis: String, own: &Member, clock: Clock) -> Result<Self, Error> {
        let invitations = Invitations::open(dir)?;
        let asking = BTreeMap::new();
        Ok(Self { invitations, asking, genesis, id: own.key, seat: own.seat, clock })
    }

    /// Whether the node with this key waits for its admission.
    pub fn is_asking(&self, id: &PeerId) -> bool {
        self.asking.contains_key(id)
    }

    /// Approves the amendments that admit this member's invitees. Returns the statement that
    /// withdraws a stale backing, if there is one.
    pub fn back_invitees(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        planner: &mut Planner,
    ) -> Result<Option<Payload>, Error> {
        let Some(own) = ledger.members().by_key(&self.id) else { return Ok(None) };
        self.asking.retain(|_, at| now < *at + ASKING_TIME);
        let is_asking = |id: &PeerId| self.asking.contains_key(id);
        let Backings { approved, mut stale } =
            self.invitations.review(ledger, own.seat, unix_time(), is_asking)?;
        planner.change_policy(|policy| policy.approved = approved);
        let policy = &planner.inventory.policy;
        // The policy would back it again as another validator's invitation, block after block.
        stale.retain(|amendment| {
            let mut proposals = ledger.proposals().iter();
            let is_shared = proposals.any(|it| it.amendment == *amendment && it.backers.len() > 1);
            !(is_shared && policy.wanted(ledger).contains(amendment))
        });
        // A block takes one `Back` per member.
        let Some(amendment) = stale.pop().map(Box::new) else { return Ok(None) };
        Ok(Some(Payload::Back { amendment, is_backed: false, height: ledger.next_height() }))
    }

    /// Cancels an invitation if the operator withdraws from its amendment with this transaction.
    /// Otherwise the node would back it again.
    pub fn cancel_if_withdrawn(
        &mut self,
        transaction: &Transaction,
        policy: &mut Policy,
    ) -> Result<(), Error> {
        if let Payload::Back { amendment, is_backed: false, .. } = &transaction.payload
            && transaction.member() == self.id
        {
            policy.approved.retain(|approved| *approved != **amendment);
            self.invitations.cancel(amendment, unix_time())?;
        }
        Ok(())
    }

    /// Serves a request for the federation's description. There is an `offer` if the request names
    /// a code for volunteers instead of an invitation.
    pub fn welcome(
        &self,
        ledger: &Ledger,
        book: &AddressBook,
        from: PeerId,
        invitation: Hash,
        offer: Option<VolunteerOffer>,
    ) -> Result<Result<Welcome, AdmissionRefusal>, Error> {
        let needs_seat = !ledger.members().contains_key(&from)
            && key_replacement(ledger, self.seat, from).is_none();
        let grant = match offer {
            Some(_) => Ok(Grant::TRAINER),
            None => self.examine(ledger, from, invitation)?.map(|record| record.grant),
        };
        let is_applicant = offer.is_some() && needs_seat;
        Ok(grant.map(|grant| Welcome {
            genesis: self.genesis.clone(),
            validators: ledger.members().validators(),
            last_validators: ledger.last_validators().to_vec(),
            contacts: if is_applicant { Vec::new() } else { book.all() },
            time: unix_time(),
            model_size: ledger.charter().model_size.into(),
            grant: needs_seat.then_some(grant),
            offer,
        }))
    }

    /// Serves an invitee's admission request. Idempotent.
    pub fn admit(
        &mut self,
        ledger: &Ledger,
        book: &mut AddressBook,
        from: PeerId,
        id: Hash,
        contact: SignedContact,
    ) -> Result<Result<AdmissionProgress, AdmissionRefusal>, Error> {
        let mut record = match self.examine(ledger, from, id)? {
            Ok(record) => record,
            Err(refusal) => return Ok(Err(refusal)),
        };
        if record.used_by.replace(from).is_none() {
            self.invitations.write(id, &record)?;
        }
        let now = self.clock.now();
        self.asking.insert(from, now);
        book.merge(vec![contact], |id| *id == from)?;
        let members = ledger.members();
        if members.contains_key(&from) {
            return Ok(Ok(AdmissionProgress::Member));
        }
        let replacement = key_replacement(ledger, self.seat, from);
        let amendment =
            replacement.cloned().unwrap_or_else(|| ledger.invitation(from, record.grant));
        // This member's backing of its own invitation needs no operator, and may be enough.
        let inviter = replacement.is_none().then_some(self.id);
        let votes = members.votes_where(|member| {
            Some(member.key) == inviter || ledger.proposals().is_backed_by(&amendment, member.seat)
        });
        let total_votes = members.total_votes();
        if has_two_thirds(votes, total_votes) {
            return Ok(Ok(AdmissionProgress::Joining));
        }
        Ok(Ok(AdmissionProgress::Waiting { amendment: Box::new(amendment), votes, total_votes }))
    }

    /// Whether a node can use an invitation.
    fn examine(
        &self,
        ledger: &Ledger,
        from: PeerId,
        id: Hash,
    ) -> Result<Result<InvitationRecord, AdmissionRefusal>, Error> {
        let Some(record) = self.invitations.find(id)? else {
            return Ok(Err(AdmissionRefusal::Unknown));
        };
        let members = ledger.members();
        let now = unix_time();
        // An invitation expires when its user joins, which may have to ask again.
        let has_joined = members.contains_key(&from) && record.used_by == Some(from);
        let refusal = if record.only_for.is_some_and(|key| key != from) {
            Some(AdmissionRefusal::OtherKey)
        } else if record.used_by.is_some_and(|user| user != from) {
            Some(AdmissionRefusal::Used)
        } else if record.expires <= now && !has_joined {
            Some(AdmissionRefusal::Expired { seconds: now - record.expires })
        } else if members.contains_key(&from) || key_replacement(ledger, self.seat, from).is_some()
        {
            None
        } else if !members.by_key(&self.id).is_some_and(Member::is_validator) {
            Some(AdmissionRefusal::NotValidator)
        } else if members.len() >= ledger.rules().max_members as usize {
            Some(AdmissionRefusal::Full { members: members.len() as u64 })
        } else {
            let next = ledger.charter_after(&ledger.invitation(from, record.grant));
            next.is_err().then_some(AdmissionRefusal::InvalidGrant)
        };
        Ok(refusal.map_or(Ok(record), Err))
    }
}

/// Creates an invitation. Once it is used, the node in `dir` backs the admission of its user.
///
/// # Errors
/// [`Error::NotStarted`] if that node has never run, [`Error::NotValidator`] if its member has no
/// votes, and [`Error::EmptyGrant`].
pub fn invite(
    dir: &Path,
    genesis: &Genesis,
    key: &SigningKey,
    terms: InvitationTerms,
) -> Result<Invitation, Error> {
    let InvitationTerms { hours, only_for, grant } = terms;
    let id = key.public_key();
    let federation = genesis.hash();
    let list = MemberList::read(dir).ok_or(Error::NotStarted)?;
    let find = |key| list.members.iter().find(|member| member.key == key);
    // A key with a seat needs only the ledger, which a sole validator's old node alone may have.
    let needs_seat = only_for.and_then(find).is_none();
    if needs_seat && find(id).ok_or(Error::NotMember { id })?.grant.votes == 0 {
        return Err(Error::NotValidator);
    }
    if grant.is_empty() {
        return Err(Error::EmptyGrant);
    }
    let relays = list.members.iter().filter(|member| member.key != id).map(|member| {
        let relays = member.addresses.iter().filter(|address| address.is_relay());
        PeerAddress { peer: member.key, addresses: NodeAddress::bounded(relays.cloned()) }
    });
    let expires = unix_time().saturating_add(hours.saturating_mul(3600));

    let record = InvitationRecord { expires, grant, only_for, used_by: None, is_closed: false };
    Ok(Invitation {
        federation,
        expires,

        addresses: NodeAddress::bounded(list.own_addresses.clone()),
        relays: relays.filter(|it| !it.addresses.is_empty()).take(MAX_RELAYS).collect(),
        pass: Some(RelayPass::new(key, federation, expires)),
        id: Invitations::open(dir)?.create(&record)?,
    })
}

/// An invitee that has not asked for this long has stopped waiting.
const ASKING_TIME: Duration = Duration::from_secs(15);
