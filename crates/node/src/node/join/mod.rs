//! Joins a running federation, with an invitation or, if it is open, with its genesis file.
//!
//! The newcomer asks a member to describe the federation, then requests admission. It trusts only
//! what the invitation or genesis file commits to. Once admitted it fetches the ledger; its node
//! then starts normally and fetches the weights.

pub(super) mod admission;
pub(super) mod invitation;
pub(super) mod preflight;

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use borsh::BorshDeserialize;
use tokio::runtime::Runtime;

use super::address_book::{AddressBook, Contact, SignedContact};
use super::request::NodeRequest;
use super::runtime::{BLOBS, CONTACTS, SyncedLedger, database, fetch_ledger, new_runtime};
use super::status::unix_time;
use super::store::Store;
use super::{Error, NetworkOptions};
use crate::address::NodeAddress;
use crate::crypto::{Hash, PeerId, SigningKey};
use crate::genesis::{Genesis, GenesisMember};
use crate::p2p::{BlobStore, Network, PeerAddress, RequestError, StartError};
use crate::protocol::{Ledger, Payload, Rules, Transaction};
use admission::{AdmissionProgress, AdmissionRefusal, Welcome};
use invitation::{Invitation, hash_validators};

/// What a newcomer knows of a federation before it joins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entrance {
    /// Hash of the genesis file.
    pub federation: Hash,
    invitation: Option<Invitation>,
    /// The members to try, in order.
    members: Vec<PeerAddress>,
}

impl Entrance {
    /// From an invitation by this member.
    pub fn invited(invitation: Invitation, inviting: PeerId) -> Self {
        let members = vec![PeerAddress { peer: inviting, addresses: invitation.addresses.clone() }];
        Self { federation: invitation.federation, invitation: Some(invitation), members }
    }

    /// From the genesis file, which lists the founding members' addresses.
    pub fn open(genesis: &Genesis) -> Self {
        let address = |member: &GenesisMember| PeerAddress {
            peer: member.key,
            addresses: member.parsed_addresses(),
        };
        let members = genesis.members.iter().map(address).filter(|m| !m.addresses.is_empty());
        Self { federation: genesis.hash(), invitation: None, members: members.collect() }
    }
}

/// A joining node and its connection to a member. Its port stays open until it is dropped.
#[derive(Debug)]
pub struct Newcomer {
    dir: PathBuf,
    key: Arc<SigningKey>,
    entrance: Entrance,
    /// The member that responded last.
    asked: Cell<usize>,
    network: Network,
    runtime: Runtime,
}

/// Why joining failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The port cannot be opened.
    #[error(transparent)]
    Network(#[from] StartError),
    /// No known member responds.
    #[error(
        "no member responds at {}; check that its node is running and its port is open. If its \
         addresses are private, it needs --advertise; if UDP is blocked, a member needs --relay",
        NodeAddress::list(.addresses)
    )]
    Unreachable {
        /// Its addresses.
        addresses: Vec<NodeAddress>,
        /// The cause.
        source: RequestError,
    },
    /// No member has a known address.
    #[error(
        "the genesis file has no address of a member; ask one for its `HOST:PORT`, and add it \
         there"
    )]
    NoAddress,
    /// The member rejects the newcomer.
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
    /// A file cannot be written.
    #[error(transparent)]
    Node(#[from] Error),
}

impl Newcomer {
    /// Opens the port.
    pub fn start(
        dir: &Path,
        key: Arc<SigningKey>,
        entrance: Entrance,
        options: &NetworkOptions,
    ) -> Result<Self, JoinError> {
        let blobs = Arc::new(BlobStore::open(&dir.join(BLOBS)).map_err(Error::from)?);
        let mut config = options.config(entrance.federation, &[]);
        config.relay_pass = entrance.invitation.as_ref().map(|known| known.pass.clone());
        let runtime = new_runtime()?;
        let (network, _) = runtime.block_on(Network::start(config, &key, blobs))?;
        let relays = entrance.invitation.iter().flat_map(|known| &known.relays);
        relays.chain(&entrance.members).for_each(|member| network.add_addresses(member));
        let (dir, asked) = (dir.to_owned(), Cell::new(0));
        Ok(Self { dir, key, entrance, asked, network, runtime })
    }

    /// The local UDP port.
    pub fn port(&self) -> u16 {
        self.network.port()
    }

    /// Requests a description of the federation. The caller must check the genesis file's hash
    /// against the invitation.
    pub fn ask_for_welcome(&self) -> Result<Welcome, JoinError> {
        let invitation = self.entrance.invitation.as_ref();
        let request = NodeRequest::Welcome { invitation: invitation.map(|known| known.id) };
        let welcome: Welcome = self.ask(&request)?;
        match invitation {
            // Without an invitation, the founding members come from the genesis file.
            None => Ok(welcome),
            Some(known) if hash_validators(&welcome.validators) == known.validators => Ok(welcome),
            Some(_) => Err(JoinError::Other("a validator set that differs from the invitation's")),
        }
    }

    /// Requests admission under this name. `next_block` is from the previous response.
    pub fn ask_for_admission(
        &self,
        name: &str,
        next_block: u64,
    ) -> Result<AdmissionProgress, JoinError> {
        let (name, addresses) = (name.to_owned(), self.network.address().addresses);
        let contact = Contact { name, addresses, version: unix_time() };
        let federation = self.entrance.federation;
        let contact = SignedContact::new(&self.key, federation, contact);
        self.ask(&match &self.entrance.invitation {
            Some(known) => NodeRequest::Join { invitation: known.id, contact },
            None => {
                let payload = Payload::Join { height: next_block };
                let join = Box::new(Transaction::new(&self.key, federation, payload));
                NodeRequest::JoinOpenly { join, contact }
            }
        })
    }

    /// Fetches the ledger from the members, and stores it for the node. Then the node can start.
    pub fn fetch_ledger(
        &self,
        genesis: &Genesis,
        rules: &Rules,
        welcome: &Welcome,
    ) -> Result<Ledger, JoinError> {
        let (mut store, restored) = Store::load(&database(&self.dir), &Ledger::new(rules))?;
        let (known, id) = (restored.ledger, self.key.public_key());
        if known.members().contains_key(&id) {
            return Ok(known);
        }
        let mut book = AddressBook::open(self.dir.join(CONTACTS), genesis)?;
        book.merge(welcome.contacts.clone(), |_| true)?;
        let first = self.entrance.members.get(self.asked.get());
        let is_first = |id: PeerId| first.is_some_and(|first| first.peer == id);
        let others = welcome.validators.iter().filter(|member| !is_first(member.id));
        let others = others.map(|member| book.address(member.id));
        let members: Vec<_> = first.cloned().into_iter().chain(others).collect();
        for _ in 0..MAX_LEDGER_TRIES {
            let fetched = fetch_ledger(&self.network, &members, rules, &welcome.validators, 0);
            match self.runtime.block_on(fetched) {
                Some(SyncedLedger { ledger, certified }) if ledger.members().contains_key(&id) => {
                    store.adopt(&certified)?;
                    return Ok(ledger);
                }
                // A member may be a block behind.
                _ => sleep(PAUSE),
            }
        }
        Err(JoinError::NoLedger)
    }

    fn ask<T: BorshDeserialize>(&self, request: &NodeRequest) -> Result<T, JoinError> {
        let (members, mut tries) = (&self.entrance.members, 0);
        let response = loop {
            let Some(member) = members.get(self.asked.get()) else {
                return Err(JoinError::NoAddress);
            };
            let request = request.encode();
            let response = self.network.ask(member, &request, MAX_RESPONSE_BYTES);
            match self.runtime.block_on(response) {
                Ok(response) => break response,
                Err(source) if tries >= MAX_TRIES.max(members.len()) => {
                    let addresses = members.iter().flat_map(|m| m.addresses.clone()).collect();
                    return Err(JoinError::Unreachable { addresses, source });
                }
                Err(_) => tries += 1,
            }
            self.asked.set((self.asked.get() + 1) % members.len());
            sleep(PAUSE);
        };
        let response: Result<T, AdmissionRefusal> =
            borsh::from_slice(&response).map_err(|_| JoinError::Other("a malformed response"))?;
        Ok(response?)
    }
}

impl Drop for Newcomer {
    /// Closes the port, so that the node can open it.
    fn drop(&mut self) {
        // Peers also detect an unannounced disconnect.
        _ = self.runtime.block_on(self.network.shutdown());
    }
}

const PAUSE: Duration = Duration::from_secs(1);
const MAX_TRIES: usize = 5;
/// How often all members are asked for the ledger.
const MAX_LEDGER_TRIES: u32 = 30;
/// Room for a genesis file and the contacts of all members.
const MAX_RESPONSE_BYTES: usize = 2 << 20;
