//! Startup: opens the node's files and port, and recovers its state.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::{Domain, Hash, SigningKey, random_bytes};
use neuroshard_base::files;
use neuroshard_diloco::aggregate::{DriftMonitor, DriftSampler};
use neuroshard_diloco::spool::Spool;
use neuroshard_protocol::consensus::Tendermint;
use neuroshard_protocol::participant::{Inventory, Participant, Policy};
use neuroshard_protocol::replica::{Pace, Replica};
use neuroshard_protocol::{Ledger, Member, Rules};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::ending::starting_record;
use super::key_check::claim_key;
use super::{
    AutoBack, BLOBS, CONTACTS, Downloads, Membership, Node, NodeSetup, OuterWorker, Report, SPOOL,
    SpoolReader, SpoolWriter, database,
};
use crate::node::Error;
use crate::node::address_book::AddressBook;
use crate::node::join::invitations::Invitations;
use crate::node::status::reporter::Reporter;
use crate::node::store::{Restored, Store};
use crate::p2p::{BlobStore, Config, Network};

impl Node {
    /// Opens everything and starts the replica.
    pub(super) async fn start(setup: NodeSetup) -> Result<Self, Error> {
        let (asked, requests) = mpsc::channel(WAITING_REQUESTS);
        let config = Config { requests: Some(asked), ..setup.network_config() };
        let NodeSetup { dir, genesis, outer, cpu, key, pace, name, report, archive, .. } = setup;
        let format = outer.format().clone();
        let rules = genesis.rules(format.initial_state(), &format.max_update_bytes());
        let (mut store, restored) = Store::load(&database(&dir), &Ledger::new(&rules))?;
        let (own, handover) = starting_record(&restored.ledger, key.public_key(), &dir)?;
        store.kept_blocks = if archive { u64::MAX } else { store.kept_blocks };
        let blobs = Arc::new(BlobStore::open(&dir.join(BLOBS))?);
        let spool = open_spool(&dir)?;
        let book = AddressBook::open(dir.join(CONTACTS), &genesis)?;
        let (network, inbox) = Network::start(config, &key, blobs.clone()).await?;
        let network = claim_key(network, &restored.ledger, &book, own.key).await?;
        setup.network.write(&dir)?;
        let name = name.unwrap_or_else(|| book.name(&own.key));
        let (replica, log) = restore_replica(&key, &rules, restored, pace, &report)?;
        let reader = SpoolReader::new(spool.clone(), own.key, format.clone(), blobs.clone());
        let node = Self {
            membership: Membership::new(book, Invitations::open(&dir)?, &genesis, name),
            reporter: Reporter::new(dir.clone(), &genesis, own, setup.commands, report.clone()),
            participant: Participant::new(key.clone()),
            sampler: DriftSampler::new(key.derive(Domain::DriftSample, &rules.federation.0)),
            drift: DriftMonitor::new(&genesis.aggregate),
            spool_reader: Some(reader),
            spool_writer: Some(SpoolWriter::new(spool.clone(), blobs, archive)),
            lost_blobs: 0,
            outer: OuterWorker::new(outer),
            begun: Instant::now(),
            tasks: JoinSet::new(),
            downloads: Downloads::new(),
            bundles: super::Bundles::new(&genesis, &format, spool.history()),
            proofs: super::Proofs::new(&genesis, cpu),
            collector: Default::default(),
            inventory: empty_inventory(setup.auto_back),
            orders: Default::default(),
            local: Default::default(),
            sync: Default::default(),
            hosting: Default::default(),
            timers: Default::default(),
            has_changed: true,
            has_trainer: false,
            pool: None,
            ending_since: None,
            handover,
            is_archive: archive,
            seat: own.seat,
            dir,
            key,
            report,
            format,
            replica,
            store,
            network,
            inbox,
            requests,
            spool,
        };
        node.resume(&log)
    }

    /// Replays the consensus log of the current height.
    fn resume(mut self, log: &[Vec<u8>]) -> Result<Self, Error> {
        self.keep_files();
        self.spool.write_member(self.replica.id())?;
        self.publish_members()?;
        self.update_line();
        self.reporter.recover_rounds(&self.replica);
        let effects = self.replica.start(Duration::ZERO, log)?;
        self.perform(effects)?;
        Ok(self)
    }
}

fn empty_inventory(auto_back: AutoBack) -> Inventory {
    let policy = Policy {
        backs_invitations: auto_back.invitations,
        backs_growth: auto_back.growth,
        ..Policy::default()
    };
    Inventory { policy, ..Inventory::default() }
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
        report(FILES_LOST);
    }
    let mut replica = Replica::new(key.clone(), consensus, ledger, votes_from, pace);
    let random = random_bytes().map_err(files::Error::new("read", "/dev/urandom".as_ref()))?;
    replica.set_challenge(Hash(random));
    Ok((replica, log))
}

const FILES_LOST: &str = "this directory has a key, but no record of what it signed: the node \
    abstains until the others have committed a few blocks. If they cannot without its vote, \
    let it catch up, and restart it with --vote-at-once; contradicting a lost vote is slashed";

/// The capacity of the queue of incoming requests.
const WAITING_REQUESTS: usize = 16;

/// Opens the spool in a node's directory, unless others may write to it.
fn open_spool(dir: &Path) -> Result<Spool, Error> {
    let spool = Spool::open(&dir.join(SPOOL))?;
    spool.check_permissions()?;
    Ok(spool)
}
