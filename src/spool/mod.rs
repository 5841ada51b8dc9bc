//! The spool: the directory through which a node and its trainer communicate.
//!
//! The trainer writes its updates, and the node writes the outer state after every exchange. Files
//! are written atomically (temporary name, sync, rename) and never modified, so either side can
//! crash or restart at any time. The trainer never sees a key or a socket.

mod audit;
mod error;
mod file;

pub use audit::{AuditOrder, StateBefore};
pub use error::Error;
pub use file::{ExchangeResult, UpdateFate, UpdateWork};

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, path};

use crate::crypto::PeerId;
use crate::diloco::StepAssignment;
use crate::files;
use crate::files::DirLock;
use file::HEADER_ROOM;

/// A handle to a spool directory.
#[derive(Clone, Debug)]
pub struct Spool {
    dir: PathBuf,
    /// When this side last refreshed each directory that it reads.
    refreshed: Arc<Mutex<BTreeMap<PathBuf, Instant>>>,
}

impl Spool {
    /// Opens or creates the spool in `dir`. Only its owner can access it.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        for part in [UPDATES, RESULTS, AUDITS] {
            files::create_dir(&dir.join(part), OWNER_ONLY)?;
        }
        Ok(Self { dir: dir.to_owned(), refreshed: Arc::default() })
    }

    /// Checks that no other user can modify the spool, because the node signs what it finds there.
    /// Write access to the parent directory would allow replacing the spool.
    pub fn check_permissions(&self) -> Result<(), Error> {
        let parent = self.dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));
        for (path, forbidden, change) in [(parent, 0o022, "go-w"), (&self.dir, 0o077, "go-rwx")] {
            let found = fs::metadata(path).map_err(files::Error::new("inspect", path))?;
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

    /// Writes the key of the member that the trainer works for.
    pub fn write_member(&self, member: PeerId) -> Result<(), Error> {
        // It may have been a member before.
        _ = fs::remove_file(self.dir.join(NO_MEMBER));
        Ok(files::replace(&self.dir.join(MEMBER), member.to_string().as_bytes())?)
    }

    /// Notifies the trainer that no further round will come, so that it releases its machines.
    pub fn end_membership(&self) -> Result<(), Error> {
        Ok(files::replace(&self.dir.join(NO_MEMBER), &[])?)
    }

    /// Whether the member has left the federation or was ejected.
    pub fn has_membership_ended(&self) -> bool {
        self.refresh(&self.dir);
        self.dir.join(NO_MEMBER).exists()
    }

    /// The member's key, or `None` if the node has not started yet.
    pub fn member(&self) -> Option<PeerId> {
        self.refresh(&self.dir);
        fs::read_to_string(self.dir.join(MEMBER)).ok()?.parse().ok()
    }

    /// Records for the node where the trainer keeps its states, which other members may want to
    /// audit.
    pub fn write_trainer_dir(&self, dir: &Path) -> Result<(), Error> {
        let dir = path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        Ok(files::replace(&self.dir.join(TRAINER_DIR), dir.as_os_str().as_bytes())?)
    }

    /// Where the trainer keeps its states. `None` if there was none yet.
    pub fn trainer_dir(&self) -> Option<PathBuf> {
        let name = fs::read(self.dir.join(TRAINER_DIR)).ok()?;
        Some(OsString::from_vec(name).into())
    }

    /// Writes the trainer's update for an exchange. Idempotent.
    pub fn write_update(
        &self,
        exchange: u64,
        work: &UpdateWork,
        bytes: &[u8],
    ) -> Result<(), Error> {
        let path = self.path(UPDATES, exchange);
        if path.exists() { Ok(()) } else { Ok(files::replace(&path, &work.to_file(bytes))?) }
    }

    /// Reads the trainer's update for an exchange, if there is one. It has at most `max_bytes`. A
    /// damaged one is removed.
    pub fn read_update(
        &self,
        exchange: u64,
        max_bytes: u64,
    ) -> Result<Option<(UpdateWork, Vec<u8>)>, Error> {
        let path = self.path(UPDATES, exchange);
        let Some(file) = read(&path, max_bytes + HEADER_ROOM)? else { return Ok(None) };
        Ok(UpdateWork::from_file(&file).or_else(|| discard(&path)))
    }

    /// The exchanges for which the trainer has an update, ascending.
    pub fn updates(&self) -> Result<Vec<u64>, Error> {
        self.refresh(&self.dir.join(UPDATES));
        numbers(&self.dir.join(UPDATES))
    }

    /// Writes the result of an exchange.
    pub fn write_result(&self, exchange: u64, result: &ExchangeResult) -> Result<(), Error> {
        Ok(files::replace(&self.path(RESULTS, exchange), &result.to_file())?)
    }

    /// Reads the result of an exchange for a fragment of `elements` weights, if there is one. A
    /// damaged result is removed.
    pub fn read_result(
        &self,
        exchange: u64,
        elements: usize,
    ) -> Result<Option<ExchangeResult>, Error> {
        let path = self.path(RESULTS, exchange);
        let Some(file) = read(&path, 4 * elements as u64 + HEADER_ROOM)? else { return Ok(None) };
        match ExchangeResult::from_file(&file) {
            Some(result) if result.outer.weights().len() != elements => {
                Err(Error::Damaged { path, what: "it belongs to another model" })
            }
            Some(result) => Ok(Some(result)),
            None => Ok(discard(&path)),
        }
    }

    /// What became of the trainer's own update in an exchange. `None` if the result is not there.
    pub fn fate(&self, exchange: u64) -> Result<Option<UpdateFate>, Error> {
        let path = self.path(RESULTS, exchange);
        let Some(file) = files::open(&path)? else { return Ok(None) };
        let mut start = Vec::new();
        let read = file.take(HEADER_ROOM).read_to_end(&mut start);
        read.map_err(|error| files::Error::new("read", &path)(error))?;
        Ok(ExchangeResult::fate_in(&start))
    }

    /// The exchanges whose results are known, ascending.
    pub fn results(&self) -> Result<Vec<u64>, Error> {
        self.refresh(&self.dir.join(RESULTS));
        numbers(&self.dir.join(RESULTS))
    }

    /// The latest completed exchange of `fragment`, in a model with `fragments` fragments.
    pub fn newest(&self, fragment: usize, fragments: usize) -> Result<Option<u64>, Error> {
        let (fragment, fragments) = (fragment as u64, fragments as u64);
        let results = self.results()?;
        Ok(results.into_iter().rev().find(|exchange| exchange % fragments == fragment))
    }

    /// Writes the trainer's data assignments, by round.
    pub fn write_assignments(&self, rounds: &BTreeMap<u64, StepAssignment>) -> Result<(), Error> {
        let text = serde_json::to_vec(rounds).unwrap_or_default();
        Ok(files::replace(&self.dir.join(ASSIGNMENTS), &text)?)
    }

    /// The trainer's data in the round that starts at inner step `since`. `None` if not yet known.
    pub fn assignment(&self, round: u64, since: u64) -> Result<Option<StepAssignment>, Error> {
        let path = self.dir.join(ASSIGNMENTS);
        let Some(text) = read(&path, MAX_ASSIGNMENTS_BYTES)? else { return Ok(None) };
        let Ok(rounds) = serde_json::from_slice::<BTreeMap<u64, StepAssignment>>(&text) else {
            return Ok(discard(&path));
        };
        // The update of a trainer that is far behind does not count, so any data will do.
        let found = rounds.range(round..).next();
        Ok(found.map(|(_, &assignment)| StepAssignment { since, ..assignment }))
    }

    /// Writes the exchanges after which the model has grown.
    pub fn write_growths(&self, exchanges: &[u64]) -> Result<(), Error> {
        if self.growths().is_ok_and(|known| known == exchanges) {
            return Ok(());
        }
        let text = serde_json::to_vec(exchanges).unwrap_or_default();
        Ok(files::replace(&self.dir.join(GROWTHS), &text)?)
    }

    /// The exchanges after which the model has grown, ascending.
    pub fn growths(&self) -> Result<Vec<u64>, Error> {
        self.refresh(&self.dir);
        let path = self.dir.join(GROWTHS);
        let Some(text) = read(&path, MAX_ASSIGNMENTS_BYTES)? else { return Ok(Vec::new()) };
        match serde_json::from_slice(&text) {
            Ok(exchanges) => Ok(exchanges),
            Err(_) => {
                Err(Error::Damaged { path, what: "the node writes it again after the next round" })
            }
        }
    }

    /// How often the model has grown when an exchange is over.
    pub fn size_after(&self, exchange: u64) -> Result<usize, Error> {
        Ok(self.growths()?.into_iter().filter(|growth| *growth <= exchange).count())
    }

    /// How often the model has grown as of the latest result.
    pub fn newest_size(&self) -> Result<usize, Error> {
        self.results()?.last().map_or(Ok(0), |newest| self.size_after(*newest))
    }

    /// Removes what belongs to exchanges before this one.
    pub fn forget_before(&self, exchange: u64) -> Result<(), Error> {
        for part in [UPDATES, RESULTS] {
            let old = numbers(&self.dir.join(part))?.into_iter().filter(|&n| n < exchange);
            for number in old {
                // Another process may have removed it.
                let _ = fs::remove_file(self.path(part, number));
            }
        }
        Ok(())
    }

    /// The directory with audit orders and the states that they need.
    fn audits(&self) -> PathBuf {
        self.dir.join(AUDITS)
    }

    fn path(&self, part: &str, exchange: u64) -> PathBuf {
        self.dir.join(part).join(format!("{exchange:012}"))
    }

    /// Invalidates the client's cache of `dir`. A network file system may show another machine's
    /// files up to a minute late, unless the reader has modified the directory itself.
    fn refresh(&self, dir: &Path) {
        let mut last = self.refreshed.lock().unwrap_or_else(PoisonError::into_inner);
        if last.get(dir).is_some_and(|last| last.elapsed() < REFRESH_INTERVAL) {
            return;
        }
        last.insert(dir.to_owned(), Instant::now());
        let [one, other] = [".reader-0", ".reader-1"].map(|name| dir.join(name));
        // The file has one of the two names. On a local disk nothing depends on it.
        if fs::rename(&one, &other).is_err() && fs::rename(&other, &one).is_err() {
            _ = File::create(&one);
        }
    }
}

/// The files of a directory whose names are numbers, ascending.
fn numbers(dir: &Path) -> Result<Vec<u64>, Error> {
    let names = files::list_names(dir)?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| name.parse().ok()).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Removes a damaged file so that it can be written again. An exchange can end without it.
fn discard<T>(path: &Path) -> Option<T> {
    tracing::warn!("{} is damaged and was removed", path.display());
    // A failed removal is retried on the next read.
    _ = fs::remove_file(path);
    None
}

/// Reads a file of at most `max_bytes`. `None` if it does not exist.
fn read(path: &Path, max_bytes: u64) -> Result<Option<Vec<u8>>, Error> {
    let Some(file) = files::open(path)? else { return Ok(None) };
    let mut bytes = Vec::new();
    let read = file.take(max_bytes + 1).read_to_end(&mut bytes);
    read.map_err(|error| files::Error::new("read", path)(error))?;
    Ok(if bytes.len() as u64 > max_bytes { discard(path) } else { Some(bytes) })
}

/// The directory that the trainer writes.
const UPDATES: &str = "updates";
/// The directory that the node writes.
const RESULTS: &str = "results";
/// The directory for audits; see `audit`.
const AUDITS: &str = "audits";
const MEMBER: &str = "member";
/// Exists once the membership has ended.
const NO_MEMBER: &str = "no-member";
/// The file with the directory where the trainer keeps its states.
const TRAINER_DIR: &str = "trainer-folder";
const OWNER_ONLY: u32 = 0o700;
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// How long a trainer waits for a previous one, which may be saving its state.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const ASSIGNMENTS: &str = "assignments.json";
const GROWTHS: &str = "growths.json";
/// An upper bound on the size of either list.
const MAX_ASSIGNMENTS_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::diloco::{OuterState, OuterStepStats};

    fn result(round: u64, weights: Vec<f32>) -> ExchangeResult {
        let moved = OuterStepStats { aggregate_lag1: Some(-0.25), ..OuterStepStats::NONE };
        let outer = Arc::new(OuterState::from_parts(round, weights, Vec::new()));
        ExchangeResult { outer, moved, fate: UpdateFate::Counted }
    }

    #[test]
    fn each_side_finds_what_the_other_wrote() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::open(dir.path()).unwrap();
        assert_eq!((spool.member(), spool.results().unwrap()), (None, vec![]));
        let work = UpdateWork { steps: 10, batches: 20, computed_ms: 900, ..UpdateWork::default() };
        spool.write_update(7, &work, b"update").unwrap();
        spool.write_update(7, &work, b"another one").unwrap();
        assert_eq!(spool.updates().unwrap(), [7]);
        assert_eq!(spool.read_update(7, 6).unwrap(), Some((work, b"update".to_vec())));
        assert_eq!(spool.read_update(8, 6).unwrap(), None);
        let written = result(8, vec![1.5, -0.0, f32::MIN_POSITIVE]);
        spool.write_result(7, &written).unwrap();
        assert_eq!(spool.read_result(7, 3).unwrap(), Some(written));
        assert_eq!(spool.results().unwrap(), [7]);
        spool.forget_before(8).unwrap();
        assert_eq!((spool.updates().unwrap(), spool.results().unwrap()), (vec![], vec![]));
    }

    #[test]
    fn a_late_trainer_reads_the_data_of_a_later_round() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::open(dir.path()).unwrap();
        assert_eq!(spool.assignment(0, 0).unwrap(), None);
        let assignment = |first| StepAssignment { first, batches: 2, ..StepAssignment::new(1, 3) };
        spool.write_assignments(&[(4, assignment(40)), (5, assignment(50))].into()).unwrap();
        let first = |round| spool.assignment(round, 7).unwrap().map(|a| (a.first, a.since));
        assert_eq!([2, 4, 5, 6].map(first), [Some((40, 7)), Some((40, 7)), Some((50, 7)), None]);
        assert_eq!(spool.assignment(4, 7).unwrap().map(|a| a.batches), Some(2));
    }

    #[test]
    fn damaged_files_are_removed_and_foreign_ones_refused() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::open(dir.path()).unwrap();
        spool.write_result(1, &result(2, vec![1.0; 4])).unwrap();
        let path = spool.path(RESULTS, 1);
        let whole = fs::read(&path).unwrap();
        for length in 0..whole.len() {
            fs::write(&path, &whole[..length]).unwrap();
            assert_eq!(spool.read_result(1, 4).unwrap(), None, "{length} bytes");
            assert!(!path.exists());
        }
        fs::write(&path, &whole).unwrap();
        assert!(spool.read_result(1, 5).unwrap_err().to_string().contains("another model"));
        let update = spool.path(UPDATES, 1);
        // An oversized update, and a malformed one.
        for max_bytes in [100, 5000] {
            fs::write(&update, vec![0; 5000]).unwrap();
            assert_eq!(spool.read_update(1, max_bytes).unwrap(), None);
            assert!(!update.exists());
        }
    }

    #[test]
    fn a_spool_is_for_one_user_and_one_trainer() {
        let dir = tempfile::tempdir().unwrap();
        let (parent, inside) = (dir.path().to_owned(), dir.path().join("spool"));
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
        assert!(DirLock::take(&spool.dir, "another").unwrap().is_err());
    }
}
