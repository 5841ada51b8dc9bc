//! Trains a run, trains for a member of a federation, or serves a model on the machines of a pool.
//!
//! The machines that hold the layers are a *formation*: an ordinary group of ranks whose link is
//! QUIC, and which reach the leader's files through `files::Storage`. When a machine comes or goes,
//! the formation ends and another resumes, so no crate below handles a change of ranks.
//!
//! `leader` decides when to form a pipeline and of which machines, `workloads` starts the leader's
//! own rank of a run or a member's trainer, and `machine` the ranks of the others. `serving`
//! splits a model for inference instead. `recovery` decides what follows a failure, and `probe` is
//! the known-answer test of all machines. `growth` decides when a run takes a larger model.
//! `secret` is what a leader recognizes a machine by.
//!
//! [`network`] admits the machines and connects them. This crate is a leaf: the core never imports
//! it.

mod detours;
mod growth;
mod leader;
mod machine;
pub mod network;
mod probe;
mod recovery;
mod secret;
mod serving;
mod sizes;
mod workloads;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

pub use leader::PoolLeader;
pub use machine::{LocalMachine, MachineOptions};
use neuroshard_run::config::RunConfig;
use neuroshard_run::job::ResolvedJob;
use serde::{Deserialize, Serialize};
pub use serving::ServingPool;

/// What the ranks of a formation compute. Its paths are the leader's.
#[derive(Serialize, Deserialize)]
pub struct Task {
    /// The fully resolved settings.
    config: RunConfig,
    /// [`RunConfig::given`].
    given: BTreeSet<String>,
    kind: TaskKind,
}

#[derive(Serialize, Deserialize)]
enum TaskKind {
    Run(Box<ResolvedJob>),
    Serve(serving::ServingTask),
    /// `genesis` is the text of the file, from which the federation's identity follows.
    Member {
        dir: PathBuf,
        genesis: String,
        is_auditor: bool,
        idle: Option<Duration>,
    },
}

impl Task {
    fn new(config: &RunConfig, kind: TaskKind) -> Self {
        Self { config: config.clone(), given: config.given.clone(), kind }
    }
}
