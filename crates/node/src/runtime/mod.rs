//! The node's event loop: executes the replica's effects and the participant's orders on a real
//! network, disk and clock. It takes no protocol decision of its own.
//!
//! `event_loop` waits for events and passes them between these parts, each of which owns its state:
//!
//! * `chain`: the replica with its database and timers, state sync, and local commands.
//! * `planner`: the participant, its inventory and its orders.
//! * `storage`: updates, snapshots, fraud proofs and datasets, and the work that produces them.
//! * `spool`: the files that the node exchanges with its trainer.
//! * `members`: who may connect, and who is invited or applies for a place.
//! * `checking`: a host's checks of its volunteers, and their pay.
//! * `ending`: when the node stops by itself.
//!
//! Slow work runs in `tasks`, whose results return through the event loop.

mod chain;
mod checking;
mod ending;
mod event_loop;
mod members;
mod planner;
mod spool;
mod storage;
mod tasks;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(crate) use chain::state_sync::{SyncFailure, SyncedLedger, fetch_ledger};
pub use checking::inherit_checks;
use event_loop::Node;
pub use members::admission::invite;
pub use members::hosting::HostRecord;
use neuroshard_base::crypto::SigningKey;
use neuroshard_diloco::genesis::{Genesis, GenesisMember};
use neuroshard_diloco::history::OuterSetup;
use neuroshard_kernels::ops::Kernels;
use neuroshard_protocol::replica::Pace;
use serde::{Deserialize, Serialize};

use super::store::Store;
use super::{Error, NetworkOptions, Report, StartCommands, StatusServer};
use crate::p2p;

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
    pub page: Option<Box<dyn StatusServer>>,
    /// The display name. Founding members use the one in the genesis file.
    pub name: Option<String>,
    /// Whether to keep all blocks, rounds, updates and snapshots.
    pub archive: bool,
    /// What the node backs without its operator.
    pub auto_back: AutoBack,
    /// Receives its events.
    pub report: Report,
    /// The commands that those suggest.
    pub commands: StartCommands,
}

/// The optional amendments that a validator's node backs without its operator. See
/// [`Policy`](neuroshard_protocol::participant::Policy) for those that it always backs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AutoBack {
    /// Other validators' invitations, if they grant one share and no vote, once more than a third
    /// of the votes backs them.
    pub invitations: bool,
    /// A growth of the model, once enough trainers report the capacity for it.
    pub growth: bool,
    /// Whether it does not back the short rollback that follows proven fraud.
    pub no_rollback: bool,
}

impl NodeSetup {
    /// The settings of the node's network.
    pub fn network_config(&self) -> p2p::Config {
        let member = self.genesis.members.iter().find(|it| it.key == self.key.public_key());
        let listed = member.map(GenesisMember::parsed_addresses).unwrap_or_default();
        self.network.config(self.genesis.hash(), &listed)
    }
}

/// Runs the node on its own async runtime until `stop` returns true. Calls `started` once the node
/// listens and has published its addresses. Also returns once the record of a removed member is
/// deleted.
///
/// # Errors
/// Among others, [`Error::KeyReplaced`] after such an amendment.
pub fn run(
    mut setup: NodeSetup,
    started: impl FnOnce(),
    stop: impl Fn() -> bool,
) -> Result<(), Error> {
    let page = setup.page.take();
    let runtime = new_runtime()?;
    let outcome = runtime.block_on(async {
        let node = Node::start(setup).await?;
        started();
        node.run(page, stop).await
    });
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    outcome
}

pub(crate) fn new_runtime() -> Result<tokio::runtime::Runtime, Error> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(2).enable_all().build().map_err(Error::Runtime)
}

/// The time since the node started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock(Instant);

impl Clock {
    fn start() -> Self {
        Self(Instant::now())
    }

    fn now(self) -> Duration {
        self.0.elapsed()
    }
}

/// Whether the time `next` has come. If so, it is moved to an `interval` after `now`.
fn take_turn(next: &mut Duration, now: Duration, interval: Duration) -> bool {
    let is_due = now >= *next;
    if is_due {
        *next = now + interval;
    }
    is_due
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
pub(crate) const CONTACTS: &str = "contacts";
/// The blob store in a node's directory.
pub const BLOBS: &str = "blobs";
/// The spool in the directory of a node.
pub const SPOOL: &str = "spool";

/// How long background tasks may take to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
