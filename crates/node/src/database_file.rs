//! The database's file, which outlasts transient errors and works without file locks.
//!
//! redb refuses all work after one I/O error, so errors are retried below it. A commit returns only
//! once it is durable, and the event loop waits for it: no vote is sent during an outage.

use std::fs::File;
use std::ops::Bound;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use neuroshard_base::files::{self, JournaledFile};
use redb::backends::FileBackend;
use redb::{BackendError, Builder, Database, DatabaseError, StorageBackend, StorageError};
use rustix::io::Errno;

/// Opens or creates the database at `path`. NFS without its lock daemon refuses every lock, which
/// redb takes for a failure; the lock of the node's directory then protects the file alone.
pub(crate) fn open_database(builder: &Builder, path: &Path) -> Result<Database, DatabaseError> {
    let open = |locks| {
        let file = Mutex::new(JournaledFile::open(path)?);
        builder.create_with_backend(DatabaseFile { file, locks })
    };
    files::retry(path, || {
        let file =
            File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        match open(Some(FileBackend::new(file))) {
            Err(DatabaseError::Storage(StorageError::Io(error)))
                if Errno::from_io_error(&error) == Some(Errno::NOLCK) =>
            {
                open(None)
            }
            opened => opened,
        }
    })
}

#[derive(Debug)]
struct DatabaseFile {
    file: Mutex<JournaledFile>,
    /// A second handle, which keeps redb's locks when `file` is opened again.
    locks: Option<FileBackend>,
}

impl DatabaseFile {
    fn file(&self) -> MutexGuard<'_, JournaledFile> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn locks(&self) -> Result<&FileBackend, BackendError> {
        self.locks.as_ref().ok_or(BackendError::Unsupported)
    }
}

impl StorageBackend for DatabaseFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file().size_bytes()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.file().read_exact_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut file = self.file();
        file.resize(len);
        Ok(file.flush()?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.file().sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut file = self.file();
        file.write_at(data, offset);
        Ok(file.flush()?)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.locks.as_ref().map_or(Ok(()), FileBackend::close)
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.locks()?.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.locks()?.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.locks()?.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.locks()?.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.locks()?.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.locks()?.query_lock_range(start, end)
    }
}
