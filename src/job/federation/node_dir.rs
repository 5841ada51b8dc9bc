//! [`NodeDir`]: the operator's handle on a member's node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use neuroshard_base::address::NodeAddress;
use neuroshard_base::crypto::{PeerId, SigningKey};
use neuroshard_base::files;
use neuroshard_diloco::genesis::{Admission, Genesis};
use neuroshard_node::node::{
    self, AdmissionRefusal, JoinError, MemberList, NodeStatus, StartCommands,
};
use neuroshard_protocol::{Ledger, Payload, Transaction};

use super::{AgreedModel, FederationError, node_history, with_local_data};
use crate::config::{ScenarioFile, load_genesis};
use crate::job::{Error, command_line};

/// The directory of a member's node: its key, its copy of the chain, and the spool of its trainer.
///
/// All methods go through files, so the node may run in this process or in another. Those that
/// write remove write access for group and others from the process's umask, because whoever can
/// write to the directory can act for the member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeDir {
    path: PathBuf,
}

impl NodeDir {
    /// Names the directory, which need not exist yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// The path, as it was given.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the member's public key. Creates the directory and the key if they are missing.
    ///
    /// # Errors
    /// If the key cannot be read or written, or a node that has run here has lost its key.
    pub fn create_key(&self) -> Result<PeerId, Error> {
        node::access::deny_writes_by_others();
        node::check_directory(&self.path, None)?;
        node::access::create(&self.path)?;
        Ok(node::load_or_create_key(&self.path)?.public_key())
    }

    /// The status that the node wrote last. [`NodeStatus::health`] tells whether it is current.
    ///
    /// # Errors
    /// [`FederationError::NoNode`], or [`FederationError::NoStatus`] if it has not written one yet.
    pub fn status(&self) -> Result<NodeStatus, Error> {
        if let Some(status) = NodeStatus::read(&self.path) {
            return Ok(status);
        }
        self.genesis()?;
        Err(FederationError::NoStatus(self.path.clone()).into())
    }

    /// Writes the federation's current model to the directory `run`, which
    /// [`Model::open`](crate::job::Model::open) reads. Returns how many rounds the model includes.
    ///
    /// # Errors
    /// If `run` is not empty, or the node lacks the dataset or the history.
    pub fn write_model(&self, run: &Path) -> Result<u64, Error> {
        node::access::deny_writes_by_others();
        let genesis = with_local_data(&self.genesis()?, &node_history(&self.path))?;
        let mut model = AgreedModel::new(&genesis)?;
        model.read(&self.path)?;
        model.write_run(run)?;
        Ok(model.rounds())
    }

    /// Creates a single-use [invitation](super::NodeConfig::invitation) that is valid for `hours`.
    /// Without `only_for` it admits any key, so treat it like a password.
    ///
    /// # Errors
    /// If the federation admits nobody, or the node has never run.
    pub fn invite(&self, hours: u64, only_for: Option<PeerId>) -> Result<String, Error> {
        node::access::deny_writes_by_others();
        let genesis = self.genesis()?;
        if genesis.federation.admission == Admission::Closed {
            return Err(JoinError::Refused(AdmissionRefusal::Closed).into());
        }
        let key = self.signing_key()?;
        let invitation = node::invite(&self.path, &genesis, &key, hours, only_for)?;
        let relays = invitation.relays.iter().flat_map(|relay| &relay.addresses);
        if invitation.addresses.iter().chain(relays).all(NodeAddress::is_private) {
            tracing::warn!(
                "this invitation has only private addresses ({}); for a newcomer in another \
                 network, restart the node with --advertise HOST:PORT and invite again",
                NodeAddress::list(&invitation.addresses)
            );
        }
        Ok(invitation.to_text(&key))
    }

    /// The invitees that wait for approval, with the names that they have chosen, once known.
    ///
    /// # Errors
    /// If the node has never run.
    pub fn waiting_invitees(&self) -> Result<BTreeMap<PeerId, Option<String>>, Error> {
        let members = MemberList::read(&self.path).ok_or(node::Error::NotStarted)?;
        Ok(members.invited)
    }

    /// Approves one of the [`Self::waiting_invitees`]. It joins once members with more than a third
    /// of the stake have approved it.
    ///
    /// # Errors
    /// [`FederationError::NotWaiting`] if no member has invited this key.
    pub fn accept(&self, invitee: PeerId) -> Result<(), Error> {
        node::access::deny_writes_by_others();
        if !self.waiting_invitees()?.contains_key(&invitee) {
            return Err(FederationError::NotWaiting(invitee).into());
        }
        Ok(node::accept_newcomer(&self.path, &invitee)?)
    }

    pub(crate) fn has_genesis(&self) -> bool {
        self.path.join(GENESIS_FILE).exists()
    }

    /// The node's copy of the genesis file.
    pub(crate) fn genesis(&self) -> Result<Genesis, Error> {
        let path = self.path.join(GENESIS_FILE);
        if !path.try_exists().map_err(files::Error::new("read", &path))? {
            return Err(FederationError::NoNode(self.path.clone()).into());
        }
        read_genesis(&path)
    }

    /// Stores the genesis file. Fails if that of another federation is there.
    pub(crate) fn set_genesis(&self, genesis: &Genesis) -> Result<(), Error> {
        if self.has_genesis() && self.genesis()?.hash() != genesis.hash() {
            return Err(FederationError::OtherFederation(self.path.clone()).into());
        }
        Ok(files::replace(&self.path.join(GENESIS_FILE), genesis.to_toml().as_bytes())?)
    }

    pub(crate) fn signing_key(&self) -> Result<SigningKey, Error> {
        let key = SigningKey::load(&self.path.join(node::KEY_FILE));
        Ok(key.map_err(node::Error::Key)?)
    }

    pub(crate) fn ledger(&self) -> Result<Ledger, Error> {
        Ok(node::read_ledger(&self.path)?)
    }

    /// Signs `payload(height of the next block)` and waits until it is committed. Retries while
    /// other transactions of the same key get there first. Returns the height of its block.
    pub(crate) fn submit(
        &self,
        key: &SigningKey,
        payload: impl Fn(u64) -> Payload,
    ) -> Result<u64, Error> {
        for _ in 0..MAX_SUBMIT_TRIES {
            let ledger = self.ledger()?;
            let payload = payload(ledger.height() + 1);
            let transaction = Transaction::new(key, ledger.rules().federation, payload);
            if let Some(height) = node::submit_transaction(&self.path, &transaction)? {
                return Ok(height);
            }
            sleep(SUBMIT_PAUSE);
        }
        Err(FederationError::Contended.into())
    }

    /// The commands that the status suggests, for any working directory.
    pub(crate) fn start_commands(&self) -> StartCommands {
        let dir = self.path.canonicalize().unwrap_or_else(|_| self.path.clone());
        let dir = dir.display().to_string();
        StartCommands {
            node: command_line(["node", "--dir", &dir]),
            trainer: command_line(["train", "--node", &dir]),
            vote: command_line(["node", "vote", "--dir", &dir]),
        }
    }
}

/// Reads and validates a genesis file.
pub fn read_genesis(path: &Path) -> Result<Genesis, Error> {
    Ok(load_genesis(&ScenarioFile::read(path)?, &[])?)
}

/// The name of the genesis file in a node's directory.
pub const GENESIS_FILE: &str = "genesis.toml";
const MAX_SUBMIT_TRIES: usize = 100;
const SUBMIT_PAUSE: Duration = Duration::from_millis(300);
