//! Startup: opens the node's files and port, and recovers its state.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::key_check::claim_key;
use super::{
    BLOBS, CONTACTS, Downloads, Membership, Node, NodeSetup, OuterWorker, Report, SPOOL,
    SpoolReader, SpoolWriter, database,
};
use crate::aggregate::{DriftMonitor, DriftSampler};
use crate::crypto::{Domain, Hash, PeerId, SigningKey, random_bytes};
use crate::files;
use crate::node::Error;
use crate::node::address_book::AddressBook;
use crate::node::join::invitation::Invitations;
use crate::node::status::reporter::Reporter;
use crate::node::store::{Restored, Store};
use crate::p2p::{BlobStore, Network};
use crate::protocol::consensus::Tendermint;
use crate::protocol::participant::Participant;
use crate::protocol::replica::{Pace, Replica};
use crate::protocol::{Conviction, Ledger, MemberRecord, Rules};
use crate::spool::Spool;

impl Node {
    /// Opens everything and starts the replica.
    pub(super) async fn start(setup: NodeSetup) -> Result<Self, Error> {
        let mut config = setup.network_config();
        let NodeSetup { dir, genesis, outer, cpu, key, pace, name, report, .. } = setup;
        let (id, format, is_archive) = (key.public_key(), outer.format().clone(), setup.archive);
        let rules = genesis.rules(format.initial_state(), &format.max_update_bytes());
        let (mut store, restored) = Store::load(&database(&dir), &Ledger::new(&rules))?;
        let is_on_probation = own_record(&restored.ledger, id)?.is_newcomer();
        store.kept_blocks = if is_archive { u64::MAX } else { store.kept_blocks };
        let blobs = Arc::new(BlobStore::open(&dir.join(BLOBS))?);
        let spool = Spool::open(&dir.join(SPOOL))?;
        spool.check_permissions()?;
        let book = AddressBook::open(dir.join(CONTACTS), &genesis)?;
        let (asked, requests) = mpsc::channel(WAITING_REQUESTS);
        config.requests = Some(asked);
        let (network, inbox) = Network::start(config, &key, blobs.clone()).await?;
        let network = claim_key(network, &restored.ledger, &book, id).await?;
        setup.network.write(&dir)?;
        let name = name.unwrap_or_else(|| book.name(&id));
        let (replica, log) = restore_replica(&key, &rules, restored, pace, &report)?;
        let node = Self {
            membership: Membership::new(book, Invitations::open(&dir)?, &genesis, name),
            reporter: Reporter::new(dir.clone(), &genesis, id, setup.commands, report.clone()),
            participant: Participant::new(key.clone()),
            sampler: DriftSampler::new(key.derive(Domain::DriftSample, &rules.federation.0)),
            drift: DriftMonitor::new(&genesis.aggregate),
            spool_reader: Some(SpoolReader::new(spool.clone(), id, format.clone(), blobs.clone())),
            spool_writer: Some(SpoolWriter::new(spool.clone(), blobs, is_archive)),
            lost_blobs: 0,
            outer: OuterWorker::new(outer),
            federation: rules.federation,
            begun: Instant::now(),
            tasks: JoinSet::new(),
            downloads: Downloads::new(),
            bundles: super::Bundles::new(&genesis, &format, spool.history()),
            proofs: super::Proofs::new(&genesis, cpu),
            collector: Default::default(),
            inventory: Default::default(),
            orders: Default::default(),
            local: Default::default(),
            sync: Default::default(),
            timers: Default::default(),
            has_changed: true,
            has_trainer: false,
            pool: None,
            has_left: false,
            is_archive,
            is_on_probation,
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
        self.spool.write_member(self.replica.id())?;
        self.publish_members()?;
        let effects = self.replica.start(Duration::ZERO, log)?;
        self.perform(effects)?;
        self.warn_of_upgrade();
        Ok(self)
    }
}

/// This member's record, or why it is not a member.
fn own_record(ledger: &Ledger, id: PeerId) -> Result<&MemberRecord, Error> {
    let is_ejection = |it: &&Conviction| it.member == id && it.offence.is_slashable();
    let conviction = ledger.convictions().iter().find(is_ejection);
    match (ledger.members().get(&id), conviction) {
        (Some(member), _) => Ok(member),
        (None, Some(&Conviction { offence, round, .. })) => Err(Error::Ejected { offence, round }),
        (None, None) => Err(Error::NotMember { id }),
    }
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
    let consensus = Tendermint::new(key.clone(), rules.federation, rules.quorum);
    if votes_from.is_none() {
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
