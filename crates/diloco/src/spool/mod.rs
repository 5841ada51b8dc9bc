//! The spool: the directory through which a node and its trainer communicate.
//!
//! The node writes what to train and to audit, and keeps the [`History`] here. The trainer writes
//! its update, results of replays, held-out loss, sample and heartbeat. It sees no key or socket.
//! Files are replaced atomically, so either side can crash or restart at any time, and no
//! timestamps are compared, so the two can run on different hosts of a network file system.

mod audit;
mod check;
mod dispute;
mod error;
mod heartbeat;
mod incident;
mod pool;
mod sample;
mod update;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

pub use check::{CheckOrders, CheckProgress};
pub use error::Error;
pub(crate) use heartbeat::Heartbeat;
pub use heartbeat::TrainerMonitor;
pub use incident::{IncidentKind, TrainerIncident};
use neuroshard_base::crypto::PeerId;
use neuroshard_base::diagnostic::OtherVersion;
use neuroshard_base::files;
use neuroshard_base::files::{DirLock, Storage};
use neuroshard_base::metrics::{MetricsRecord, SourceEvalRecord};
use neuroshard_protocol::participant::TrainingOrder;
pub use pool::{NextSize, PoolMachine, PoolStatus};
pub use sample::RoundSample;
use serde::Serialize;
use serde::de::DeserializeOwned;
pub use update::{SpooledUpdate, UpdateWork};

use crate::history::History;

/// A handle to a spool directory.
#[derive(Clone, Debug)]
pub struct Spool {
    dir: PathBuf,
    history: History,
    /// When this side last refreshed each directory that it reads.
    refreshed: Arc<Mutex<BTreeMap<PathBuf, Instant>>>,
}

impl Spool {
    /// The name of the history directory in a spool.
    pub const HISTORY: &str = "history";

    /// Opens or creates the spool in `dir`. Only its owner can access a new one.
    ///
    /// Fails with [`Error::Version`] if a node has marked it with another format version.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        check_version(dir)?;
        files::create_dir(&dir.join(AUDITS), OWNER_ONLY)?;
        let history = History::create(&dir.join(Self::HISTORY))?;
        let spool = Self { dir: dir.to_owned(), history, refreshed: Arc::default() };
        for dir in spool.dirs() {
            files::keep(&dir);
        }
        Ok(spool)
    }

    /// The spool in the directory `dir` of another machine. Only its history may be used.
    pub fn in_storage(storage: Storage, dir: &Path) -> Self {
        let history = History::in_storage(storage, &dir.join(Self::HISTORY));
        Self { dir: dir.to_owned(), history, refreshed: Arc::default() }
    }

    /// Lets the spool's group run trainers. Readers need to write too, to refresh their caches.
    pub fn share_with_group(&self) -> Result<(), Error> {
        Ok(self.dirs().try_for_each(|dir| files::grant(&dir, 0o070))?)
    }

    fn dirs(&self) -> impl Iterator<Item = PathBuf> {
        let own = [self.dir.clone(), self.dir.join(AUDITS), self.history.dir().to_owned()];
        own.into_iter().chain(self.history.parts())
    }

    /// Checks that no other user can modify the spool, except in a group-shared directory, because
    /// the node signs what it finds there. Write access to the parent would allow replacing it.
    pub fn check_permissions(&self) -> Result<(), Error> {
        let parent = self.dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));
        let (mask, change) =
            if files::is_group_shared(parent) { (0o007, "o-rwx") } else { (0o077, "go-rwx") };
        for (path, forbidden, change) in [(parent, 0o022, "go-w"), (&self.dir, mask, change)] {
            let found = files::metadata(path).map_err(files::Error::new("inspect", path))?;
            if found.mode() & forbidden != 0 {
                return Err(Error::OpenToOthers { path: path.to_owned(), change });
            }
        }
        Ok(())
    }

    /// Locks the spool for this process's trainer. Waits briefly for a previous trainer to exit,
    /// and passes its description to `notify`.
    pub fn lock(&self, notify: impl FnOnce(&str)) -> Result<DirLock, Error> {
        let taken = DirLock::take_within(&self.dir, LOCK_TIMEOUT, notify)?;
        taken.map_err(|held| Error::InUse { path: self.dir.clone(), owner: held.owner })
    }

    /// Writes the format version, and the key of the member that the trainer works for.
    pub fn write_member(&self, member: PeerId) -> Result<(), Error> {
        // It may have been a member before.
        files::remove_file(&self.dir.join(NO_MEMBER))?;
        for (name, text) in [(VERSION_FILE, VERSION.to_string()), (MEMBER, member.to_string())] {
            let path = self.dir.join(name);
            files::replace(&path, text.as_bytes())?;
            files::keep(&path);
        }
        Ok(())
    }

    /// Notifies the trainer that no further round will come, so that it releases its machines.
    pub fn end_membership(&self) -> Result<(), Error> {
        Ok(files::replace(&self.dir.join(NO_MEMBER), &[])?)
    }

    /// Whether the member has left the federation or was removed.
    pub fn has_membership_ended(&self) -> bool {
        self.refresh(&self.dir);
        files::metadata(&self.dir.join(NO_MEMBER)).is_ok()
    }

    /// The member's key, or `None` if the node has not started yet.
    pub fn member(&self) -> Option<PeerId> {
        self.refresh(&self.dir);
        files::read_to_string(&self.dir.join(MEMBER)).ok()?.parse().ok()
    }

    /// The closed rounds and snapshots that the node has. Reading the orders refreshes it.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Tells whoever starts the trainer whether the member has rounds to train. Unlike the training
    /// order, this also holds while the node catches up.
    pub fn write_has_rounds(&self, has_rounds: bool) -> Result<(), Error> {
        let path = self.dir.join(HAS_ROUNDS);
        write_json(&path, &has_rounds)?;
        files::keep(&path);
        Ok(())
    }

    /// Whether a trainer has rounds to train, spans to replay or a volunteer to check.
    pub fn needs_trainer(&self) -> Result<bool, Error> {
        Ok(self.read_orders(HAS_ROUNDS)?.unwrap_or(false)
            || !self.pending_audits()?.is_empty()
            || self.pending_check()?.is_some())
    }

    /// Tells the trainer what to train. `None`: nothing, while the node catches up.
    pub fn write_training_order(&self, order: Option<&TrainingOrder>) -> Result<(), Error> {
        write_json(&self.dir.join(TRAINING_ORDER), &order)
    }

    /// What to train. The history may lag behind the order while the node downloads updates.
    pub fn training_order(&self) -> Result<Option<TrainingOrder>, Error> {
        Ok(self.read_orders(TRAINING_ORDER)?.flatten())
    }

    /// Hands the node the newest held-out losses. Their step is the round after the weights.
    pub fn write_evaluation(&self, records: &[MetricsRecord]) {
        let path = self.dir.join(EVALUATION);
        files::optional(&path, || write_json(&path, &records));
    }

    /// Keeps a private member's loss on its own text. Its source is the path of that dataset.
    pub fn write_private_evaluation(&self, records: &[SourceEvalRecord]) {
        let path = self.dir.join(PRIVATE_EVALUATION);
        files::optional(&path, || write_json(&path, &records));
    }

    /// That loss, which only the `status` of the member's owner may read.
    pub fn private_evaluation(&self) -> Result<Vec<SourceEvalRecord>, Error> {
        Ok(read_json(&self.dir.join(PRIVATE_EVALUATION))?.unwrap_or_default())
    }

    /// The newest held-out losses, if any. The source of each is the hash of a corpus.
    pub fn evaluation(&self) -> Result<Vec<MetricsRecord>, Error> {
        Ok(read_json(&self.dir.join(EVALUATION))?.unwrap_or_default())
    }

    fn read_orders<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        self.refresh(&self.dir);
        // The trainer may have started before the node wrote its version.
        check_version(&self.dir)?;
        let orders = read_limited_json(&self.dir.join(name), MAX_ORDERS_BYTES)?;
        for dir in self.history.parts().iter() {
            self.refresh(dir);
        }
        Ok(orders)
    }

    /// Invalidates the client's cache of `dir`. A network file system may show another machine's
    /// files up to a minute late, unless the reader has modified the directory itself.
    fn refresh(&self, dir: &Path) {
        let mut last = self.refreshed.lock().unwrap_or_else(PoisonError::into_inner);
        if last.get(dir).is_some_and(|last| last.elapsed() < REFRESH_INTERVAL) {
            return;
        }
        last.insert(dir.to_owned(), Instant::now());
        touch(dir);
    }
}

/// Refuses a spool of another format version. Its orders would look damaged, so a trainer would
/// idle without a message until a dispute times out.
fn check_version(dir: &Path) -> Result<(), Error> {
    let path = dir.join(VERSION_FILE);
    let bytes = files::read_start(&path, MAX_VERSION_BYTES)?.unwrap_or_default();
    // Without a number, no node has started yet, or it will replace the damaged file.
    let found = String::from_utf8_lossy(&bytes).trim().parse().unwrap_or(VERSION);
    OtherVersion::check(found, VERSION).map_err(|versions| Error::Version { path, versions })
}

/// Modifies a directory, if it exists, by renaming a marker file in it.
fn touch(dir: &Path) {
    let [one, other] = [".reader-0", ".reader-1"].map(|name| dir.join(name));
    // The file has one of the two names. On a local disk nothing depends on it.
    if fs::rename(&one, &other).is_err() && fs::rename(&other, &one).is_err() {
        _ = File::create_new(&one);
    }
}

/// Replaces a file, unless it already has this value.
fn write_json(path: &Path, value: &impl Serialize) -> Result<(), Error> {
    // Serializing these types cannot fail.
    let text = serde_json::to_vec(value).unwrap_or_default();
    let is_current = files::read(path).is_ok_and(|old| old.as_ref() == Some(&text));
    if is_current { Ok(()) } else { Ok(files::replace(path, &text)?) }
}

/// Reads a file. `None` if it is absent or damaged; its writer then replaces it.
fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Error> {
    read_limited_json(path, MAX_JSON_BYTES)
}

fn read_limited_json<T: DeserializeOwned>(path: &Path, max_bytes: u64) -> Result<Option<T>, Error> {
    Ok(files::read_start(path, max_bytes)?.and_then(|text| serde_json::from_slice(&text).ok()))
}

/// The format version of the spool's files.
const VERSION: u64 = 2;
const MAX_VERSION_BYTES: u64 = 32;
const VERSION_FILE: &str = "version";
/// Holds a directory for each audit and each dispute, with its lock and its result.
const AUDITS: &str = "audits";
const PRIVATE_EVALUATION: &str = "private-evaluation.json";
const EVALUATION: &str = "evaluation.json";
const HAS_ROUNDS: &str = "has-rounds.json";
const MEMBER: &str = "member";
/// Exists once the membership has ended.
const NO_MEMBER: &str = "no-member";
const TRAINING_ORDER: &str = "training.json";
const OWNER_ONLY: u32 = 0o700;
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// How long a trainer waits for a previous one to exit.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Far above the losses of the longest round.
const MAX_JSON_BYTES: u64 = 1 << 24;
/// An unreadable order could get the member slashed, and a dispute about the longest span takes
/// 200 MB. Orders come from the member's own node, which has held them in memory.
const MAX_ORDERS_BYTES: u64 = u64::MAX;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use neuroshard_base::crypto::{Hash, SigningKey};
    use neuroshard_protocol::participant::AuditOrder;
    use neuroshard_protocol::{AuditFinding, SpanId, Testimony};

    use super::*;

    #[test]
    fn an_audit_is_claimed_once_and_ends_with_its_testimony() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::open(dir.path()).unwrap();
        let order = |first| {
            let span = SpanId { first, author: PeerId([7; 32]) };
            AuditOrder { span, end: first + 1, snapshot: 0, dispute: None }
        };
        spool.write_audit_orders(&[order(4), order(2)]).unwrap();
        let claim = || spool.claim_audit(|_| true).unwrap();
        let first = claim().unwrap();
        let second = claim().unwrap();
        assert_eq!((&first.order, &second.order), (&order(4), &order(2)));
        assert!(claim().is_none());
        let testimony = Testimony::new(
            Hash([1; 32]),
            PeerId([2; 32]),
            order(4).span,
            AuditFinding::Correct,
            &SigningKey::from_secret(&[3; 32]),
        );
        spool.write_testimony(&testimony).unwrap();
        drop((first, second));
        assert_eq!(claim().unwrap().order, order(2));
        assert_eq!(spool.testimonies().unwrap(), std::slice::from_ref(&testimony));
        spool.retain_audits(|span| span.first == 2).unwrap();
        // A replay that ends after its audit was withdrawn leaves nothing behind.
        spool.write_testimony(&testimony).unwrap();
        assert_eq!(spool.testimonies().unwrap(), []);
    }

    #[test]
    fn a_trainer_is_alive_while_its_heartbeat_changes() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::open(dir.path()).unwrap();
        let now = Instant::now();
        let mut monitor = TrainerMonitor::default();
        assert!(!monitor.poll(&spool, now).unwrap());
        let heartbeat = spool.start_heartbeat().unwrap();
        assert!(!monitor.poll(&spool, now).unwrap() && monitor.is_alive());
        heartbeat.set_training(true);
        while !monitor.poll(&spool, now).unwrap() {
            assert!(now.elapsed() < Duration::from_secs(60), "the change was not written");
            std::thread::sleep(Duration::from_millis(1));
        }
        // What a killed trainer leaves behind.
        let path = dir.path().join("heartbeat.json");
        let last_beat = fs::read(&path).unwrap();
        drop(heartbeat);
        assert!(!monitor.poll(&spool, now).unwrap() && !monitor.is_alive());
        fs::write(&path, last_beat).unwrap();
        for (seconds, is_alive) in [(1, true), (15, true), (25, false)] {
            let found = monitor.poll(&spool, now + Duration::from_secs(seconds)).unwrap();
            assert_eq!((found, monitor.is_alive()), (is_alive, is_alive));
        }
    }

    #[test]
    fn a_spool_of_another_version_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::open(dir.path()).unwrap();
        spool.write_member(PeerId([7; 32])).unwrap();
        Spool::open(dir.path()).unwrap();
        fs::write(dir.path().join(VERSION_FILE), "1").unwrap();
        let errors = [
            Spool::open(dir.path()).unwrap_err(),
            spool.training_order().unwrap_err(),
            spool.pending_audits().unwrap_err(),
        ];
        for error in errors {
            assert!(
                matches!(&error, Error::Version { versions, .. } if versions.found == 1),
                "{error}"
            );
        }
    }

    #[test]
    fn a_spool_is_for_one_user_and_one_trainer() {
        let dir = tempfile::tempdir().unwrap();
        let parent = dir.path().to_owned();
        let inside = dir.path().join("spool");
        let spool = Spool::open(&inside).unwrap();
        spool.check_permissions().unwrap();
        for (path, change) in [(parent, "go-w"), (inside, "go-rwx")] {
            let before = fs::metadata(&path).unwrap().permissions();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o775)).unwrap();
            let words = spool.check_permissions().unwrap_err().to_string();
            let command = format!("chmod {change} {}", path.display());
            assert!(words.contains(&command), "{words}");
            fs::set_permissions(&path, before).unwrap();
        }
        let _first = spool.lock(|_| ()).unwrap();
        assert!(DirLock::take(&spool.dir).unwrap().is_err());
    }
}
