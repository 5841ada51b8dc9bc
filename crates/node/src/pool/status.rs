//! The files through which operators see and change a pool, whether or not its leader runs.
//!
//! The pool's directory has `machines.json`, which the leader writes and never reads, and an empty
//! file such as `1a2b3c4d.remove` for each removal that it has yet to apply. No error here ends a
//! pool.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard_base::files;
use serde::{Deserialize, Serialize};

use super::leader::Shared;
use super::{Error, MachineId, lock};

/// A pool as its leader last saw it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeaderStatus {
    version: u32,
    /// When it was written, in Unix seconds.
    pub updated: u64,
    /// Whether the leader has exited in good order.
    pub has_stopped: bool,
    /// Which machine has which layers, or what the pool waits for.
    pub placement: String,
    /// The names of the machines that are connected to the leader.
    pub machines: BTreeMap<MachineId, String>,
}

impl LeaderStatus {
    /// Reads it from the pool's directory.
    ///
    /// # Errors
    /// [`Error::NoPool`] if there is none, or why it cannot be read.
    pub fn read(dir: &Path) -> Result<Self, Error> {
        let path = dir.join(FILE);
        let bytes = files::read(&path)?.ok_or_else(|| Error::NoPool(dir.to_owned()))?;
        let parsed = serde_json::from_slice::<Self>(&bytes).ok();
        parsed.filter(|it| it.version == VERSION).ok_or(Error::DamagedStatus(path))
    }

    /// Whether the leader still keeps it current.
    pub fn is_live(&self) -> bool {
        !self.has_stopped && unix_time_s().saturating_sub(self.updated) <= 3 * REFRESH_S
    }
}

/// Asks the leader of the pool in `dir` to move a machine's layers away, and to ban it. `machine`
/// is a name or an ID.
pub fn request_removal(dir: &Path, machine: &str) -> Result<(), Error> {
    let all = LeaderStatus::read(dir)?.machines;
    let named = all.iter().filter(|(id, name)| *name == machine || id.to_string() == machine);
    let [(id, _)] = named.collect::<Vec<_>>()[..] else {
        let known: Vec<_> = all.iter().map(|(id, name)| format!("{name} ({id})")).collect();
        let known = if known.is_empty() { "none".into() } else { known.join(", ") };
        return Err(Error::UnknownMachine(machine.to_owned(), known));
    };
    Ok(files::replace(&dir.join(format!("{id}{REMOVAL_SUFFIX}")), &[])?)
}

/// Keeps the pool's directory current.
pub(super) struct StatusWriter {
    pub shared: Arc<Shared>,
    pub dir: PathBuf,
    pub written: Option<LeaderStatus>,
}

impl StatusWriter {
    /// Applies the operator's requests, and writes the status if it has changed or is old.
    pub fn update(&mut self, has_stopped: bool) -> Result<(), files::Error> {
        for name in files::list_names(&self.dir)? {
            let digits = name.strip_suffix(REMOVAL_SUFFIX).unwrap_or_default();
            if let Ok(id @ 1..) = u32::from_str_radix(digits, 16) {
                lock(&self.shared.roster).ban(MachineId(id), REMOVED);
                // Applying it again does no harm.
                _ = std::fs::remove_file(self.dir.join(name));
            }
        }
        let roster = lock(&self.shared.roster);
        let offers = roster.machines.iter().map(|entry| &entry.candidate.offer);
        let mut status = LeaderStatus {
            version: VERSION,
            updated: self.written.as_ref().map_or(0, |written| written.updated),
            has_stopped,
            placement: roster.placement.clone(),
            machines: offers.map(|offer| (offer.identity, offer.name.clone())).collect(),
        };
        drop(roster);
        let now = unix_time_s();
        if self.written.as_ref() != Some(&status) || now.abs_diff(status.updated) >= REFRESH_S {
            status.updated = now;
            self.write(status)?;
        }
        Ok(())
    }

    fn write(&mut self, status: LeaderStatus) -> Result<(), files::Error> {
        files::restore_kept(&self.dir);
        let path = self.dir.join(FILE);
        let text = serde_json::to_vec_pretty(&status).map_err(std::io::Error::from);
        files::replace(&path, &text.map_err(files::Error::new("write", &path))?)?;
        self.written = Some(status);
        Ok(())
    }
}

fn unix_time_s() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs())
}

const FILE: &str = "machines.json";
const VERSION: u32 = 2;
const REFRESH_S: u64 = 5;
const REMOVAL_SUFFIX: &str = ".remove";
const REMOVED: &str = "an operator has removed it";
