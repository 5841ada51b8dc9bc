//! A volunteer: applies to a host, works while it has a place, and follows that host until its
//! owner stops it. It ends by itself only if it is refused for good.
//!
//! * `directory`: its files, of which only the key is precious. `service`: its start at boot.
//! * `limits`: what its owner lends, and when. `costs`: what a run needs, and whether that is free.
//! * `applying`: its time without a place. `working`: the node and the trainer, in this process.
//! * `recovery`: what it does after an error. `presence`: how it reports, and when it must stop.
//! * `account`: its pay, while it has no place.
//!
//! This crate is a leaf: only the command line imports it.

mod account;
mod applying;
mod costs;
mod directory;
mod error;
mod limits;
mod own_files;
mod presence;
mod recovery;
mod service;
mod working;

use std::time::Duration;

pub use account::HostedAccount;
use applying::Run;
pub use costs::Costs;
pub use directory::VolunteerDir;
pub use error::VolunteerError;
pub use limits::{Condition, VolunteerLimits};
use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_base::files::DirLock;
use neuroshard_diloco::member::MemberAttack;
use neuroshard_federation::node::NodeNetwork;
use neuroshard_federation::sleep;
use neuroshard_node::{BindAddress, JoinAddress};
use neuroshard_run::job::Error;
use neuroshard_train::StopSignal;
pub use presence::{Activity, VolunteerEvent};
use presence::{Observer, Presence};
use recovery::Backoff;
pub use service::{Service, ServiceStart};

/// The arguments of `neuroshard join` for a volunteer.
pub struct VolunteerConfig {
    pub dir: VolunteerDir,
    pub address: JoinAddress,
    pub limits: VolunteerLimits,
    pub attack: Option<MemberAttack>,
}

/// The state that outlasts a seat and a run.
struct Volunteer<'a> {
    config: &'a VolunteerConfig,
    presence: Presence<'a>,
    /// The host's run, as it was last described.
    run: Option<Run>,
    /// Whether it has just been started for the first time, so that its owner reads an error.
    is_new: bool,
    /// The pauses while the host does not answer.
    silence: Backoff,
    /// The pauses after failures. An update that counts ends them.
    failures: Backoff,
}

/// Volunteers until `stop` is requested or [`VolunteerDir::stop`] is called, and then gives up its
/// place. It outlasts failures, pauses and the end of a run.
///
/// # Errors
/// Those of [`VolunteerDir::claim`]; `CannotVolunteer` if a new volunteer's machine can never do
/// the work; `Join` if the host refuses a new volunteer's code.
pub fn volunteer(
    config: &VolunteerConfig,
    stop: &StopSignal,
    observer: impl Fn(VolunteerEvent<'_>),
) -> Result<(), VolunteerError> {
    // A retry would wait silently for a full disk. This thread says what it waits for instead.
    files::without_retries(|| {
        let Some(_lock) = claim(config, stop, &observer)? else { return Ok(()) };
        // A mistyped or outdated address must not replace one that works.
        if !config.dir.has_other_address(&config.address) {
            _ = config.dir.save_settings(&config.address, &config.limits);
        }
        let mut volunteer = Volunteer {
            config,
            presence: Presence::new(config, stop, &observer),
            run: None,
            is_new: !config.dir.node().has_genesis(),
            silence: Backoff::default(),
            failures: Backoff::default(),
        };
        let outcome = volunteer.follow_host();
        volunteer.presence.end(outcome.as_ref().err());
        outcome
    })
}

/// Waits out a full disk. `None` after a stop request.
fn claim(
    config: &VolunteerConfig,
    stop: &StopSignal,
    observer: Observer<'_>,
) -> Result<Option<DirLock>, Error> {
    while !stop.is_requested() {
        match config.dir.claim() {
            Err(error) if files::is_transient(&error) => {
                let why = format!("waiting for the disk: {}", one_line(&error));
                observer(VolunteerEvent::Doing(&Activity::Waiting(why)));
                sleep(CLAIM_INTERVAL, stop);
            }
            claimed => return claimed.map(Some),
        }
    }
    Ok(None)
}

impl Volunteer<'_> {
    fn follow_host(&mut self) -> Result<(), VolunteerError> {
        while self.presence.wait_while_paused() {
            if let Err(error) = recovery::catch_panic(|| self.visit()) {
                self.recover(error)?;
            }
        }
        Ok(())
    }

    fn network(&self) -> NodeNetwork {
        NodeNetwork {
            listen: Some(BindAddress::ANY_PORT),
            bytes_per_second: self.config.limits.bytes_per_second,
            max_store_bytes: Some(costs::usable_disk_bytes(self.config)),
            meter: Some(self.presence.limiter.meter.clone()),
            ..NodeNetwork::default()
        }
    }
}

const CLAIM_INTERVAL: Duration = Duration::from_secs(5);
