//! Startup: opens the node's files and port, and recovers its state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::admission::Membership;
use super::audits::Audits;
use super::key_check::check_key_is_free;
use super::local_requests::LocalRequests;
use super::state_sync::StateSync;
use super::{
    BLOBS, CONTACTS, FollowerState, Node, NodeSetup, OUTER_STATE, Report, SPOOL, database,
};
use crate::crypto::{Hash, PeerId, SigningKey, random_bytes};
use crate::node::Error;
use crate::node::address_book::AddressBook;
use crate::node::batch_choice::BatchChoice;
use crate::node::join::invitation::Invitations;
use crate::node::outer::follower::Follower;
use crate::node::status::reporter::Reporter;
use crate::node::store::{Restored, Store};
use crate::node::timers::Timers;
use crate::p2p::{BlobStore, Network};
use crate::protocol::consensus::Tendermint;
use crate::protocol::replica::{Pace, Replica};
use crate::protocol::{Conviction, Ledger, Rules};
use crate::spool::Spool;
use crate::{files, p2p};

impl Node {
    /// Opens everything and starts the replica.
    pub(super) async fn start(setup: NodeSetup) -> Result<Self, Error> {
        let NodeSetup { dir, genesis, model, key, listen, pace, name, report, page: _ } = setup;
        let rules = genesis.rules(model.hash(), &model.format().max_update_bytes());
        let settings = genesis.outer_settings().map_err(Error::Genesis)?;
        let (store, restored) = Store::load(&database(&dir), Ledger::new(&rules))?;
        let id = key.public_key();
        let requested = requested_batches(&restored.ledger, id)?;
        let blobs = Arc::new(BlobStore::open(&dir.join(BLOBS))?);
        let spool = Spool::open(&dir.join(SPOOL))?;
        spool.check_permissions()?;
        let path = dir.join(OUTER_STATE);
        let follower = Follower::new(id, model, blobs.clone(), spool.clone(), path)?;
        let book = AddressBook::open(dir.join(CONTACTS), &genesis)?;
        let (asked, requests) = mpsc::channel(WAITING_REQUESTS);
        let mut config = p2p::Config::new(rules.federation, listen);
        config.requests = Some(asked);
        let (network, inbox) = Network::start(config, &key, blobs).await?;
        let network = claim_key(network, &restored.ledger, &book, id).await?;
        let name = name.unwrap_or_else(|| book.name(&id));
        let (replica, log) = restore_replica(&key, &rules, restored, pace, &report)?;
        let (tell, done) = mpsc::unbounded_channel();
        let node = Self {
            membership: Membership::new(book, Invitations::open(&dir)?, &genesis, name),
            dir: dir.clone(),
            key,
            federation: rules.federation,
            audits: Audits::default(),
            local: LocalRequests::default(),
            has_left: false,
            report,
            begun: Instant::now(),
            format: follower.model().format().clone(),
            tokens_per_batch: genesis.tokens_per_batch(),
            batch_choice: BatchChoice::new(&genesis, settings.inner_steps, requested),
            outer: settings,
            follower_state: FollowerState { next: follower.next(), hash: follower.hash() },
            reporter: Reporter::new(dir, &genesis, id),
            sync: StateSync::new(follower.snapshots().to_vec()),
            replica,
            store,
            network,
            inbox,
            requests,
            spool,
            timers: Timers::default(),
            done,
            tell,
            fetching: BTreeSet::new(),
            missing: BTreeSet::new(),
            follower: Some(follower),
            published: BTreeSet::new(),
            is_reading_update: false,
            assigned: None,
            is_trainer_called: false,
        };
        node.resume(&log)
    }

    /// Replays the consensus log of the current height.
    fn resume(mut self, log: &[Vec<u8>]) -> Result<Self, Error> {
        self.write_assignments()?;
        self.publish_members()?;
        let effects = self.replica.start(Duration::ZERO, log)?;
        self.perform(effects)?;
        self.warn_of_upgrade();
        Ok(self)
    }
}

/// The batches per step that this member has requested, or why it is not a member.
fn requested_batches(ledger: &Ledger, id: PeerId) -> Result<u8, Error> {
    let conviction = ledger.convictions().iter().rev().find(|it| it.member == id);
    match (ledger.members().get(&id), conviction) {
        (Some(member), _) => Ok(member.requested_batches),
        (None, Some(&Conviction { offence, exchange, .. })) => {
            Err(Error::Ejected { offence, exchange })
        }
        (None, None) => Err(Error::NotMember { id }),
    }
}

/// Shuts the network down again if another node uses this key.
async fn claim_key(
    network: Network,
    ledger: &Ledger,
    book: &AddressBook,
    id: PeerId,
) -> Result<Arc<Network>, Error> {
    let network = Arc::new(network);
    if let Err(error) = check_key_is_free(&network, ledger, book, id).await {
        // Peers also detect an unannounced disconnect.
        _ = network.shutdown().await;
        return Err(error);
    }
    Ok(network)
}

/// The replica as it was stored, and its consensus log.
fn restore_replica(
    key: &Arc<SigningKey>,
    rules: &Rules,
    restored: Restored,
    pace: Pace,
    report: &Report,
) -> Result<(Replica<Tendermint>, Vec<Vec<u8>>), Error> {
    let Restored { ledger, log, statements, votes_from, .. } = restored;
    let consensus = Tendermint::new(key.clone(), rules.federation, rules.quorum);
    if votes_from.is_none() {
        report(FILES_LOST);
    }
    let mut replica = Replica::new(key.clone(), consensus, ledger, statements, votes_from, pace);
    let random = random_bytes().map_err(files::Error::new("read", "/dev/urandom".as_ref()))?;
    replica.set_challenge(Hash(random));
    Ok((replica, log))
}

const FILES_LOST: &str = "this directory has a key, but no record of what it signed: the node \
    abstains until the others have committed a few blocks. If they need its vote, make sure that \
    no other node uses the key, and restart with --vote-at-once";

/// The capacity of the queue of incoming requests.
const WAITING_REQUESTS: usize = 16;
