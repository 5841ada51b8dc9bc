//! Joins a running federation with an invitation.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::thread::sleep;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_diloco::genesis::{Genesis, UpdateFormat};
use neuroshard_node as node;
use neuroshard_node::{
    AdmissionProgress, Invitation, Invitee, KEY_FILE, NetworkOptions, Readiness, TrustCheck,
    Welcome, load_or_create_key, short_id,
};
use neuroshard_run::config::{GenesisFile, load_genesis};
use neuroshard_run::job::{Error, FederationError, MemberWeights};
use neuroshard_train::StopSignal;

use super::process::{NodeConfig, NodeEvent};
use crate::agreed::FederatedJob;
use crate::founding::Predecessor;
use crate::trainer::KeptLimit;

/// A node that may have to join before it can start. Its directory is locked.
pub(super) struct Joiner<'a> {
    pub config: &'a NodeConfig,
    pub network: &'a NetworkOptions,
    pub stop: &'a StopSignal,
    pub observer: &'a dyn Fn(NodeEvent<'_>),
}

impl Joiner<'_> {
    /// Joins with the text of an invitation. Returns the genesis file.
    pub fn join(&self, text: &str) -> Result<Genesis, Error> {
        let (invitation, inviter) =
            Invitation::from_text(text).map_err(FederationError::Invitation)?;
        // The genesis file is written last, so it marks a completed join. A member uses a further
        // invitation to learn validators that it can trust.
        let dir = self.config.dir.path();
        let genesis = match self.stored_genesis(invitation.federation)? {
            Some(genesis) if invitation.is_redeemed_in(dir) => genesis,
            stored => match self.redeem(invitation, inviter, stored) {
                Err(_) if self.stop.is_requested() => return Err(FederationError::Stopped.into()),
                redeemed => redeemed?,
            },
        };
        if let Some(expected) = &self.config.trust {
            node::check_trusted_validators(dir, expected)?;
        }
        Ok(genesis)
    }

    fn stored_genesis(&self, federation: Hash) -> Result<Option<Genesis>, Error> {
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

    fn redeem(
        &self,
        invitation: Invitation,
        inviter: PeerId,
        stored: Option<Genesis>,
    ) -> Result<Genesis, Error> {
        let dir = self.config.dir.path();
        let federation = invitation.federation;
        node::check_directory(dir, None)?;
        let key = Arc::new(load_or_create_key(dir)?);
        let id = key.public_key();
        if id == inviter {
            return Err(Diagnostic::new(format!(
                "the member in {} has written this invitation",
                dir.display()
            ))
            .with_remedy(format!("name a new {} for the invitee", named("dir")))
            .into());
        }
        (self.observer)(NodeEvent::Joining(&dir.join(KEY_FILE)));
        let invitee =
            Invitee::start(dir, key, invitation, inviter, self.network)?.stopped_by(self.stop);
        let welcome = invitee.ask_for_welcome()?;
        let genesis = match stored {
            Some(genesis) => genesis,
            None => received_genesis(&welcome, federation, self.config.data.clone())?,
        };
        let format = UpdateFormat::new(&genesis)?;
        self.check_readiness(&genesis, &format, &welcome)?;
        let show = |validators: &[String], fingerprint: &str| {
            (self.observer)(NodeEvent::Trusting { validators, fingerprint });
        };
        let trust = TrustCheck { expected: self.config.trust.as_deref(), show: &show };
        trust.check_welcome(&welcome)?;
        if !self.config.dir.has_genesis() {
            self.compare_with_predecessor(&genesis)?;
        }
        if let Some(trainer) = &self.config.trainer {
            trainer.check_before_joining(&genesis, welcome.grant)?;
        }
        self.wait_for_admission(&invitee, id)?;
        let rules = genesis.rules(format.initial_state(), &format.max_update_bytes());
        let ledger = invitee.fetch_ledger(&genesis, &rules, &welcome, trust)?;
        let members = ledger.members().len();
        (self.observer)(NodeEvent::Joined { height: ledger.height(), members });
        self.config.dir.set_genesis(&genesis)?;
        Ok(genesis)
    }

    /// Shows the checks of this machine, and fails unless it can run a node.
    fn check_readiness(
        &self,
        genesis: &Genesis,
        format: &UpdateFormat,
        welcome: &Welcome,
    ) -> Result<(), Error> {
        let checks = check_machine(self.config.dir.path(), genesis, format, welcome)?;
        let name = &genesis.federation.name;
        let federation = genesis.hash();
        let grant = welcome.grant;
        (self.observer)(NodeEvent::Welcomed { name, federation, grant, checks: &checks });
        let failed = checks.iter().filter(|(_, check)| matches!(check, Readiness::Bad(..)));
        let failed: Vec<_> = failed.map(|(name, _)| *name).collect();
        if !failed.is_empty() {
            return Err(Diagnostic::new(format!(
                "this machine cannot run a node yet: {}",
                failed.join(", ")
            ))
            .with_remedy("see above. An invitation stays valid")
            .into());
        }
        Ok(())
    }

    /// Compares `genesis` with the federation that the member has been in before, if it names one.
    pub fn compare_with_predecessor(&self, genesis: &Genesis) -> Result<(), Error> {
        let NodeConfig { dir, previous_dir: Some(previous), .. } = self.config else {
            return Ok(());
        };
        match Predecessor::open_with(previous, MemberWeights::Unchecked) {
            Ok(predecessor) => predecessor.compare_with(genesis, dir),
            Err(error) => {
                tracing::warn!("{}: nothing was compared: {error}", named("previous_dir"));
                KeptLimit::new(dir.path()).exhaust_after(previous.path())
            }
        }
    }

    /// Polls until the node is a member.
    fn wait_for_admission(&self, invitee: &Invitee, key: PeerId) -> Result<(), Error> {
        let name = self.config.name.clone().unwrap_or_else(|| short_id(&key));
        let mut reported = None;
        while !self.stop.is_requested() {
            let progress = invitee.ask_for_admission(&name)?;
            match &progress {
                AdmissionProgress::Member => return Ok(()),
                AdmissionProgress::Waiting { amendment, votes, total_votes }
                    if reported.as_ref() != Some(&progress) =>
                {
                    (self.observer)(NodeEvent::AwaitingApproval {
                        id: &amendment.short_id(),
                        votes: *votes,
                        total_votes: *total_votes,
                    });
                    reported = Some(progress);
                }
                AdmissionProgress::Joining | AdmissionProgress::Waiting { .. } => {}
            }
            sleep(POLL_PERIOD);
        }
        Err(FederationError::Stopped.into())
    }
}

/// The genesis file that a member sent, if it has the expected hash. `data` is a local dataset.
pub fn received_genesis(
    welcome: &Welcome,
    federation: Hash,
    data: Option<PathBuf>,
) -> Result<Genesis, Error> {
    let file = GenesisFile::from_text("the genesis file of the federation", &welcome.genesis);
    let mut genesis = load_genesis(&file, &[])?;
    if genesis.hash() != federation {
        return Err(Diagnostic::new(
            "the inviting member sent the genesis file of another federation, or runs another \
             version of this program",
        )
        .with_remedy("ask for a new invitation")
        .into());
    }
    // A path in the file refers to another machine.
    genesis.data.dir = data;
    Ok(genesis)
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
        Err(error) => Readiness::Bad(error.to_string(), &COPY_DATASET),
    };
    let disk = Readiness::of_disk(dir, genesis, format, welcome.model_size as usize);
    let disk = disk.map_err(files::Error::new("find the free space of", dir))?;
    Ok([("clock", Readiness::of_clock(welcome.time)), ("disk", disk), ("data", data)])
}

const POLL_PERIOD: Duration = Duration::from_secs(1);
static COPY_DATASET: LazyLock<String> = LazyLock::new(|| {
    format!("copy the dataset from another member, and pass {}", named("data.dir").with("DIR"))
});
