//! Who may join a pool, across restarts of its leader.
//!
//! A removed machine holds nothing that admits it, under any name (docs/internals/pools.md). So a
//! removal replaces the invitation. The other machines need no new one, because each has shown the
//! leader a secret of its own.

use std::collections::BTreeMap;
use std::path::Path;

use neuroshard_base::crypto::{Domain, Hash, PeerId, random_bytes};
use neuroshard_base::format::Format;
use neuroshard_base::{files, format};
use neuroshard_node::p2p::PeerAddress;
use serde::{Deserialize, Serialize};

use super::status::{LeaderStatus, Removal};
use super::{MachineId, PoolError, PoolInvitation};

/// The current invitation, the machines that have joined, and those that were removed.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AccessList {
    /// The leader's key. With another one, no invitation and no secret is valid.
    leader: PeerId,
    token: Hash,
    /// The last to have joined is last.
    known: Vec<KnownMachine>,
    removed: BTreeMap<MachineId, Removal>,
    /// Random, so that no machine can derive the next token from the one that it has.
    #[serde(skip)]
    seed: [u8; 32],
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct KnownMachine {
    id: MachineId,
    name: String,
    secret: Hash,
}

/// What a machine shows to be admitted.
#[derive(Clone, Copy)]
pub(super) struct Credentials {
    pub id: MachineId,
    /// That of its invitation.
    pub token: Hash,
    pub secret: Hash,
}

impl AccessList {
    /// Reads the list of the pool in `dir`, or begins one.
    pub fn open(dir: &Path, leader: PeerId) -> Result<Self, PoolError> {
        let seed = random_bytes().map_err(PoolError::System)?;
        let new = Self::new(leader, seed);
        let path = dir.join(FILE);
        match files::read(&path)?.map(|bytes| FORMAT.parse::<Self>(&bytes)) {
            Some(Ok(stored)) if stored.leader == leader => Ok(Self { seed, ..stored }),
            Some(Ok(stored)) => Ok(Self { removed: stored.removed, ..new }),
            Some(Err(error @ format::Error::Version(_))) => {
                Err(PoolError::State(error.in_file(&path)))
            }
            Some(Err(error)) => {
                let damage = error.in_file(&path).with_remedy(DAMAGE_REMEDY);
                let status = LeaderStatus::read(dir).map_err(|_| PoolError::State(damage))?;
                files::set_aside(&path)?;
                new.recover(dir, status.removed)
            }
            None => match LeaderStatus::read(dir) {
                Err(PoolError::State(why)) if why.is_from_other_release() => {
                    Err(PoolError::State(why))
                }
                status => new.recover(dir, status.map(|it| it.removed).unwrap_or_default()),
            },
        }
    }

    fn new(leader: PeerId, seed: [u8; 32]) -> Self {
        let token = Hash::digest(Domain::Invitation, &seed);
        Self { leader, token, known: Vec::new(), removed: BTreeMap::new(), seed }
    }

    /// Takes the removals of the status, and the token of the invitation in `dir`, which is the
    /// newest. Releases before 0.10 had only these two files.
    fn recover(self, dir: &Path, removed: BTreeMap<MachineId, Removal>) -> Result<Self, PoolError> {
        let text = files::read(&dir.join(INVITATION_FILE))?.unwrap_or_default();
        let invitation = PoolInvitation::from_text(&String::from_utf8_lossy(&text)).ok();
        let own = invitation.filter(|it| it.leader.peer == self.leader);
        Ok(Self { token: own.map_or(self.token, |it| it.token), removed, ..self })
    }

    /// Writes the list, and then the invitation to the leader at `address`.
    pub fn save(&self, dir: &Path, address: PeerAddress) -> Result<(), PoolError> {
        let list = FORMAT.to_text(self).map_err(PoolError::State)?;
        let invitation = format!("{}\n", self.invitation(address));
        for (name, text) in [(FILE, list), (INVITATION_FILE, invitation)] {
            let path = dir.join(name);
            files::replace_private(&path, text.as_bytes())?;
            // If a purge took these, no machine could rejoin after a restart.
            files::keep(&path);
        }
        Ok(())
    }

    pub fn invitation(&self, leader: PeerAddress) -> PoolInvitation {
        PoolInvitation { leader, token: self.token }
    }

    /// Why a machine may not join, if it may not.
    pub fn objection(&self, shown: &Credentials) -> Option<String> {
        let is_known = self.known.iter().any(|machine| machine.has(shown));
        if !is_known && !is_same_secret(self.token, shown.token) {
            return Some(UNINVITED.into());
        }
        self.refusal(shown.id)
    }

    /// Why this machine is refused, if it was removed.
    pub fn refusal(&self, id: MachineId) -> Option<String> {
        let Removal { reason, .. } = self.removed.get(&id)?;
        Some(format!("{reason}; the pool's operator can undo that with `neuroshard pool readmit`"))
    }

    /// Lets a machine that was admitted return without a current invitation.
    pub fn remember(&mut self, shown: &Credentials, name: &str) {
        self.known.retain(|machine| !machine.has(shown));
        self.known.push(KnownMachine { id: shown.id, name: name.into(), secret: shown.secret });
        self.known.drain(..self.known.len().saturating_sub(MAX_KNOWN));
    }

    /// Refuses a machine from now on, and revokes the invitation. Returns whether that is new.
    pub fn remove(&mut self, id: MachineId, removal: Removal) -> bool {
        let is_new = !self.removed.contains_key(&id);
        if is_new {
            self.removed.insert(id, removal);
            self.token = Hash::digest(Domain::Invitation, &[self.seed, self.token.0].concat());
        }
        is_new
    }

    pub fn readmit(&mut self, id: MachineId) {
        self.removed.remove(&id);
    }

    pub fn removed(&self) -> &BTreeMap<MachineId, Removal> {
        &self.removed
    }

    /// The names of the machines that have joined at some time.
    pub fn names(&self) -> BTreeMap<MachineId, String> {
        self.known.iter().map(|machine| (machine.id, machine.name.clone())).collect()
    }
}

impl KnownMachine {
    fn has(&self, shown: &Credentials) -> bool {
        self.id == shown.id && is_same_secret(self.secret, shown.secret)
    }
}

/// This takes constant time.
fn is_same_secret(own: Hash, shown: Hash) -> bool {
    blake3::Hash::from(own.0) == shown.0
}

const FILE: &str = "access.json";
const INVITATION_FILE: &str = "invitation";
const FORMAT: Format = Format::json(1, &[]);
/// A machine that is forgotten needs the current invitation.
const MAX_KNOWN: usize = 1024;
const UNINVITED: &str = "its invitation is not for this pool, or was revoked when a machine was \
                         removed; ask the pool's operator for the current one";
const DAMAGE_REMEDY: &str =
    "restore it from a backup, or remove it. Then repeat any `neuroshard pool remove` since";

#[cfg(test)]
mod tests {
    use std::fs;

    use neuroshard_base::diagnostic::Diagnose;

    use super::*;

    fn address() -> PeerAddress {
        PeerAddress { peer: PeerId::from_index(1), addresses: Vec::new() }
    }

    fn open(dir: &Path) -> Result<AccessList, PoolError> {
        AccessList::open(dir, address().peer)
    }

    fn removal() -> Removal {
        Removal { name: "laptop".into(), reason: "it is slow".into() }
    }

    /// A saved list, with a machine that stays and one that was removed.
    fn saved(dir: &Path) -> (AccessList, [Credentials; 2]) {
        let mut list = open(dir).unwrap();
        let token = list.token;
        let machines =
            [1, 2].map(|it| Credentials { id: MachineId(it), token, secret: Hash([it as u8; 32]) });
        for machine in &machines {
            assert_eq!(list.objection(machine), None);
            list.remember(machine, "a");
        }
        assert!(list.remove(machines[1].id, removal()));
        list.save(dir, address()).unwrap();
        (list, machines)
    }

    #[test]
    fn nothing_that_a_removed_machine_holds_admits_it() {
        let dir = tempfile::tempdir().unwrap();
        let (list, [staying, removed]) = saved(dir.path());
        for mut list in [list, open(dir.path()).unwrap()] {
            assert_eq!(list.objection(&staying), None);
            for token in [removed.token, list.token] {
                let objection = list.objection(&Credentials { token, ..removed }).unwrap();
                assert!(objection.contains("it is slow"), "{objection}");
            }
            for id in [staying.id, MachineId(3)] {
                assert_eq!(list.objection(&Credentials { id, ..removed }).unwrap(), UNINVITED);
            }
            let invited = Credentials { id: MachineId(3), token: list.token, ..removed };
            assert_eq!(list.objection(&invited), None);
            list.readmit(removed.id);
            assert_eq!(list.objection(&removed), None);
        }
    }

    #[test]
    fn a_new_key_revokes_everything_but_the_removals() {
        let dir = tempfile::tempdir().unwrap();
        let (old, [staying, removed]) = saved(dir.path());
        let list = AccessList::open(dir.path(), PeerId::from_index(2)).unwrap();
        assert!(list.objection(&Credentials { token: old.token, ..staying }).is_some());
        assert!(list.objection(&Credentials { token: list.token, ..removed }).is_some());
    }

    #[test]
    fn damage_undoes_no_removal() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        let (old, [_, removed]) = saved(dir.path());
        fs::write(path(FILE), r#"{"version": 2}"#).unwrap();
        assert!(open(dir.path()).err().unwrap().diagnose().is_from_other_release());
        fs::write(path(FILE), "{").unwrap();
        let error = open(dir.path()).err().unwrap().to_string();
        assert!(error.contains("access.json is damaged"), "{error}");

        // The status of the first release, which is also a redundant copy.
        let status = r#"{"version": 1, "updated": 1, "has_stopped": true, "placement": "",
            "machines": {"0": {"name": "host", "is_connected": true, "exclusion": null},
            "2": {"name": "laptop", "is_connected": false, "exclusion": "it is slow"}}}"#;
        fs::write(path("machines.json"), status).unwrap();
        // It is damaged, and then missing.
        for _ in 0..2 {
            let list = open(dir.path()).unwrap();
            assert!(list.token == old.token && list.removed == [(removed.id, removal())].into());
            assert_eq!(fs::read(path("access.json.damaged")).unwrap(), b"{");
        }
        fs::remove_file(path(INVITATION_FILE)).unwrap();
        assert!(![old.token, removed.token].contains(&open(dir.path()).unwrap().token));
    }
}
