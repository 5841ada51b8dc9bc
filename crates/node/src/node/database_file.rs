//! Opens the database's file, also where the file system has no locks.

use std::fs::OpenOptions;
use std::path::Path;

use redb::backends::FileBackend;
use redb::{BackendError, Builder, Database, DatabaseError, StorageBackend, StorageError};
use rustix::io::Errno;

/// Opens or creates the database at `path`. NFS without its lock daemon refuses every lock, which
/// redb takes for a failure; the lock of the node's directory then protects the file alone.
pub(super) fn open_database(builder: &Builder, path: &Path) -> Result<Database, DatabaseError> {
    match builder.create(path) {
        Err(DatabaseError::Storage(StorageError::Io(error)))
            if Errno::from_io_error(&error) == Some(Errno::NOLCK) =>
        {
            let file = OpenOptions::new().read(true).write(true).open(path)?;
            builder.create_with_backend(Unlocked(FileBackend::new(file)))
        }
        created => created,
    }
}

/// A file without the optional locking methods.
#[derive(Debug)]
struct Unlocked(FileBackend);

impl StorageBackend for Unlocked {
    fn len(&self) -> Result<u64, BackendError> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.0.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.write(offset, data)
    }
}
