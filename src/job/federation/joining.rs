//! Joins a running federation, with an invitation or, if it is open, with its genesis file.

use std::path::Path;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::files;
use neuroshard_diloco::genesis::{Genesis, UpdateFormat};
use neuroshard_node::node::{
    AdmissionProgress, Entrance, Invitation, KEY_FILE, NetworkOptions, Newcomer, Readiness,
    Welcome, load_or_create_key, short_id,
};
use neuroshard_protocol::Amount;
use neuroshard_train::train::StopSignal;

use super::{FederatedJob, FederationError, NodeConfig, NodeEvent};
use crate::config::{ScenarioFile, load_genesis};
use crate::job::Error;

/// A node that may have to join before it can start. Its directory is locked.
pub(super) struct Joiner<'a> {
    pub config: &'a NodeConfig,
    pub network: &'a NetworkOptions,
    pub stop: &'a StopSignal,
    pub observer: &'a dyn Fn(NodeEvent<'_>),
}

impl Joiner<'_> {
    /// Joins with the text of an invitation. Returns the genesis file.
    pub fn join_invited(&self, text: &str) -> Result<Genesis, Error> {
        let (invitation, inviting) =
            Invitation::from_text(text).map_err(FederationError::Invitation)?;
        let entrance = Entrance::invited(invitation, inviting);
        match self.joined_before(entrance.federation)? {
            Some(genesis) => Ok(genesis),
            None => self.join(entrance, None),
        }
    }

    /// Joins an open federation.
    pub fn join_open(&self, genesis: Genesis) -> Result<Genesis, Error> {
        match self.joined_before(genesis.hash())? {
            // Names and addresses may have changed since.
            Some(_) => Ok(genesis),
            None => self.join(Entrance::open(&genesis), Some(genesis)),
        }
    }

    /// The stored genesis file, which is written last, so that it marks a completed join.
    fn joined_before(&self, federation: Hash) -> Result<Option<Genesis>, Error> {
        let dir = &self.config.dir;
        if !dir.has_genesis() {
            return Ok(None);
        }
        let genesis = dir.genesis()?;
        if genesis.hash() != federation {
            return Err(FederationError::OtherFederation(dir.path().to_owned()).into());
        }
        Ok(Some(genesis))
    }

    /// `open` is the genesis file of an open federation. With an invitation, a member sends it.
    fn join(&self, entrance: Entrance, open: Option<Genesis>) -> Result<Genesis, Error> {
        let dir = self.config.dir.path();
        let federation = entrance.federation;
        let is_invited = open.is_none();
        let key = Arc::new(load_or_create_key(dir)?);
        let id = key.public_key();
        (self.observer)(NodeEvent::Joining(&dir.join(KEY_FILE)));
        let newcomer = Newcomer::start(dir, key, entrance, self.network)?;
        let mut welcome = newcomer.ask_for_welcome()?;
        let genesis = match open {
            Some(genesis) => genesis,
            None => self.received_genesis(&welcome, federation)?,
        };
        let format = UpdateFormat::new(&genesis)?;
        let checks = check_machine(dir, &genesis, &format, &welcome)?;
        let name = &genesis.federation.name;
        let port = newcomer.port();
        (self.observer)(NodeEvent::Welcomed { name, federation, port, checks: &checks });
        let failed = checks.iter().filter(|(_, check)| matches!(check, Readiness::Bad(..)));
        let failed: Vec<_> = failed.map(|(name, _)| *name).collect();
        if !failed.is_empty() {
            return Err(FederationError::NotReady(failed).into());
        }
        self.wait_for_admission(&newcomer, id)?;
        let rules = genesis.rules(format.initial_state(), &format.max_update_bytes());
        if !is_invited {
            // Without an invitation, nothing vouches for the member's list.
            welcome.validators = rules.members.clone();
        }
        let ledger = newcomer.fetch_ledger(&genesis, &rules, &welcome)?;
        let members = ledger.members().len();
        (self.observer)(NodeEvent::Joined { height: ledger.height(), members });
        self.config.dir.set_genesis(&genesis)?;
        Ok(genesis)
    }

    /// The genesis file that the inviting member sent, if it has the hash in the invitation.
    fn received_genesis(&self, welcome: &Welcome, federation: Hash) -> Result<Genesis, Error> {
        let file = ScenarioFile::from_text("the genesis file of the federation", &welcome.genesis);
        let mut genesis = load_genesis(&file, &[])?;
        if genesis.hash() != federation {
            return Err(FederationError::OtherGenesis.into());
        }
        // A path in the file refers to another machine.
        genesis.data.dir = self.config.data.clone();
        Ok(genesis)
    }

    /// Polls until the node is a member.
    fn wait_for_admission(&self, newcomer: &Newcomer, key: PeerId) -> Result<(), Error> {
        let name = self.config.name.clone().unwrap_or_else(|| short_id(&key));
        let mut block = 1;
        let mut reported_stake = None;
        let mut reported_reason = String::new();
        while !self.stop.is_requested() {
            match newcomer.ask_for_admission(&name, block)? {
                AdmissionProgress::Member => return Ok(()),
                AdmissionProgress::Joining { next_block } => block = next_block,
                AdmissionProgress::Postponed { reason } if reason != reported_reason => {
                    (self.observer)(NodeEvent::Postponed(&reason));
                    reported_reason = reason;
                }
                AdmissionProgress::Waiting { inviting, all }
                    if reported_stake != Some(inviting) =>
                {
                    let approving = Amount(inviting);
                    let event = NodeEvent::AwaitingApproval { key, approving, all: Amount(all) };
                    (self.observer)(event);
                    reported_stake = Some(inviting);
                }
                AdmissionProgress::Postponed { .. } | AdmissionProgress::Waiting { .. } => {}
            }
            sleep(POLL_PERIOD);
        }
        Err(FederationError::Stopped.into())
    }
}

fn check_machine(
    dir: &Path,
    genesis: &Genesis,
    format: &UpdateFormat,
    welcome: &Welcome,
) -> Result<[(&'static str, Readiness); 3], Error> {
    // The trainer finds the dataset through the node's directory.
    let has_copy = genesis.data.dir.as_deref().is_some_and(Path::is_dir);
    let data = match FederatedJob::open(genesis) {
        Ok(_) => Readiness::Good("matches the federation's dataset".into()),
        Err(_) if !has_copy && genesis.federation.data_bundle.is_some() => {
            Readiness::Good("will be fetched from the other members".into())
        }
        Err(error) => Readiness::Bad(
            error.to_string(),
            "copy the dataset from another member, and pass it with --data",
        ),
    };
    let disk = Readiness::of_disk(dir, genesis, format, welcome.model_size as usize);
    let disk = disk.map_err(files::Error::new("find the free space of", dir))?;
    Ok([("clock", Readiness::of_clock(welcome.time)), ("disk", disk), ("data", data)])
}

const POLL_PERIOD: Duration = Duration::from_secs(1);
