//! The node's event loop: executes the replica's effects and the participant's orders on a real
//! network, disk and clock. It takes no protocol decision of its own.
//!
//! * `start`: startup. `effects`: the replica's effects. `reconcile`: the participant's orders.
//! * `downloads`, `blobs`: fetching, recovering and deleting updates and snapshots.
//! * `bundles`: datasets and the initial model. `proofs`: fraud proofs.
//! * `outer_state`: outer steps and snapshots. `spool_reader`, `spool_writer`: the trainer.
//! * `membership`: members and their addresses. `admission`: this member's invitees.
//! * `state_sync`: the ledger from other members. `ending`: when the node stops by itself.
//! * `handover`: a departing validator serves its last block. `hosting`: applicants for places.
//! * `key_check`, `membership_check`: `poll` the validators about this node's key and membership.
//! * `local_requests`: requests from commands. `repair`: files that were purged.

mod admission;
mod blobs;
mod bundles;
mod disk_budget;
mod downloads;
mod effects;
mod ending;
mod handover;
mod hosting;
mod key_check;
mod local_requests;
mod membership;
mod membership_check;
mod outer_state;
mod poll;
mod proofs;
mod reconcile;
mod repair;
mod spool_reader;
mod spool_writer;
mod start;
mod state_sync;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use admission::invite;
use blobs::BlobCollector;
use bundles::Bundles;
use downloads::Downloads;
use handover::Handover;
use hosting::Hosting;
use local_requests::LocalRequests;
use membership::Membership;
use neuroshard_base::crypto::{PeerId, SigningKey};
use neuroshard_diloco::aggregate::{DriftMonitor, DriftSampler};
use neuroshard_diloco::genesis::{Genesis, GenesisMember, UpdateFormat};
use neuroshard_diloco::history::OuterSetup;
use neuroshard_diloco::spool::{PoolStatus, Spool};
use neuroshard_kernels::ops::Kernels;
use neuroshard_protocol::consensus::Tendermint;
use neuroshard_protocol::participant::{Inventory, Orders, Participant};
use neuroshard_protocol::replica::{Pace, Replica, ReplicaTimer};
use neuroshard_protocol::{Member, Seat};
use outer_state::OuterWorker;
pub(super) use proofs::PROOFS;
use proofs::Proofs;
use reconcile::Done;
use serde::{Deserialize, Serialize};
use spool_reader::SpoolReader;
use spool_writer::SpoolWriter;
use state_sync::StateSync;
pub(super) use state_sync::{SyncFailure, SyncedLedger, fetch_ledger};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::status::reporter::{NodeView, Reporter};
use super::store::Store;
use super::{Error, NetworkOptions, PageServer, StartCommands};
use crate::p2p::{self, IncomingRequest, Network};

/// The inputs of [`run`].
pub struct NodeSetup {
    /// The node's directory, which must exist.
    pub dir: PathBuf,
    pub genesis: Genesis,
    /// The parameters that define the federation's outer states.
    pub outer: OuterSetup,
    /// The CPU kernels that check fraud proofs.
    pub cpu: Arc<dyn Kernels>,
    /// The key of the member.
    pub key: Arc<SigningKey>,
    /// Its ports and addresses. Later starts remember them.
    pub network: NetworkOptions,
    /// Timing parameters.
    pub pace: Pace,
    /// The dashboard, if enabled.
    pub page: Option<PageServer>,
    /// The display name. Founding members use the one in the genesis file.
    pub name: Option<String>,
    /// Whether to keep all blocks, rounds, updates and snapshots.
    pub archive: bool,
    /// What the node backs without its operator.
    pub auto_back: AutoBack,
    /// Receives log lines for the operator.
    pub report: Report,
    /// The commands that those lines suggest.
    pub commands: StartCommands,
}

/// The optional amendments that a validator's node backs without its operator. See
/// [`Policy`](neuroshard_protocol::participant::Policy) for those that it always backs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AutoBack {
    /// Other validators' invitations, if they grant one batch and no vote, once more than a third
    /// of the votes backs them.
    pub invitations: bool,
    /// A growth of the model, once enough trainers report the capacity for it.
    pub growth: bool,
}

impl NodeSetup {
    /// The settings of the node's network.
    pub fn network_config(&self) -> p2p::Config {
        let member = self.genesis.members.iter().find(|it| it.key == self.key.public_key());
        let listed = member.map(GenesisMember::parsed_addresses).unwrap_or_default();
        self.network.config(self.genesis.hash(), &listed)
    }
}

/// See [`NodeSetup::report`].
pub type Report = Arc<dyn Fn(&str) + Send + Sync>;

/// Runs the node on its own async runtime until `stop` returns true. Calls `started` once the node
/// listens and has published its addresses. Also returns once the record of a removed member is
/// deleted.
///
/// # Errors
/// Among others, [`Error::KeyReplaced`] after such an amendment.
pub fn run(setup: NodeSetup, started: impl FnOnce(), stop: impl Fn() -> bool) -> Result<(), Error> {
    let runtime = new_runtime()?;
    let outcome = runtime.block_on(run_node(setup, started, stop));
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    outcome
}

pub(super) fn new_runtime() -> Result<tokio::runtime::Runtime, Error> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(2).enable_all().build().map_err(Error::Runtime)
}

async fn run_node(
    mut setup: NodeSetup,
    started: impl FnOnce(),
    stop: impl Fn() -> bool,
) -> Result<(), Error> {
    let page = setup.page.take();
    let mut node = Node::start(setup).await?;
    started();
    if let Some(page) = page {
        node.reporter.serve(page);
    }
    let outcome = node.work(&stop).await;
    node.write_status(Some(&outcome));
    node.tasks.abort_all();
    // Peers also detect an unannounced disconnect.
    _ = node.network.shutdown().await;
    outcome
}

struct Node {
    dir: PathBuf,
    key: Arc<SigningKey>,
    /// This member's seat, which outlasts its key.
    seat: Seat,
    begun: Instant,
    replica: Replica<Tendermint>,
    store: Store,
    network: Arc<Network>,
    inbox: mpsc::Receiver<(PeerId, Vec<u8>)>,
    requests: mpsc::Receiver<IncomingRequest>,
    spool: Spool,
    /// When each of the replica's timers elapses.
    timers: BTreeMap<ReplicaTimer, Duration>,
    format: Arc<UpdateFormat>,
    participant: Participant,
    sampler: DriftSampler,
    drift: DriftMonitor,
    inventory: Inventory,
    /// The participant's latest orders.
    orders: Orders,
    /// Whether the ledger or the inventory has changed since then.
    has_changed: bool,
    /// Background work. An error in any of it stops the node.
    tasks: JoinSet<Result<Done, Error>>,
    downloads: Downloads,
    bundles: Bundles,
    proofs: Proofs,
    collector: BlobCollector,
    outer: OuterWorker,
    /// `None` while it runs in the background.
    spool_reader: Option<SpoolReader>,
    /// `None` while it runs in the background.
    spool_writer: Option<SpoolWriter>,
    /// How many blobs were found damaged or missing since the start.
    lost_blobs: u64,
    reporter: Reporter,
    sync: StateSync,
    membership: Membership,
    hosting: Hosting,
    local: LocalRequests,
    /// Whether the trainer's heartbeat is running.
    has_trainer: bool,
    /// The last status of the trainer's pool.
    pool: Option<PoolStatus>,
    is_archive: bool,
    /// Since when the node has been unable to follow the chain any further.
    ending_since: Option<Duration>,
    handover: Option<Handover>,
    report: Report,
}

impl Node {
    /// Time since the start.
    fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    fn is_volunteer(&self) -> bool {
        self.replica.ledger().members().get(self.seat).is_some_and(Member::is_volunteer)
    }

    fn is_member(&self) -> bool {
        self.replica.ledger().members().contains_key(&self.replica.id())
    }

    async fn work(&mut self, stop: &impl Fn() -> bool) -> Result<(), Error> {
        let mut polled = Duration::ZERO;
        while !stop() {
            let poll_at = polled + POLL_INTERVAL * self.replica.ledger().pace_factor();
            let next = self.timers.values().copied().fold(poll_at, Duration::min);
            let pause = next.saturating_sub(self.now());
            tokio::select! {
                Some((from, message)) = self.inbox.recv() => {
                    let effects = self.replica.receive(self.now(), from, &message)?;
                    self.perform(effects)?;
                }
                Some(ended) = self.tasks.join_next() => match ended {
                    Err(error) if error.is_cancelled() => {}
                    ended => self.take_done(ended??)?,
                },
                Some(request) = self.requests.recv() => self.respond(request)?,
                () = sleep(pause) => {}
            }
            if let Some(outcome) = self.outcome() {
                return self.dismiss_trainer().and(outcome);
            }
            while let Some((&timer, &at)) = self.timers.iter().min_by_key(|(_, at)| **at)
                && at <= self.now()
            {
                self.timers.remove(&timer);
                let effects = self.replica.timer(self.now(), timer)?;
                self.perform(effects)?;
            }
            let is_poll_due = self.now() >= poll_at;
            if is_poll_due {
                polled = self.now();
                self.poll()?;
            }
            // A burst of messages is handled first.
            if is_poll_due || self.inbox.is_empty() {
                self.reconcile()?;
            }
        }
        self.dismiss_trainer()
    }

    /// The periodic work, most of which has a longer interval of its own.
    fn poll(&mut self) -> Result<(), Error> {
        self.read_spool();
        self.sync_if_behind();
        self.probe_offers();
        self.update_bundles()?;
        self.collect_garbage();
        self.poll_handover();
        self.repair_purged();
        self.write_status(None);
        self.update_members()?;
        self.serve_commands()?;
        self.dismiss_trainer()
    }

    /// Writes the status if it is due, or if the node has come to this `end`.
    fn write_status(&mut self, end: Option<&Result<(), Error>>) {
        let Self { replica, network, inventory, orders, reporter, .. } = self;
        let view = NodeView {
            replica,
            network,
            inventory,
            orders,
            proofs: &self.proofs.kept,
            has_trainer: self.has_trainer,
            has_untrusted_ledger: self.sync.untrusted_at == Some(replica.ledger().height()),
            pool: self.pool.as_ref(),
            applicants: self.hosting.line.len(),
        };
        reporter.write(&view, end);
    }
}

/// The file with the chain and the voting record of the node in `dir`.
pub fn database(dir: &Path) -> PathBuf {
    dir.join("chain.redb")
}

/// Lets the member in `dir` vote immediately, because its key is new or known to be unused.
pub fn vote_at_once(dir: &Path) -> Result<(), Error> {
    Store::open(&database(dir))?.set_votes_from(0)
}

/// The address book in a node's directory.
pub(super) const CONTACTS: &str = "contacts";
/// The blob store in a node's directory.
pub const BLOBS: &str = "blobs";
/// The spool in the directory of a node.
pub const SPOOL: &str = "spool";

/// How long background tasks may take to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
