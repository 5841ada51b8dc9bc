//! Startup: opens the node's files and port, and recovers its state.

use std::path::Path;
use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hash, SigningKey, random_bytes};
use neuroshard_base::files;
use neuroshard_diloco::aggregate::DriftSampler;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::OuterSource;
use neuroshard_diloco::spool::Spool;
use neuroshard_protocol::consensus::Tendermint;
use neuroshard_protocol::replica::{Pace, Replica};
use neuroshard_protocol::{Ledger, Member, Rules};
use tokio::sync::mpsc;

use super::recover::load_store;
use super::{
    Admissions, Chain, Checking, Ending, Hosting, LocalRequests, Membership, Node, Planner,
    StateSync, Storage, Tasks, TrainerLink,
};
use crate::address_book::AddressBook;
use crate::p2p::{BlobStore, Config, Network};
use crate::runtime::ending::starting_record;
use crate::runtime::members::key_check::claim_key;
use crate::runtime::spool::repair::keep_files;
use crate::runtime::{BLOBS, CONTACTS, Clock, NodeSetup, Report, SPOOL};
use crate::status::events::log::EventLog;
use crate::status::reporter::Reporter;
use crate::store::Restored;
use crate::{Error, LocalEvent, NodeStatus};

impl Node {
    /// Opens everything and starts the replica.
    pub async fn start(mut setup: NodeSetup) -> Result<Self, Error> {
        let events = EventLog::new(setup.report);
        setup.report = events.report.clone();
        let (asked, requests) = mpsc::channel(WAITING_REQUESTS);
        let (watched, watches) = mpsc::channel(WAITING_REQUESTS);
        let config =
            Config { requests: Some(asked), watches: Some(watched), ..setup.network_config() };
        let NodeSetup { dir, genesis, key, report, .. } = &setup;
        let format = setup.outer.format().clone();
        let rules = genesis.rules(format.initial_state(), &format.max_update_bytes());
        let last = NodeStatus::recover(dir)?;
        let first = Ledger::new(&rules);
        let (mut store, restored) = load_store(dir, &first, key.public_key(), last.as_ref())?;
        let (own, handover) = starting_record(&restored.ledger, key.public_key(), dir)?;
        store.kept_blocks = kept_blocks(&setup, &own).unwrap_or(store.kept_blocks);
        let blobs = Arc::new(BlobStore::open(&dir.join(BLOBS))?);
        let spool = open_spool(dir, &own)?;
        let book = AddressBook::open(dir.join(CONTACTS), genesis)?;
        let (network, inbox) = Network::start(config, key, blobs.clone()).await?;
        let network = claim_key(network, &restored.ledger, &book, own.key).await?;
        setup.network.write(dir)?;
        let (replica, log) = restore_replica(key, &rules, restored, setup.pace, report)?;
        let sampler = DriftSampler::new(key.derive(Domain::DriftSample, &rules.federation.0));
        let genesis_file = public_genesis(genesis);
        let clock = Clock::start();
        let reporter = Reporter::new(&setup, own, last, events)?;
        let node = Self {
            admissions: Admissions::open(dir, genesis_file.clone(), &own, clock)?,
            chain: Chain::new(&setup, replica, store, handover, network.clone(), clock),
            sync: StateSync::new(network.clone(), setup.archive, report.clone()),
            commands: LocalRequests::new(dir, genesis_file),
            planner: Planner::new(
                key.clone(),
                setup.auto_back,
                reporter.backed_rollbacks().clone(),
            ),
            reporter,
            storage: Storage::new(&setup, &own, sampler, spool.history(), &network, clock),
            trainer: TrainerLink::new(&setup, &own, sampler, spool.clone(), blobs, clock),
            membership: Membership::new(&setup, &own, book, network.clone(), clock),
            hosting: Hosting::open(dir, &own, format)?,
            checking: Checking::open(&setup, spool.history().clone())?,
            ending: Ending::new(own.seat, report.clone()),
            network,
            inbox,
            requests,
            watches,
            tasks: Tasks::new(),
            clock,
        };
        keep_files(dir);
        spool.write_member(own.key)?;
        node.resume(&log)
    }

    /// Replays the consensus log of the current height.
    fn resume(mut self, log: &[Vec<u8>]) -> Result<Self, Error> {
        let ledger = self.chain.ledger();
        self.membership.publish(ledger, &mut self.reporter)?;
        self.hosting.resume(ledger, &mut self.planner);
        self.reporter.recover_rounds(self.chain.replica());
        self.update_hosting()?;
        self.chain.start(log, &mut self.reporter)?;
        Ok(self)
    }
}

/// How many blocks the node keeps, if not the usual number. Nobody asks a volunteer for blocks.
fn kept_blocks(setup: &NodeSetup, own: &Member) -> Option<u64> {
    setup.archive.then_some(u64::MAX).or(own.is_volunteer().then_some(VOLUNTEER_BLOCKS))
}

/// The genesis file without paths of this machine.
fn public_genesis(genesis: &Genesis) -> String {
    let mut public = genesis.clone();
    public.data.dir = None;
    public.to_toml()
}

/// The replica as it was stored, and its consensus log.
fn restore_replica(
    key: &Arc<SigningKey>,
    rules: &Rules,
    restored: Restored,
    pace: Pace,
    report: &Report,
) -> Result<(Replica<Tendermint>, Vec<Vec<u8>>), Error> {
    let Restored { ledger, log, votes_from } = restored;
    let consensus = Tendermint::new(key.clone(), rules.federation);
    let is_validator = ledger.members().by_key(&key.public_key()).is_some_and(Member::is_validator);
    if votes_from.is_none() && is_validator {
        report(LocalEvent::FilesLost.into());
    }
    let mut replica = Replica::new(key.clone(), consensus, ledger, votes_from, pace);
    let random = random_bytes().map_err(files::Error::new("read", "/dev/urandom".as_ref()))?;
    replica.set_challenge(Hash(random));
    Ok((replica, log))
}

const VOLUNTEER_BLOCKS: u64 = 256;

/// The capacity of the queue of incoming requests.
const WAITING_REQUESTS: usize = 16;

/// Opens the spool in a node's directory, unless others may write to it.
fn open_spool(dir: &Path, own: &Member) -> Result<Spool, Error> {
    let spool = Spool::open(&dir.join(SPOOL))?;
    spool.check_permissions()?;
    let source = if own.is_volunteer() { OuterSource::Steps } else { OuterSource::Updates };
    spool.history().set_source(source)?;
    Ok(spool)
}
