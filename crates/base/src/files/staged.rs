//! The one writer of outputs: a draft with a fixed name, under a lock.
//!
//! The draft of `NAME` is the directory `.NAME.partial` beside it, and `.NAME.partial.lock` holds
//! its [`DirLock`]. An error or a signal removes both. After `kill -9`, the next writer does.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use super::dir::parent;
use super::temporary::{Temporary, without_removal};
use super::{
    DirLock, Error, create_dir, follow_link, if_found, locked, read_start, reject_link, remove_dir,
    rename, retry, sync_dir, write_new,
};

/// The draft of a directory. It is removed on drop unless published.
#[derive(Debug)]
pub struct StagedDir {
    dir: PathBuf,
    out: PathBuf,
    temporary: Mutex<Option<Temporary>>,
    _lock: DraftLock,
}

impl StagedDir {
    /// Creates an empty draft of `out`. Waits while another writer has one.
    pub fn create(out: &Path) -> Result<Self, Error> {
        loop {
            match Self::try_create(out) {
                Err(e) if e.source.kind() == io::ErrorKind::ResourceBusy => {
                    thread::sleep(POLL_PERIOD);
                }
                created => return created,
            }
        }
    }

    /// Like [`Self::create`], but fails if there is another writer.
    pub fn try_create(out: &Path) -> Result<Self, Error> {
        Self::resume(out)?.cleared(0o777)
    }

    /// Like [`Self::try_create`], but keeps what an earlier writer has left in the draft. That may
    /// be a stranger's, and hold symlinks.
    pub fn resume(out: &Path) -> Result<Self, Error> {
        let followed = follow_link(out);
        let mut name = OsString::from(".");
        name.push(followed.file_name().unwrap_or_default());
        name.push(".partial");
        let dir = followed.with_file_name(name);
        reject_link(&dir).map_err(Error::new("write", &dir))?;
        let _creating = Temporary::creating();
        let lock = DraftLock::take(dir.with_added_extension("lock"));
        let lock = lock.map_err(Error::new("write", out))?;
        let temporary = Mutex::new(Some(Temporary::new(&dir)));
        let staged = Self { dir, out: followed, temporary, _lock: lock };
        create_dir(&staged.dir, 0o777)?;
        Ok(staged)
    }

    fn cleared(self, mode: u32) -> Result<Self, Error> {
        let _creating = Temporary::creating();
        remove_dir(&self.dir)?;
        create_dir(&self.dir, mode)?;
        Ok(self)
    }

    /// The draft.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Writes and syncs a file in it.
    pub fn write(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        write_new(&self.dir.join(name), &[bytes])
    }

    /// Lets the draft outlast a signal, because it has work that is worth a [`Self::resume`].
    pub fn keep_on_signal(&self) {
        locked(&self.temporary).take();
    }

    /// Renames it to its destination. Fails if that is [occupied](super::is_occupied).
    pub fn publish(self) -> Result<(), Error> {
        sync_dir(&self.dir)?;
        let renamed = without_removal(|| rename(&self.dir, &self.out));
        renamed.map_err(Error::new("make", &self.out))?;
        sync_dir(parent(&self.out))
    }
}

impl Drop for StagedDir {
    fn drop(&mut self) {
        // After `publish` nothing is left; otherwise the original error matters more than this one.
        _ = fs::remove_dir_all(&self.dir);
    }
}

/// The draft of a file that the user has named. Create it before the work that fills it, so that a
/// refusal comes first.
#[derive(Debug)]
pub struct StagedFile {
    staged: StagedDir,
    is_same_kind: Option<KindTest>,
}

/// Tells from the first 64 KiB of a file whether it is of the kind that a command writes.
pub type KindTest = fn(&[u8]) -> bool;

impl StagedFile {
    /// The draft of `out`, which must not exist.
    pub fn create(out: &Path) -> Result<Self, Error> {
        Self::new(out, None)
    }

    /// The draft of `out`, which may also be an empty file, or one of the same kind.
    pub fn replacing(out: &Path, is_same_kind: KindTest) -> Result<Self, Error> {
        Self::new(out, Some(is_same_kind))
    }

    fn new(out: &Path, is_same_kind: Option<KindTest>) -> Result<Self, Error> {
        super::metadata(parent(out)).map_err(Error::new("write", out))?;
        check_destination(&follow_link(out), is_same_kind).map_err(Error::new("write", out))?;
        // Nobody else may swap the file, which can be a key.
        Ok(Self { staged: StagedDir::resume(out)?.cleared(0o755)?, is_same_kind })
    }

    /// Where to write the file, which does not exist yet.
    pub fn path(&self) -> PathBuf {
        self.staged.dir.join(self.staged.out.file_name().unwrap_or_default())
    }

    /// Writes the whole file, and publishes it.
    pub fn write(self, bytes: &[u8]) -> Result<(), Error> {
        self.write_with_mode(bytes, 0o666)
    }

    /// Like [`Self::write`], for a file that only its owner may read.
    pub fn write_private(self, bytes: &[u8]) -> Result<(), Error> {
        self.write_with_mode(bytes, 0o600)
    }

    fn write_with_mode(self, bytes: &[u8], mode: u32) -> Result<(), Error> {
        let path = self.path();
        let write = || {
            if_found(fs::remove_file(&path))?;
            let mut file = File::options().write(true).create_new(true).mode(mode).open(&path)?;
            file.write_all(bytes).and_then(|()| file.sync_all())
        };
        retry(&path, write).map_err(Error::new("write", &self.staged.out))?;
        self.publish()
    }

    /// Gives the synced file at [`Self::path`] its name, unless something that must not be replaced
    /// has taken that in the meantime.
    pub fn publish(self) -> Result<(), Error> {
        let draft = self.path();
        let out = &self.staged.out;
        let publish = || {
            // Unlike a rename, this fails if `out` exists. NFS may report failure after a success.
            if fs::hard_link(&draft, out).is_ok() || is_same_file(&draft, out) {
                return Ok(());
            }
            check_destination(out, self.is_same_kind).and_then(|()| rename(&draft, out))
        };
        without_removal(publish).map_err(Error::new("write", out))?;
        sync_dir(parent(out))
    }
}

fn check_destination(out: &Path, is_same_kind: Option<KindTest>) -> io::Result<()> {
    let Some(found) = retry(out, || if_found(out.symlink_metadata()))? else { return Ok(()) };
    let problem = match is_same_kind {
        Some(is_same_kind) if found.is_file() => {
            let start = read_start(out, KIND_BYTES).map_err(|error| error.source)?;
            if start.is_none_or(|start| start.is_empty() || is_same_kind(&start)) {
                return Ok(());
            }
            "it is a file of another kind"
        }
        Some(_) => "it exists and is not a regular file",
        None => "it exists",
    };
    let why = format!("{problem}; choose another path, or remove it");
    Err(io::Error::new(io::ErrorKind::AlreadyExists, why))
}

fn is_same_file(a: &Path, b: &Path) -> bool {
    let identity = |path: &Path| path.symlink_metadata().map(|it| (it.dev(), it.ino()));
    matches!((identity(a), identity(b)), (Ok(a), Ok(b)) if a == b)
}

/// A lock in a directory of its own, so that it is held until the draft has been renamed.
#[derive(Debug)]
struct DraftLock {
    dir: PathBuf,
    held: Option<(Temporary, DirLock)>,
}

impl DraftLock {
    fn take(dir: PathBuf) -> io::Result<Self> {
        reject_link(&dir)?;
        let mut this = Self { dir, held: None };
        for attempt in 1.. {
            create_dir(&this.dir, 0o777).map_err(|error| error.source)?;
            match DirLock::take(&this.dir).map_err(|error| error.source) {
                // The last holder has just removed the directory.
                Err(e) if e.kind() == io::ErrorKind::NotFound && attempt < MAX_ATTEMPTS => {}
                taken => {
                    let lock = taken?.map_err(|holder| {
                        let why = format!("{} is writing it; wait for it to finish", holder.owner);
                        io::Error::new(io::ErrorKind::ResourceBusy, why)
                    })?;
                    lock.allow_removal();
                    this.held = Some((Temporary::new(&this.dir), lock));
                    break;
                }
            }
        }
        Ok(this)
    }
}

impl Drop for DraftLock {
    fn drop(&mut self) {
        if let Some((_temporary, lock)) = self.held.take() {
            let file = lock.path().to_owned();
            // NFS cannot remove a file that is open.
            drop(lock);
            _ = fs::remove_file(file);
        }
        // This fails if another writer has the lock.
        _ = fs::remove_dir(&self.dir);
    }
}

const KIND_BYTES: u64 = 64 << 10;
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// An attempt fails only if another writer has finished.
const MAX_ATTEMPTS: usize = 100;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::files::{is_occupied, list_names};

    #[test]
    fn dir_creation_is_atomic() {
        let temp = tempfile::tempdir().unwrap();
        let out = temp.path().join("model");
        assert!(!is_occupied(&out).unwrap());
        let staged = StagedDir::create(&out).unwrap();
        staged.write("a", b"b").unwrap();
        assert!(staged.write("a", b"c").is_err());
        drop(staged);
        assert!(list_names(temp.path()).unwrap().is_empty());

        fs::create_dir(&out).unwrap();
        assert!(!is_occupied(&out).unwrap());
        let staged = StagedDir::create(&out).unwrap();
        staged.write("a", b"b").unwrap();
        staged.publish().unwrap();
        assert_eq!(list_names(&out).unwrap(), ["a"]);
        assert_eq!(list_names(temp.path()).unwrap(), ["model"]);

        for occupied in [&out, &out.join("a"), Path::new("/")] {
            assert!(is_occupied(occupied).unwrap(), "{}", occupied.display());
        }
        // It does not replace a directory created in the meantime.
        let staged = StagedDir::create(&out).unwrap();
        assert!(staged.publish().is_err());
        assert_eq!(fs::read(out.join("a")).unwrap(), b"b");
    }

    #[test]
    fn a_draft_has_one_writer_at_a_time() {
        let temp = tempfile::tempdir().unwrap();
        let out = temp.path().join("out");
        let first = StagedDir::create(&out).unwrap();
        first.write("a", b"").unwrap();
        let refused = StagedDir::try_create(&out).unwrap_err();
        assert_eq!(refused.source.kind(), io::ErrorKind::ResourceBusy);
        assert_eq!(list_names(first.dir()).unwrap(), ["a"]);
        let write = || StagedDir::create(&out).unwrap().write("a", b"").unwrap();
        thread::scope(|scope| {
            _ = [0; 4].map(|_| scope.spawn(write));
            drop(first);
        });
        assert!(list_names(temp.path()).unwrap().is_empty());
    }

    #[test]
    fn leftovers_are_removed_and_their_symlinks_are_not_followed() {
        let temp = tempfile::tempdir().unwrap();
        let [out, draft, lock, other] =
            ["out", ".out.partial", ".out.partial.lock", ".ssh"].map(|name| temp.path().join(name));
        fs::create_dir(&other).unwrap();
        fs::write(other.join("key"), "").unwrap();
        for link in [&draft, &lock] {
            symlink(&other, link).unwrap();
            assert!(StagedDir::create(&out).is_err());
            fs::remove_file(link).unwrap();
        }
        fs::create_dir(&draft).unwrap();
        symlink(&other, draft.join("a")).unwrap();
        assert!(list_names(StagedDir::create(&out).unwrap().dir()).unwrap().is_empty());
        assert_eq!(list_names(temp.path()).unwrap(), [".ssh"]);
        assert_eq!(list_names(&other).unwrap(), ["key"]);
    }

    #[test]
    fn a_file_replaces_only_its_own_kind() {
        let temp = tempfile::tempdir().unwrap();
        let out = temp.path().join("out");
        let stage = || StagedFile::replacing(&out, |start| start.starts_with(b"page"));
        fs::write(&out, "").unwrap();
        assert!(StagedFile::create(&out).is_err());
        for text in ["page 1", "page 2", "a key"] {
            stage().unwrap().write(text.as_bytes()).unwrap();
        }
        assert!(stage().is_err());
        // Nor does it replace what has appeared since it was staged.
        for stage in [&stage as &dyn Fn() -> _, &|| StagedFile::create(&out)] {
            fs::remove_file(&out).unwrap();
            let staged = stage().unwrap();
            fs::write(&out, "a key").unwrap();
            assert!(staged.write(b"page").is_err());
        }
        assert_eq!(fs::read(&out).unwrap(), b"a key");
        assert_eq!(list_names(temp.path()).unwrap(), ["out"]);
    }
}
