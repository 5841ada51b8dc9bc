//! The node's event loop: executes the replica's effects on a real network, disk and clock.
//!
//! * `start`: startup and recovery. `effects`: the replica's effects.
//! * `key_check`, `membership_check`: `poll` the validators about this node's key and membership.
//! * `duties`: starts background tasks. `done`: handles their results.
//! * `admission`: membership. `state_sync`: the ledger and weights from other members.
//! * `local_requests`: requests from commands. `trainer`: the node's side of the spool.
//! * `audits`: inputs for replay. `audited_state`, `shared_states`: fetching and serving states.

mod admission;
mod audited_state;
mod audits;
mod done;
mod duties;
mod effects;
mod key_check;
mod local_requests;
mod membership_check;
mod poll;
mod shared_states;
mod start;
mod state_sync;
mod trainer;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::time::sleep;

use super::batch_choice::BatchChoice;
use super::outer::follower::Follower;
use super::status::reporter::{NodeEnd, Reporter};
use super::store::Store;
use super::timers::Timers;
use super::{Error, OuterModel, PageServer};
use crate::crypto::{Hash, PeerId, SigningKey};
use crate::diloco;
use crate::error_chain::one_line;
use crate::genesis::{Genesis, UpdateFormat};
use crate::p2p::{IncomingRequest, Network};
use crate::protocol::consensus::Tendermint;
use crate::protocol::replica::{Duty, Pace, Replica};
use crate::spool::Spool;
use admission::Membership;
pub use admission::{accept_newcomer, invite};
use audits::Audits;
use done::Done;
use local_requests::LocalRequests;
use state_sync::StateSync;
pub(super) use state_sync::fetch_ledger;

/// The inputs of [`run`].
pub struct NodeSetup {
    /// The node's directory, which must exist.
    pub dir: PathBuf,
    /// The federation.
    pub genesis: Genesis,
    /// The model before the first exchange.
    pub model: OuterModel,
    /// The key of the member.
    pub key: Arc<SigningKey>,
    /// Address and port.
    pub listen: SocketAddr,
    /// Timing parameters.
    pub pace: Pace,
    /// The dashboard, if enabled.
    pub page: Option<PageServer>,
    /// The display name. Founding members use the one in the genesis file.
    pub name: Option<String>,
    /// Receives log lines for the operator.
    pub report: Report,
}

/// See [`NodeSetup::report`].
pub type Report = Arc<dyn Fn(&str) + Send + Sync>;

/// Runs the node on its own async runtime until `stop` returns true.
pub fn run(setup: NodeSetup, stop: impl Fn() -> bool) -> Result<(), Error> {
    let runtime = new_runtime()?;
    let outcome = runtime.block_on(run_node(setup, stop));
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    outcome
}

pub(super) fn new_runtime() -> Result<tokio::runtime::Runtime, Error> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(2).enable_all().build().map_err(Error::Runtime)
}

async fn run_node(mut setup: NodeSetup, stop: impl Fn() -> bool) -> Result<(), Error> {
    let page = setup.page.take();
    let mut node = Node::start(setup).await?;
    if let Some(page) = page {
        node.reporter.set_page(page.address());
        // A dashboard failure does not stop the node.
        tokio::spawn(page.serve(node.reporter.latest()));
    }
    let outcome = node.work(&stop).await;
    let end = match &outcome {
        Ok(()) => NodeEnd::Stopped,
        Err(error) => NodeEnd::Failed(one_line(error)),
    };
    let state = &node.follower_state;
    let written = node.reporter.write(&node.replica, state, &node.network, end);
    // Peers also detect an unannounced disconnect.
    _ = node.network.shutdown().await;
    // On a full disk both fail, and the first error is more informative.
    outcome.and(written)
}

struct Node {
    dir: PathBuf,
    key: Arc<SigningKey>,
    federation: Hash,
    begun: Instant,
    replica: Replica<Tendermint>,
    store: Store,
    network: Arc<Network>,
    inbox: mpsc::Receiver<(PeerId, Vec<u8>)>,
    requests: mpsc::Receiver<IncomingRequest>,
    spool: Spool,
    timers: Timers,
    format: Arc<UpdateFormat>,
    tokens_per_batch: u64,
    batch_choice: BatchChoice,
    outer: diloco::Settings,
    /// Results of background tasks.
    done: mpsc::UnboundedReceiver<Done>,
    tell: mpsc::UnboundedSender<Done>,
    /// Updates that are being fetched.
    fetching: BTreeSet<Duty>,
    /// Updates that count and that the follower waits for.
    missing: BTreeSet<Hash>,
    /// `None` while it computes.
    follower: Option<Follower>,
    follower_state: FollowerState,
    /// Exchanges for which an update was read from the spool.
    published: BTreeSet<u64>,
    is_reading_update: bool,
    /// The last exchange for which the trainer knows its data.
    assigned: Option<u64>,
    /// Whether the trainer knows that it can begin.
    is_trainer_called: bool,
    reporter: Reporter,
    sync: StateSync,
    membership: Membership,
    audits: Audits,
    local: LocalRequests,
    /// The membership has ended.
    has_left: bool,
    report: Report,
}

/// What is known of the follower while it computes.
#[derive(Clone, Copy, Debug)]
pub(super) struct FollowerState {
    pub next: u64,
    pub hash: Hash,
}

impl Node {
    /// Time since the start.
    fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    async fn work(&mut self, stop: &impl Fn() -> bool) -> Result<(), Error> {
        let mut looked = Duration::ZERO;
        while !stop() && !self.has_left {
            let next = self.timers.next().unwrap_or(Duration::MAX);
            // The spool is polled: writes from another host raise no file events.
            let pause = next.saturating_sub(self.now()).min(SPOOL_INTERVAL);
            let effects = tokio::select! {
                Some((from, message)) = self.inbox.recv() => {
                    self.replica.receive(self.begun.elapsed(), from, &message)?
                }
                Some(done) = self.done.recv() => self.take_done(done)?,
                Some(request) = self.requests.recv() => {
                    self.respond(request)?;
                    Vec::new()
                }
                () = sleep(pause) => Vec::new(),
            };
            self.perform(effects)?;
            self.replica.ledger().check_version().map_err(Error::OldProgram)?;
            while let Some(timer) = self.timers.take_elapsed(self.now()) {
                let effects = self.replica.timer(self.now(), timer)?;
                self.perform(effects)?;
            }
            if self.now() >= looked + SPOOL_INTERVAL {
                looked = self.now();
                self.find_updates()?;
                self.update_audits()?;
                self.reporter.write_if_due(&self.replica, &self.follower_state, &self.network)?;
                self.update_members()?;
                self.serve_commands()?;
            }
            self.begin_duties();
            self.dismiss_trainer()?;
        }
        Ok(())
    }
}

pub(super) fn database(dir: &Path) -> PathBuf {
    dir.join("chain.redb")
}

/// Lets the member in `dir` vote immediately, because its key is new or known to be unused.
pub fn vote_at_once(dir: &Path) -> Result<(), Error> {
    Store::open(&database(dir))?.set_votes_from(0)
}

/// The address book in a node's directory.
pub(super) const CONTACTS: &str = "contacts";
/// The saved outer state in the directory of a node; see [`OuterModel::restore`].
pub const OUTER_STATE: &str = "outer-state";
/// The blob store in a node's directory.
pub const BLOBS: &str = "blobs";
/// The spool in the directory of a node.
pub const SPOOL: &str = "spool";

/// How long background tasks may take to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
const SPOOL_INTERVAL: Duration = Duration::from_millis(50);
