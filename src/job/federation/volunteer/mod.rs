//! A volunteer: applies to a host, works while it has a place, and applies again if it loses it.
//!
//! * `costs`: what a run needs, and whether this machine has it.
//! * `applying`: the wait for a place. `working`: the node and the trainer, in this process.

mod applying;
mod costs;
mod working;

use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use applying::Applicant;
pub use costs::Costs;
use neuroshard_base::files::{self, DirLock};
use neuroshard_base::plot::format_si;
use neuroshard_diloco::member::MemberAttack;
use neuroshard_node::node::{self, BindAddress, FundsStatus, JoinAddress, Readiness, round_amount};
use neuroshard_protocol::Amount;
use neuroshard_train::train::StopSignal;

use crate::job::Error;
use crate::job::federation::error::FederationError;
use crate::job::federation::member::sleep;
use crate::job::federation::node::{DASHBOARD_ADDRESS, Dashboard, NodeNetwork};
use crate::job::federation::node_dir::NodeDir;

/// The arguments of `neuroshard join` for a volunteer.
pub struct VolunteerConfig {
    pub dir: NodeDir,
    pub address: JoinAddress,
    pub limits: ResourceLimits,
    pub attack: Option<MemberAttack>,
}

/// What a volunteer may use. The caller has the operating system enforce the first two.
#[derive(Clone, Copy, Debug)]
pub struct ResourceLimits {
    /// Compute threads; 0 for all cores.
    pub threads: usize,
    pub memory_bytes: u64,
    /// The size of its directory. `None`: half of what that could reach on its disk.
    pub disk_bytes: Option<u64>,
    /// In each direction.
    pub bytes_per_second: Option<NonZeroU64>,
}

/// What a volunteer reports to its observer.
pub enum VolunteerEvent<'a> {
    /// The address of its local page.
    Page(SocketAddr),
    /// The host has described the run. Nothing else was downloaded yet.
    Described(&'a Costs),
    Checked(&'a [(&'static str, Readiness)]),
    /// What it does now. Repeated about every second.
    Doing(&'a Activity),
    /// Something that its operator should read.
    Notice(&'a str),
}

/// A volunteer's state. It displays as one line.
#[derive(Clone, Debug, PartialEq)]
pub enum Activity {
    /// It has no place yet, or cannot train, for this reason.
    Waiting(String),
    Downloading {
        bytes: u64,
        total_bytes: u64,
    },
    Training {
        round: u64,
        counted: u64,
        funds: FundsStatus,
    },
}

type Observer = Arc<dyn Fn(VolunteerEvent<'_>) + Send + Sync>;

/// What the phases of a volunteer share.
struct Volunteer<'a> {
    config: &'a VolunteerConfig,
    disk_bytes: u64,
    page: SocketAddr,
    stop: &'a StopSignal,
    observer: Observer,
}

/// Volunteers until the run has finished or `stop` is requested, and then gives up its place.
///
/// # Errors
/// [`FederationError::CannotVolunteer`]; [`FederationError::Join`] if the host refuses it, or if
/// a new volunteer cannot reach it within a minute; those of a node and a trainer.
pub fn volunteer(
    config: &VolunteerConfig,
    stop: &StopSignal,
    observer: impl Fn(VolunteerEvent<'_>) + Send + Sync + 'static,
) -> Result<(), Error> {
    let _lock = claim(config)?;
    let dir = config.dir.path();
    let free = files::free_bytes(dir).map_err(files::Error::new("find the free space of", dir))?;
    let room = free + working::used_bytes(dir);
    let disk_bytes = config.limits.disk_bytes.unwrap_or(room / 2).min(room);
    let mut volunteer = Volunteer {
        config,
        disk_bytes,
        page: DASHBOARD_ADDRESS,
        stop,
        observer: Arc::new(observer),
    };
    let mut is_first = true;
    while Applicant::new(&mut volunteer, is_first)?.wait_for_place()? {
        if !volunteer.work()? {
            break;
        }
        is_first = false;
        volunteer.notify("this volunteer no longer has a place, and applies again");
        sleep(REAPPLY_DELAY, stop);
    }
    Ok(())
}

/// Locks a volunteer's directory, or makes a new one with a key.
fn claim(config: &VolunteerConfig) -> Result<DirLock, Error> {
    let path = config.dir.path().to_owned();
    let marker = path.join(MARKER);
    if !files::is_dir(&marker) && files::is_occupied(&path)? {
        return Err(FederationError::NotAVolunteer(path).into());
    }
    files::create_dir(&marker, 0o700)?;
    let lock = DirLock::take(&marker)?
        .map_err(|held| node::Error::Locked { path, owner: held.owner.to_string() })?;
    // Anybody can make an address for this federation, and would be trusted with the ledger.
    let host = config.address.host.to_string();
    match files::read(&marker.join(HOST_FILE))? {
        Some(known) if known != host.as_bytes() => {
            return Err(FederationError::NotAVolunteer(config.dir.path().into()).into());
        }
        Some(_) => {}
        None => files::replace(&marker.join(HOST_FILE), host.as_bytes())?,
    }
    config.dir.create_key()?;
    Ok(lock)
}

impl Volunteer<'_> {
    fn network(&self) -> NodeNetwork {
        NodeNetwork {
            listen: Some(BindAddress::ANY_PORT),
            dashboard: Some(Dashboard::At(self.page)),
            bytes_per_second: self.config.limits.bytes_per_second,
            max_store_bytes: Some(self.usable_disk_bytes()),
            ..NodeNetwork::default()
        }
    }

    /// The disk limit, less a margin for what is written between two measurements.
    fn usable_disk_bytes(&self) -> u64 {
        self.disk_bytes / 10 * 9
    }

    fn notify(&self, text: &str) {
        (self.observer)(VolunteerEvent::Notice(text));
    }
}

impl fmt::Display for Activity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting(why) => f.write_str(why),
            Self::Downloading { bytes, total_bytes } => {
                let [bytes, total] = [bytes, total_bytes].map(|it| format_si(*it as f64, "B"));
                write!(f, "downloading: {bytes} of {total}")
            }
            Self::Training { round, counted, funds } => {
                let held = Amount(funds.deposit.0.saturating_sub(funds.unsettled.0));
                let [pending, held, spendable] =
                    [funds.unsettled, held, funds.balance].map(round_amount);
                write!(
                    f,
                    "round {round}, {counted} counted; NEURO: {pending} pending, {held} in \
                     reserve, {spendable} spendable"
                )
            }
        }
    }
}

/// The subdirectory that marks and locks a volunteer's directory.
const MARKER: &str = "volunteer";
/// The file in it with the key of the host.
const HOST_FILE: &str = "host";
const REAPPLY_DELAY: Duration = Duration::from_secs(2);
