//! The files through which operators see and change a pool, whether or not its leader runs.
//!
//! The pool's directory has `machines.json`, and an empty file such as `1a2b3c4d.remove` for each
//! request that the leader has yet to apply. No error here ends a pool that has started.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::format::{Fields, Format};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::access::AccessList;
use super::leader::Shared;
use super::{MachineId, PoolError, lock};

/// A pool as its leader last saw it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeaderStatus {
    /// When it was written, in Unix seconds.
    pub updated: u64,
    /// Whether the leader has exited in good order.
    pub has_stopped: bool,
    /// Which machine has which layers, or what the pool waits for.
    pub placement: String,
    /// The names of the machines that are connected to the leader.
    pub machines: BTreeMap<MachineId, String>,
    /// The names of those that are not, but may return without a current invitation.
    #[serde(default)]
    pub away: BTreeMap<MachineId, String>,
    /// How often the machines have failed in a row that get no layers while the others suffice.
    #[serde(default)]
    pub unreliable: BTreeMap<MachineId, u32>,
    /// The machines that are refused.
    #[serde(default)]
    pub removed: BTreeMap<MachineId, Removal>,
}

/// A machine that is refused until an operator readmits it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    pub name: String,
    pub reason: String,
}

/// What an operator can ask for a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorRequest {
    /// Move its layers away, refuse it from then on, and revoke the invitation.
    Remove,
    /// Forget its removal and its failures.
    Readmit,
}

impl LeaderStatus {
    /// Reads it from the pool's directory.
    ///
    /// # Errors
    /// [`PoolError::NoPool`] if there is none, or why it cannot be read.
    pub fn read(dir: &Path) -> Result<Self, PoolError> {
        let path = dir.join(FILE);
        let bytes = files::read(&path)?.ok_or_else(|| PoolError::NoPool(dir.to_owned()))?;
        let remedy = "the pool's leader writes it anew";
        FORMAT
            .parse(&bytes)
            .map_err(|error| PoolError::State(error.in_file_with_remedy(&path, remedy)))
    }

    /// Whether the leader still keeps it current.
    pub fn is_live(&self) -> bool {
        !self.has_stopped && unix_time_s().saturating_sub(self.updated) <= 3 * REFRESH_S
    }

    /// The machine with this name or ID.
    fn find(&self, machine: &str) -> Result<MachineId, PoolError> {
        let removed = self.removed.iter().map(|(id, removal)| (id, &removal.name));
        let all = BTreeMap::from_iter(removed.chain(&self.away).chain(&self.machines));
        let named = all.iter().filter(|(id, name)| **name == machine || id.to_string() == machine);
        let [(id, _)] = named.collect::<Vec<_>>()[..] else {
            let known: Vec<_> = all.iter().map(|(id, name)| format!("{name} ({id})")).collect();
            let known = if known.is_empty() { "none".into() } else { known.join(", ") };
            return Err(PoolError::UnknownMachine(machine.to_owned(), known));
        };
        Ok(**id)
    }
}

/// Version 1 had a record of every machine that had ever joined, and of the leader.
fn split_records(mut fields: Fields) -> Result<Fields, Diagnostic> {
    #[derive(Deserialize)]
    struct Record {
        name: String,
        is_connected: bool,
        exclusion: Option<String>,
    }
    let records = fields.remove("machines").ok_or("it has no machines")?;
    let mut records: BTreeMap<MachineId, Record> = serde_json::from_value(records)?;
    records.remove(&MachineId::LEADER);
    let mut machines = BTreeMap::new();
    let mut removed = BTreeMap::new();
    for (id, Record { name, is_connected, exclusion }) in records {
        if let Some(reason) = exclusion {
            removed.insert(id, Removal { name, reason });
        } else if is_connected {
            machines.insert(id, name);
        }
    }
    fields.extend([("machines".into(), json!(machines)), ("removed".into(), json!(removed))]);
    Ok(fields)
}

impl OperatorRequest {
    /// Leaves it for the leader of the pool in `dir`. `machine` is a name or an ID. Returns whether
    /// the leader has applied it; one that does not run does so before it admits anybody.
    pub fn submit(self, dir: &Path, machine: &str) -> Result<bool, PoolError> {
        let status = LeaderStatus::read(dir)?;
        let id = status.find(machine)?;
        let path = |request: Self| dir.join(format!("{id}{}", request.suffix()));
        for earlier in Self::ALL {
            files::remove_file(&path(earlier))?;
        }
        files::replace(&path(self), &[])?;
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        while status.is_live() && files::exists(&path(self)) && Instant::now() < deadline {
            sleep(ANSWER_TIMEOUT / 100);
        }
        Ok(!files::exists(&path(self)))
    }

    fn parse(file: &str) -> Option<(Self, MachineId)> {
        Self::ALL.into_iter().find_map(|request| {
            let id = u32::from_str_radix(file.strip_suffix(request.suffix())?, 16).ok()?;
            (MachineId(id) != MachineId::LEADER).then_some((request, MachineId(id)))
        })
    }

    fn suffix(self) -> &'static str {
        match self {
            Self::Remove => ".remove",
            Self::Readmit => ".readmit",
        }
    }

    const ALL: [Self; 2] = [Self::Remove, Self::Readmit];
}

/// Keeps the pool's directory current.
pub(super) struct StatusWriter {
    shared: Arc<Shared>,
    pub dir: PathBuf,
    written: Option<LeaderStatus>,
    saved: Option<AccessList>,
}

impl StatusWriter {
    pub fn new(shared: Arc<Shared>, dir: &Path) -> Self {
        Self { shared, dir: dir.to_owned(), written: None, saved: None }
    }

    /// Applies the operator's requests, and saves who may join.
    pub fn update_access(&mut self) -> Result<(), PoolError> {
        let mut applied = Vec::new();
        for file in files::list_names(&self.dir)? {
            let Some((request, id)) = OperatorRequest::parse(&file) else { continue };
            let mut roster = lock(&self.shared.roster);
            if request == OperatorRequest::Remove {
                let name = roster.access.names().remove(&id).unwrap_or_else(|| id.to_string());
                self.shared.ban(&mut roster, id, &name, REMOVED);
            } else {
                roster.access.readmit(id);
                roster.failures.clear(id);
            }
            applied.push(file);
        }
        let access = lock(&self.shared.roster).access.clone();
        if self.saved.as_ref() != Some(&access) {
            files::restore_kept(&self.dir);
            access.save(&self.dir, self.shared.port.network.address())?;
            self.saved = Some(access);
        }
        for file in applied {
            // Applying it again does no harm.
            _ = std::fs::remove_file(self.dir.join(file));
        }
        Ok(())
    }

    /// Writes the status, if it has changed or is old.
    pub fn update_status(&mut self, has_stopped: bool) -> Result<(), Diagnostic> {
        let roster = lock(&self.shared.roster);
        let offers = roster.machines.iter().map(|entry| &entry.candidate.offer);
        let machines = BTreeMap::from_iter(offers.map(|it| (it.identity, it.name.clone())));
        let removed = roster.access.removed().clone();
        let mut away = roster.access.names();
        away.retain(|id, _| !machines.contains_key(id) && !removed.contains_key(id));
        let mut status = LeaderStatus {
            updated: self.written.as_ref().map_or(0, |written| written.updated),
            has_stopped,
            placement: roster.placement.clone(),
            machines,
            away,
            unreliable: roster.failures.unreliable(),
            removed,
        };
        drop(roster);
        let now = unix_time_s();
        if self.written.as_ref() != Some(&status) || now.abs_diff(status.updated) >= REFRESH_S {
            status.updated = now;
            files::restore_kept(&self.dir);
            FORMAT.write(&self.dir.join(FILE), &status)?;
            self.written = Some(status);
        }
        Ok(())
    }
}

fn unix_time_s() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs())
}

const FILE: &str = "machines.json";
const FORMAT: Format = Format::json(1, &[split_records]);
const REFRESH_S: u64 = 5;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const REMOVED: &str = "an operator has removed it";
