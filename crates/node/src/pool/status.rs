//! The files through which operators see and change a pool, whether or not its leader runs.
//!
//! The pool's directory has `machines.json`, which the leader writes, and an empty file such as
//! `1a2b3c4d.remove` for each request that it has yet to apply. No error here ends a pool.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard_base::files;
use serde::{Deserialize, Serialize};

use super::leader::Shared;
use super::{Error, MachineId, MachineRecord, lock, unix_time_s};

/// What a leader knows of its pool.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PoolRecords {
    version: u32,
    /// When it was written, in Unix seconds.
    pub updated: u64,
    /// Whether the leader has exited in good order.
    pub has_stopped: bool,
    /// Which machine has which layers, or what the pool waits for.
    pub placement: String,
    pub machines: BTreeMap<MachineId, MachineRecord>,
}

/// What an operator can ask for a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorRequest {
    /// Move its layers away, and refuse it from then on.
    Remove,
    /// End its exclusion or quarantine.
    Readmit,
}

impl PoolRecords {
    /// Reads them from the pool's directory.
    ///
    /// # Errors
    /// [`Error::NoPool`] if there are none, or why they cannot be read.
    pub fn read(dir: &Path) -> Result<Self, Error> {
        let path = dir.join(FILE);
        let bytes = files::read(&path)?.ok_or_else(|| Error::NoPool(dir.to_owned()))?;
        let parsed = serde_json::from_slice::<Self>(&bytes).ok();
        parsed.filter(|it| it.version == VERSION).ok_or(Error::DamagedRecords(path))
    }

    /// Whether the leader still keeps them current.
    pub fn is_live(&self) -> bool {
        !self.has_stopped && unix_time_s().saturating_sub(self.updated) <= 3 * REFRESH_S
    }

    /// The machine with this name or ID.
    fn find(&self, word: &str) -> Result<MachineId, Error> {
        let all = self.machines.iter();
        let named = all.clone().filter(|(id, it)| it.name == word || id.to_string() == word);
        match named.map(|(id, _)| *id).collect::<Vec<_>>()[..] {
            [MachineId::LEADER] => Err(Error::RemovesLeader),
            [id] | [MachineId::LEADER, id] => Ok(id),
            _ => {
                let known: Vec<_> = all.map(|(id, it)| format!("{} ({id})", it.name)).collect();
                Err(Error::UnknownMachine(word.to_owned(), known.join(", ")))
            }
        }
    }
}

impl OperatorRequest {
    /// Leaves it for the leader of the pool in `dir`. `machine` is a name or an ID.
    pub fn submit(self, dir: &Path, machine: &str) -> Result<(), Error> {
        let id = PoolRecords::read(dir)?.find(machine)?;
        for earlier in [Self::Remove, Self::Readmit] {
            _ = std::fs::remove_file(dir.join(earlier.file_name(id)));
        }
        Ok(files::replace(&dir.join(self.file_name(id)), &[])?)
    }

    fn file_name(self, id: MachineId) -> String {
        match self {
            Self::Remove => format!("{id}.remove"),
            Self::Readmit => format!("{id}.readmit"),
        }
    }
}

/// Keeps the pool's directory current.
pub(super) struct StatusWriter {
    pub shared: Arc<Shared>,
    pub dir: PathBuf,
    pub written: PoolRecords,
}

impl StatusWriter {
    /// Applies the operator's requests, and writes the records if they have changed or are old.
    pub fn update(&mut self, has_stopped: bool) -> Result<(), files::Error> {
        let names = files::list_names(&self.dir)?;
        let mut roster = lock(&self.shared.roster);
        let mut applied = Vec::new();
        for (&id, record) in &mut roster.records {
            for request in [OperatorRequest::Remove, OperatorRequest::Readmit] {
                let name = request.file_name(id);
                match request {
                    _ if !names.contains(&name) => continue,
                    OperatorRequest::Remove => record.exclusion = Some(REMOVED.into()),
                    OperatorRequest::Readmit => record.readmit(),
                }
                applied.push(name);
            }
        }
        let mut records = PoolRecords {
            version: VERSION,
            updated: self.written.updated,
            has_stopped,
            placement: roster.placement.clone(),
            machines: roster.records.clone(),
        };
        drop(roster);
        let now = unix_time_s();
        if records != self.written || now.abs_diff(records.updated) >= REFRESH_S {
            records.updated = now;
            self.write(records)?;
        }
        for name in applied {
            // Applying it again does no harm.
            _ = std::fs::remove_file(self.dir.join(name));
        }
        Ok(())
    }

    fn write(&mut self, records: PoolRecords) -> Result<(), files::Error> {
        files::restore_kept(&self.dir);
        let path = self.dir.join(FILE);
        let text = serde_json::to_vec_pretty(&records).map_err(std::io::Error::from);
        files::replace(&path, &text.map_err(files::Error::new("write", &path))?)?;
        self.written = records;
        Ok(())
    }
}

const FILE: &str = "machines.json";
const VERSION: u32 = 1;
const REFRESH_S: u64 = 5;
const REMOVED: &str = "an operator has removed it";
