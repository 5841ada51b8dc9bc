//! Pools: machines anywhere on the internet that add their memory to train or serve one model.
//!
//! The machines of a pool trust each other. One is the [`Leader`]: it has the files, admits the
//! others by [`PoolInvitation`], and forms them into a pipeline. Each [`Formation`] is a group of
//! ranks like any other, so everything above the communicator runs unchanged.
//! When a machine comes or goes, the leader ends the formation and starts another.
//!
//! This module only connects machines. What they compute is opaque to it, and
//! `parallel::Pipeline` decides who takes part. docs/train/train-on-a-pool.md is the guide.
//!
//! * `leader`, `admission`: the roster, and the leader's end of each control channel.
//! * `machine`: the other end. `wire`: their messages.
//! * `access`: who may join. `health`: which machines are sent away. `reliability`: which get no
//!   layers. `probe`: the test that each repeats. `status`: the files of the operator's commands.
//! * `link`: the bytes between the ranks of a formation. `port`: incoming connections.
//! * `file_service`: reads and writes of the leader's files.

mod access;
mod admission;
mod error;
mod file_service;
mod health;
mod leader;
mod link;
mod machine;
mod port;
mod probe;
mod reliability;
mod status;
#[cfg(test)]
mod tests;
#[doc(hidden)]
pub mod wire;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

pub use error::PoolError;
pub use file_service::{FileAccess, FileFailure, answer_file_request};
pub use leader::{Candidate, Leader};
pub use link::{Formation, read_messages};
pub use machine::{Machine, MachineEnding};
use neuroshard_base::event::{Event, Notice};
use neuroshard_base::units::format_si;
use neuroshard_node::invitation::PoolInvitation;
pub use probe::{KnownAnswer, ProbeFn};
pub use reliability::{describe_unreliable, without_unreliable};
pub use status::{LeaderStatus, OperatorRequest, Removal};
pub use wire::{FailureOrigin, MachineId, Offer, StageFailure};

/// What happens in a pool, for its operators.
#[derive(Clone, Debug, PartialEq)]
pub enum PoolEvent {
    /// The leader has admitted this machine.
    Joined(Candidate),
    /// The machine with this name has left, for this reason.
    Left(String, String),
    /// The leader has refused a peer, for this reason.
    Refused(String),
    /// This machine is in the pool.
    Admitted,
    /// This machine cannot reach the leader, for this reason, and keeps trying.
    Reconnecting(String),
    /// News from the leader: the placement, or what the pool waits for.
    Notice(String),
}

impl Event for PoolEvent {
    fn notice(&self) -> Notice {
        let notice = match self {
            Self::Joined(Candidate { offer, profile, .. }) => Notice::success(format!(
                "{} has joined: {} MiB for layers, {}, {}, round trip {:.0} ms",
                offer.name,
                profile.budget.bytes >> 20,
                format_si(profile.flops_per_s, "FLOP/s"),
                format_si(8.0 * profile.bytes_per_s, "bit/s"),
                2e3 * profile.latency_s
            )),
            Self::Left(name, reason) => Notice::warning(format!("{name} has left: {reason}")),
            Self::Refused(reason) => Notice::warning(format!("refused {reason}")),
            Self::Admitted => Notice::success("joined"),
            Self::Reconnecting(reason) => {
                Notice::warning(format!("waiting for the leader at {reason}"))
            }
            Self::Notice(text) => Notice::info(text),
        };
        Notice { text: format!("pool: {}", notice.text), ..notice }
    }
}

/// Receives the events of a pool, on any thread.
pub type PoolObserver = Arc<dyn Fn(PoolEvent) + Send + Sync>;

/// The memory that a machine reserves for QUIC's buffers and for file transfers.
pub const NETWORK_BYTES: u64 = 32 << 20;
/// The smallest memory budget of a machine: the network's buffers and the program itself.
pub const MIN_MACHINE_BYTES: u64 = 48 << 20;

/// A machine that is silent for two thirds of this is lost.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// Ignores poisoning: the protected data is valid after every statement.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
