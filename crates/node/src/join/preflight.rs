//! Preflight checks: whether a machine can run a node, before it asks for admission. The trainer
//! may run elsewhere, and checks its own machine.

use std::io;
use std::path::Path;
use std::sync::LazyLock;

use neuroshard_base::crypto::Hash;
use neuroshard_base::files::free_bytes;
use neuroshard_base::naming::named;
use neuroshard_diloco::genesis::{Genesis, NodeFootprint, UpdateFormat};
use neuroshard_diloco::history::frozen_file_bytes;
use neuroshard_protocol::StorageBounds;

use crate::unix_time;

/// The result of one check, with what was found and the remedy.
#[derive(Clone, Debug)]
pub enum Readiness {
    /// The check passed.
    Good(String),
    /// The node will work, but poorly.
    Poor(String, &'static str),
    /// The node cannot work.
    Bad(String, &'static str),
}

impl Readiness {
    /// Compares the clock with a member's Unix time.
    pub fn of_clock(theirs: u64) -> Self {
        match unix_time().abs_diff(theirs) {
            0..=60 => Self::Good("agrees with the member's".into()),
            seconds => Self::Poor(
                format!("{seconds} s off the member's"),
                "this affects only the times in your logs: timedatectl set-ntp true",
            ),
        }
    }

    /// Checks the disk of `dir`, for a model that has grown `size` times.
    #[doc(hidden)]
    pub fn of_disk(
        dir: &Path,
        genesis: &Genesis,
        format: &UpdateFormat,
        size: usize,
    ) -> io::Result<Self> {
        let free = free_bytes(dir)?;
        let frozen = frozen_file_bytes(format.dims(size));
        let needed = needed_disk_bytes(genesis, format, size).saturating_add(frozen);
        let what = format!("{} free, about {} needed", gib(free), gib(needed));
        let remedy = &MORE_SPACE;
        Ok(if free >= needed { Self::Good(what) } else { Self::Bad(what, remedy) })
    }
}

/// The disk space that a node usually needs without bundles, after `size` growths.
pub fn needed_disk_bytes(genesis: &Genesis, format: &UpdateFormat, size: usize) -> u64 {
    let updates = format.max_update_bytes();
    // The bounds do not depend on the initial state.
    let rules = genesis.rules(Hash([0; 32]), &updates);
    let members = genesis.members.len() as u64 + 1;
    let update = updates.get(size).copied().unwrap_or(0);
    let snapshot = format.snapshot_bytes(size);
    let stored = StorageBounds::usual(&rules, &rules.first_charter, members);
    let footprint = NodeFootprint::new(stored, members, update, snapshot);
    // The chain and the logs are small.
    footprint.disk_bytes.saturating_add(256 << 20)
}

fn gib(bytes: u64) -> String {
    format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30))
}

static MORE_SPACE: LazyLock<String> =
    LazyLock::new(|| format!("free up space, or choose another disk with {}", named("dir")));
