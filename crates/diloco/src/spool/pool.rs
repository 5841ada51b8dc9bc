//! What a pool tells its node about its machines, for the dashboard.

use std::fs;
use std::ops::Range;

use neuroshard_base::files;
use serde::{Deserialize, Serialize};

use super::{Error, Spool, read_json, write_json};

/// The machines of a pool, and the models that they can train.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PoolStatus {
    /// The pipeline stages in order, then the spare machines.
    pub machines: Vec<PoolMachine>,
    /// Parameters of the current model.
    pub parameters: u64,
    /// Parameters of the largest model that the pool can train; `None` while the current one does
    /// not fit.
    pub largest_parameters: Option<u64>,
    /// The smallest model that does not fit, if the federation may reach it.
    pub next: Option<NextSize>,
}

/// One machine of a pool.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PoolMachine {
    /// The name that it has given itself.
    pub name: String,
    /// The memory that it offers.
    pub memory_bytes: u64,
    /// Its blocks of the current model; empty for a spare machine.
    pub layers: Range<usize>,
    /// The round-trip time to the pool's leader.
    pub round_trip_ms: f64,
}

/// A model that does not fit in a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextSize {
    pub parameters: u64,
    /// The memory of the smallest further machine with which it would fit; 0 if a spare one is
    /// about to be placed. `None` if no machine would help: the leader is too small, or every
    /// layer has its machine.
    pub missing_bytes: Option<u64>,
}

impl Spool {
    /// Replaces the status of the member's pool. `None`: its trainer is not a pool.
    pub fn write_pool_status(&self, status: Option<&PoolStatus>) -> Result<(), Error> {
        let path = self.dir.join(POOL_STATUS);
        match status {
            Some(status) => files::without_retries(|| write_json(&path, status)),
            // A stale status only misleads the dashboard.
            None => fs::remove_file(path).or(Ok(())),
        }
    }

    /// The last status of the member's pool, if its trainer is one.
    pub fn pool_status(&self) -> Result<Option<PoolStatus>, Error> {
        read_json(&self.dir.join(POOL_STATUS))
    }
}

const POOL_STATUS: &str = "pool.json";
