//! Joins a running federation with an invitation.
//!
//! The invitee asks its inviter to describe the federation, then requests admission. It trusts only
//! the key and the genesis hash in the invitation. Once admitted it fetches the ledger; its node
//! then starts normally and fetches the weights. A volunteer's `host_link` does the same.
//!
//! A key that has a seat joins in the same way, without an amendment. That is how a replacement key
//! gets the genesis file, and how a node whose validators are all gone learns whom to trust.
//!
//! The inviter alone names the validators, so it could forge the ledger, and what a
//! node signs on a forged ledger is valid on the real one. [`TrustCheck`] guards against that.

pub(crate) mod address;
pub(crate) mod admission;
pub(crate) mod codes;
mod final_model;
pub(crate) mod host_link;
pub(crate) mod host_messages;
pub(crate) mod invitation;
pub(crate) mod invitations;
pub(crate) mod preflight;
pub(crate) mod record_file;
pub(crate) mod spending;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use admission::{AdmissionProgress, AdmissionRefusal, Welcome, only_seats};
use borsh::BorshDeserialize;
use host_messages::CodeRefusal;
use invitation::Invitation;
use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{Hash, PeerId, SigningKey};
use neuroshard_base::diagnostic::{Diagnose, Diagnostic};
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_http::wait_until;
use neuroshard_protocol::quorum::has_two_thirds;
use neuroshard_protocol::{CertifiedLedger, Ledger, Rules, Validator};
use neuroshard_train::StopSignal;
use tokio::runtime::Runtime;

use super::address_book::{AddressBook, Contact, SignedContact};
use super::request::NodeRequest;
use super::runtime::{
    BLOBS, CONTACTS, SyncFailure, SyncedLedger, database, fetch_ledger, new_runtime,
};
use super::status::unix_time;
use super::store::Store;
use super::{Error, NetworkOptions, validator_fingerprint};
use crate::p2p::{BlobStore, FetchError, Network, PeerAddress, RequestError, StartError};

/// A joining node and its connection to its inviter. Its port stays open until it is dropped.
#[derive(Debug)]
pub struct Invitee {
    dir: PathBuf,
    key: Arc<SigningKey>,
    invitation: Invitation,
    inviter: PeerAddress,
    /// Whether it applies for a place. It then has nothing to lose but its work for this host.
    is_volunteer: bool,
    /// Ends the retries of a request.
    stop: StopSignal,
    network: Network,
    runtime: Runtime,
}

/// How the operator checks the validators whose ledger a joining node adopts.
#[derive(Clone, Copy)]
pub struct TrustCheck<'a> {
    /// The [fingerprint](validator_fingerprint) that the operator has from other members.
    pub expected: Option<&'a str>,
    /// Shows the validators, one line each, and their fingerprint.
    pub show: &'a dyn Fn(&[String], &str),
}

impl TrustCheck<'_> {
    /// Refuses a new seat among other validators than the expected ones, while the invitation is
    /// still unused. That is only the inviter's word, so the ledger is compared later too.
    ///
    /// # Errors
    /// [`JoinError::OtherValidators`].
    pub fn check_welcome(&self, welcome: &Welcome) -> Result<(), JoinError> {
        let Some(expected) = self.expected.filter(|_| welcome.grant.is_some()) else {
            return Ok(());
        };
        let sets = [&welcome.validators, &welcome.last_validators];
        match sets.into_iter().any(|set| validator_fingerprint(set) == expected) {
            true => Ok(()),
            false => Err(JoinError::OtherValidators),
        }
    }

    /// The validators on whose word the node would adopt `ledger`: the current ones, those before
    /// its last block, or those besides its `own` key, whichever the operator expects. All come
    /// from the ledger, or the true fingerprint would vouch for any old one with retired keys.
    ///
    /// A forged block can seat the true validators. So a set counts only if it has signed.
    fn choose(
        &self,
        ledger: &Ledger,
        own: PeerId,
        is_signed_by: impl Fn(&[Validator]) -> bool,
    ) -> Vec<Validator> {
        let current = ledger.members().validators();
        let mut others = current.clone();
        others.retain(|validator| validator.id != own);
        let mut sets = vec![&current[..], ledger.last_validators(), &others];
        sets.retain(|set| is_signed_by(set));
        let is_expected = |set| self.expected == Some(validator_fingerprint(set).as_str());
        let chosen = sets.iter().find(|set| is_expected(set)).or(sets.first());
        chosen.copied().unwrap_or(ledger.last_validators()).to_vec()
    }

    /// Shows `validators`, and compares their fingerprint if one is expected or `is_required`.
    fn apply(
        &self,
        validators: &[Validator],
        book: &AddressBook,
        is_required: bool,
    ) -> Result<(), JoinError> {
        let describe = |Validator { id, votes }: &Validator| {
            format!("{} (key {:.16}), votes = {votes}", book.name(id), id.to_string())
        };
        let fingerprint = validator_fingerprint(validators);
        (self.show)(&Vec::from_iter(validators.iter().map(describe)), &fingerprint);
        match self.expected {
            Some(expected) if expected != fingerprint => Err(JoinError::OtherValidators),
            None if is_required => Err(JoinError::UnknownValidators),
            _ => Ok(()),
        }
    }
}

/// Checks that the node in `dir` took its ledger from the validators with the `expected`
/// fingerprint. A join that adopts no ledger compares none, and must not seem to confirm the one
/// that an earlier join has adopted.
///
/// # Errors
/// [`JoinError::UncheckedTrust`] if it adopted the ledger of other validators, or none.
pub fn check_trusted_validators(dir: &Path, expected: &str) -> Result<(), JoinError> {
    let trusted = files::read(&dir.join(TRUSTED)).map_err(Error::from)?;
    match trusted.is_some_and(|fingerprint| fingerprint == expected.as_bytes()) {
        true => Ok(()),
        false => Err(JoinError::UncheckedTrust),
    }
}

/// Why joining failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The port cannot be opened.
    #[error(transparent)]
    Network(#[from] StartError),
    /// The inviter does not respond.
    #[error(
        "no member responds at {}; check that its node is running and its port is open. If its \
         addresses are private, it needs {advertise}; if UDP is blocked, a member needs {relay}",
        NodeAddress::list(.addresses),
        advertise = named("advertise"),
        relay = named("relay")
    )]
    Unreachable { addresses: Vec<NodeAddress>, source: RequestError },
    /// The inviter rejects the invitee.
    #[error(transparent)]
    Refused(#[from] AdmissionRefusal),
    /// The response does not match the invitation.
    #[error("a member sent {0}; ask for a new invitation, and find out who operates that node")]
    Other(&'static str),
    /// No member has sent a verifiable ledger.
    #[error(
        "this node is a member now, but no other member has sent it a ledger with a valid proof; \
         rerun the same command, and if that fails, ask for a new invitation"
    )]
    NoLedger,
    /// The invitee would abstain, and the other validators could not continue without its votes.
    #[error(
        "this invitation grants votes that the federation would need at once, but this directory \
         has no record of what its key has signed, so the node would abstain and halt the chain; \
         join with a new {dir}, which gets a new key, or ask for an invitation without votes",
        dir = named("dir")
    )]
    UnrecordedKey,
    /// A key that may have a seat to lose is offered a ledger that it cannot verify by itself.
    #[error(
        "a third or less of the votes that this node knows has signed the ledger that it is \
         offered, so the inviter could have forged it. Ask several validators, by another channel \
         than the invitation, for the fingerprint in their `neuroshard status DIR`, and rerun \
         this command with `{trust}`. Do not copy it from this node's output",
        trust = &*named("trust").with("FINGERPRINT")
    )]
    UnknownValidators,
    /// The validators do not have the expected fingerprint.
    #[error(
        "the validators of the offered ledger do not have the fingerprint given with {trust}. \
         If the last block has changed them, use the fingerprint of its signers from `ledger \
         show`, and an inviter that you trust. Otherwise the ledger is forged",
        trust = named("trust")
    )]
    OtherValidators,
    /// The directory keeps a chain that it did not adopt from the expected validators.
    #[error(
        "this directory keeps its chain, which it did not get from validators with the fingerprint \
         given with {trust}. Join with a new invitation from another member; omit {trust} only if \
         you do not doubt that chain",
        trust = named("trust")
    )]
    UncheckedTrust,
    /// The inviter asks for votes for an amendment that does more than seat this key.
    #[error(
        "the inviter asks for votes for an amendment that does more than give this key a seat; \
         the validators should read it with `neuroshard federation vote`. If they accept it, \
         rerun this command"
    )]
    OtherAmendment,
    /// A host rejects the code of a join address.
    #[error(transparent)]
    Code(#[from] CodeRefusal),
    /// A node with another key answers at a join address.
    #[error(
        "the host now has another run, with another key, so this address no longer works; ask for \
         a new address"
    )]
    OtherHost,
    /// The node at a join address has another protocol version.
    #[error("the host cannot be joined with this release, because {0}")]
    OtherRelease(String),
    /// The host has kept its key, and now has the federation with this hash. Its codes stay valid.
    #[error("the host now has another run")]
    OtherRun(Hash),
    /// The host does not serve the final model at the moment.
    #[error("the host is still saving the final model, or is sending it to others; try again")]
    Busy,
    /// The final model cannot be stored.
    #[error("cannot download the final model")]
    Download(#[from] FetchError),
    /// A stop was requested.
    #[error("stopped")]
    Stopped,
    /// The host has not said what has become of a transfer.
    #[error(
        "the host has not confirmed the transfer, which may still be committed; look at the \
         balance before you try again"
    )]
    Unconfirmed,
    /// A file cannot be written.
    #[error(transparent)]
    Node(#[from] Error),
}

impl Diagnose for JoinError {
    fn diagnose(&self) -> Diagnostic {
        match self {
            Self::Network(error) => error.diagnose(),
            Self::Node(error) => error.diagnose(),
            _ => Diagnostic::from_error(self),
        }
    }
}

impl Invitee {
    /// Opens the port. `inviter` has signed the invitation.
    pub fn start(
        dir: &Path,
        key: Arc<SigningKey>,
        invitation: Invitation,
        inviter: PeerId,
        options: &NetworkOptions,
    ) -> Result<Self, JoinError> {
        let blobs = Arc::new(BlobStore::open(&dir.join(BLOBS)).map_err(Error::from)?);
        let mut config = options.config(invitation.federation, &[]);
        config.relay_pass = invitation.pass.clone();
        let runtime = new_runtime()?;
        let (network, _) = runtime.block_on(Network::start(config, &key, blobs))?;
        let inviter = PeerAddress { peer: inviter, addresses: invitation.addresses.clone() };
        for member in invitation.relays.iter().chain([&inviter]) {
            network.add_addresses(member);
        }
        Ok(Self {
            dir: dir.to_owned(),
            key,
            invitation,
            inviter,
            is_volunteer: false,
            stop: StopSignal::new(),
            network,
            runtime,
        })
    }

    /// Gives up on an inviter that does not respond as soon as `stop` is requested.
    #[must_use]
    pub fn stopped_by(mut self, stop: &StopSignal) -> Self {
        self.stop = stop.clone();
        self
    }

    /// Requests a description of the federation. The caller must check the genesis file's hash
    /// against the invitation.
    ///
    /// # Errors
    /// Among others, [`JoinError::UnrecordedKey`] if joining with this key would halt the chain.
    pub fn ask_for_welcome(&self) -> Result<Welcome, JoinError> {
        let request = NodeRequest::Welcome { invitation: self.invitation.id };
        let welcome: Welcome = self.ask(&request)?;
        // A key that was generated here votes at once. Any other may have lost its files, and the
        // inviter's word that it never had a seat must not make it risk a double vote.
        let others = welcome.validators.iter().fold(0, |sum: u64, it| sum.saturating_add(it.votes));
        let own = welcome.grant.map_or(0, |grant| grant.votes);
        let is_needed = !has_two_thirds(others, others.saturating_add(own.into()));
        if is_needed && Store::open(&database(&self.dir))?.votes_from()?.is_none() {
            return Err(JoinError::UnrecordedKey);
        }
        Ok(welcome)
    }

    /// Requests admission under this name. Repeat this every second until the node is a member:
    /// an inviter backs a grant of votes only while its invitee keeps asking.
    pub fn ask_for_admission(&self, name: &str) -> Result<AdmissionProgress, JoinError> {
        let addresses = self.network.address().addresses;
        let contact = Contact { name: name.to_owned(), addresses, version: unix_time() };
        let contact = SignedContact::new(&self.key, self.invitation.federation, contact);
        let progress = self.ask(&NodeRequest::Join { invitation: self.invitation.id, contact })?;
        // The invitee's operator passes the amendment's ID on to the validators.
        if let AdmissionProgress::Waiting { amendment, .. } = &progress
            && !only_seats(amendment, self.key.public_key())
        {
            return Err(JoinError::OtherAmendment);
        }
        Ok(progress)
    }

    /// Fetches the ledger from the validators, and stores it unless the node can catch up alone.
    /// Then the node can start, and the invitation [is redeemed](Invitation::is_redeemed_in).
    ///
    /// # Errors
    /// Among others, [`JoinError::UnknownValidators`] and [`JoinError::OtherValidators`].
    pub fn fetch_ledger(
        &self,
        genesis: &Genesis,
        rules: &Rules,
        welcome: &Welcome,
        trust: TrustCheck<'_>,
    ) -> Result<Ledger, JoinError> {
        let (mut store, restored) = Store::load(&database(&self.dir), &Ledger::new(rules))?;
        // The node may keep an archive. If not, it prunes its old blocks later.
        store.kept_blocks = u64::MAX;
        let mut known = restored.ledger;
        let id = self.key.public_key();
        // Only a key that was generated here, for a new seat, has nothing to lose.
        let may_have_seat = known.height() > 0
            || known.members().contains_key(&id)
            || welcome.grant.is_none()
            || store.votes_from()?.is_none();
        let mut book = AddressBook::open(self.dir.join(CONTACTS), genesis)?;
        book.retain(|key| known.members().contains_key(key))?;

        for _ in 0..self.tries(MAX_LEDGER_TRIES) {
            // The current validators may be unable to sign a block until this node has joined.
            let latest: Welcome =
                self.ask(&NodeRequest::Welcome { invitation: self.invitation.id })?;
            book.merge(latest.contacts.clone(), |_| true)?;
            let members = self.ledger_sources(&latest, &book);
            let fetched = fetch_ledger(&self.network, &members, rules, &latest.last_validators, 0);
            let is_seated = match self.unless_stopped(fetched)? {
                Ok(SyncedLedger { ledger, certified }) if ledger.members().contains_key(&id) => {
                    let is_signed_by = |set: &[Validator]| certified.verify(rules, set).is_ok();
                    let is_verified = is_signed_by(&known.members().validators());
                    // The validators that it knows may have left, so `--trust` replaces them.
                    let can_catch_up = trust.expected.is_none()
                        && is_verified
                        && knows_all_keys(&known, &ledger, id);
                    if ledger.height() > known.height() && !can_catch_up {
                        let signers = trust.choose(&ledger, id, is_signed_by);
                        let is_at_risk = may_have_seat && !is_verified && !self.is_volunteer;
                        trust.apply(&signers, &book, is_at_risk)?;
                        self.adopt(&mut store, &certified, &signers)?;
                        known = ledger;
                    }
                    known.members().contains_key(&id)
                }
                // Before the first block there is no ledger to fetch, and a founder needs none.
                Err(SyncFailure::Unavailable) => {
                    known.height() == 0 && known.members().contains_key(&id)
                }
                // A member may be a block behind.
                _ => false,
            };
            if is_seated {
                self.invitation.redeem_in(&self.dir)?;
                return Ok(known);
            }
            sleep(PAUSE);
        }
        Err(JoinError::NoLedger)
    }

    /// Stores a ledger, and the fingerprint of the `signers` on whose word it is trusted.
    fn adopt(
        &self,
        store: &mut Store,
        ledger: &CertifiedLedger,
        signers: &[Validator],
    ) -> Result<(), Error> {
        let path = self.dir.join(TRUSTED);
        // After a crash, no fingerprint may vouch for another ledger.
        files::replace_private(&path, b"")?;
        store.adopt(ledger)?;
        Ok(files::replace_private(&path, validator_fingerprint(signers).as_bytes())?)
    }

    /// The inviter, and then the other validators that it has named.
    fn ledger_sources(&self, welcome: &Welcome, book: &AddressBook) -> Vec<PeerAddress> {
        let skipped = [self.inviter.peer, self.key.public_key()];
        let others = welcome.validators.iter().filter(|it| !skipped.contains(&it.id));
        let mut members = vec![self.inviter.clone()];
        members.extend(others.take(MAX_OTHER_SOURCES).map(|validator| book.address(validator.id)));
        members
    }

    /// A volunteer's caller retries by itself, so that it can stop in between.
    fn tries(&self, most: u32) -> u32 {
        if self.is_volunteer { 1 } else { most }
    }

    /// Runs `work` until it ends or a stop is requested.
    fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Result<T, JoinError> {
        let stopped = wait_until(|| self.stop.is_requested());
        self.runtime.block_on(async {
            tokio::select! {
                done = work => Ok(done),
                () = stopped => Err(JoinError::Stopped),
            }
        })
    }

    fn ask<T: BorshDeserialize>(&self, request: &NodeRequest) -> Result<T, JoinError> {
        let request = request.encode();
        let mut tries = 1;
        let response = loop {
            let response = self.network.ask(&self.inviter, &request, MAX_RESPONSE_BYTES);
            match self.unless_stopped(response)? {
                Ok(response) => break response,
                Err(source) if tries >= self.tries(MAX_TRIES) => {
                    let addresses = self.inviter.addresses.clone();
                    return Err(JoinError::Unreachable { addresses, source });
                }
                Err(_) => tries += 1,
            }
            sleep(PAUSE);
        };
        let response: Result<T, AdmissionRefusal> =
            borsh::from_slice(&response).map_err(|_| JoinError::Other("a malformed response"))?;
        Ok(response?)
    }
}

/// Whether the node `id` can start with its `known` ledger, and would then accept a connection from
/// every validator of the `current` one.
fn knows_all_keys(known: &Ledger, current: &Ledger, id: PeerId) -> bool {
    let is_known = |key: &PeerId| known.members().contains_key(key);
    let seat = |ledger: &Ledger| ledger.members().by_key(&id).map(|own| own.seat);
    seat(known) == seat(current) && current.members().validators().iter().all(|it| is_known(&it.id))
}

impl Drop for Invitee {
    /// Closes the port, so that the node can open it.
    fn drop(&mut self) {
        // Peers also detect an unannounced disconnect.
        self.runtime.block_on(self.network.shutdown());
    }
}

const PAUSE: Duration = Duration::from_secs(1);
const MAX_TRIES: u32 = 6;
/// An inviter could name any number of silent validators.
const MAX_OTHER_SOURCES: usize = 4;
/// How often all members are asked for the ledger.
const MAX_LEDGER_TRIES: u32 = 30;
/// The file with the fingerprint of the validators whose ledger a node has adopted last.
const TRUSTED: &str = "trusted";
/// Room for a genesis file and the contacts of all members.
const MAX_RESPONSE_BYTES: usize = 2 << 20;
