//! The start of a node: it opens its files and its port, and goes on where it has ended.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

use tokio::sync::mpsc;

use super::BLOBS;
use super::CONTACTS;
use super::FollowerState;
use super::Node;
use super::NodeSetup;
use super::OUTER_STATE;
use super::SPOOL;
use super::admission::Membership;
use super::audits::Audits;
use super::database;
use super::key_check::check_key_is_free;
use super::local_requests::LocalRequests;
use super::state_sync::StateSync;
use crate::crypto::Hash;
use crate::crypto::random_bytes;
use crate::files;
use crate::node::Error;
use crate::node::address_book::AddressBook;
use crate::node::batch_choice::BatchChoice;
use crate::node::join::invitation::Invitations;
use crate::node::outer::follower::Follower;
use crate::node::status::reporter::Reporter;
use crate::node::store::Store;
use crate::node::timers::Timers;
use crate::p2p;
use crate::p2p::BlobStore;
use crate::p2p::Network;
use crate::protocol::Conviction;
use crate::protocol::Ledger;
use crate::protocol::consensus::Tendermint;
use crate::protocol::replica::Replica;
use crate::spool::Spool;

impl Node {
    /// Opens everything, and tells the replica that it has started.
    pub(super) async fn start(setup: NodeSetup) -> Result<Self, Error> {
        let NodeSetup { folder, genesis, model, key, listen, pace, name, report, page: _ } = setup;
        let rules = genesis.rules(model.hash(), &model.format().max_update_bytes());
        let settings = genesis.outer_settings().map_err(Error::Genesis)?;
        let (store, restored) = Store::load(&database(&folder), Ledger::new(&rules))?;
        let id = key.public_key();
        if !restored.ledger.members().contains_key(&id) {
            let caught =
                restored.ledger.convictions().iter().rev().find(|caught| caught.member == id);
            return Err(match caught {
                Some(&Conviction { offence, exchange, .. }) => Error::Ejected { offence, exchange },
                None => Error::NotMember { id },
            });
        }
        let member = restored.ledger.members().get(&id);
        let requested = member.map_or(1, |member| member.requested_batches);
        let batch_choice = BatchChoice::new(&genesis, settings.inner_steps, requested);
        let blobs = Arc::new(BlobStore::open(&folder.join(BLOBS))?);
        let spool = Spool::open(&folder.join(SPOOL))?;
        spool.check_permissions()?;
        let federation = genesis.hash();
        let path = folder.join(OUTER_STATE);
        let follower = Follower::new(id, model, blobs.clone(), spool.clone(), path)?;
        let mut config = p2p::Config::new(federation, listen);
        let (asked, requests) = mpsc::channel(WAITING_REQUESTS);
        config.requests = Some(asked);
        let (network, inbox) = Network::start(config, &key, blobs).await?;
        let (network, book) =
            (Arc::new(network), AddressBook::open(folder.join(CONTACTS), &genesis)?);
        if let Err(error) = check_key_is_free(&network, &restored.ledger, &book, id).await {
            // The members notice also without a goodbye.
            _ = network.shutdown().await;
            return Err(error);
        }
        let name = name.unwrap_or_else(|| book.name(&id));
        let membership = Membership::new(book, Invitations::open(&folder)?, &genesis, name);
        let consensus = Tendermint::new(key.clone(), federation, rules.quorum);
        if restored.votes_from.is_none() {
            report(FILES_LOST);
        }
        let mut replica = Replica::new(
            key.clone(),
            consensus,
            restored.ledger,
            restored.statements,
            restored.votes_from,
            pace,
        );
        let random = random_bytes().map_err(files::Error::new("read", "/dev/urandom".as_ref()))?;
        replica.set_challenge(Hash(random));
        let (tell, done) = mpsc::unbounded_channel();
        let mut node = Self {
            folder: folder.clone(),
            key,
            federation,
            membership,
            audits: Audits::default(),
            local: LocalRequests::default(),
            has_left: false,
            report,
            begun: Instant::now(),
            format: follower.model().format().clone(),
            tokens_per_batch: genesis.tokens_per_batch(),
            batch_choice,
            outer: settings,
            follower_state: FollowerState { next: follower.next(), hash: follower.hash() },
            reporter: Reporter::new(folder, &genesis, id),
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
        node.write_assignments()?;
        node.publish_members()?;
        let effects = node.replica.start(Duration::ZERO, &restored.log)?;
        node.perform(effects)?;
        node.warn_of_upgrade();
        Ok(node)
    }
}

const FILES_LOST: &str = "this folder has a key, but not what was signed with it: the node votes again when the \
    others have decided some blocks. If they wait for its vote, make sure that no other node uses the key, and start \
    this one with --vote-at-once";

/// Requests of other nodes that wait for an answer.
const WAITING_REQUESTS: usize = 16;
