//! The one place where the database's failures, and its panics, become errors that name its file.
//!
//! redb checks all pages when it opens a file, and then trusts them. It panics at one that is
//! damaged later, so every call goes through [`GuardedDatabase`].

use std::cell::Cell;
use std::io::ErrorKind;
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};
use std::sync::Once;

use neuroshard_base::files;
use redb::{Builder, Database, DatabaseError};

use super::Error;
use super::database_file::open_database;
use super::database_view::FileView;

/// An open database.
#[derive(Debug)]
pub(crate) struct GuardedDatabase {
    path: PathBuf,
    /// `None` only while it is dropped.
    database: Option<Database>,
}

impl GuardedDatabase {
    /// Opens or creates the database at `path`.
    pub fn open(path: &Path) -> Result<Self, Error> {
        if !files::exists(path) {
            // redb writes a new file in several steps, and calls one that lacks the last damaged.
            let draft = files::draft_path(path);
            files::remove_file(&draft)?;
            let created = Self::open_with(path, |builder| open_database(builder, &draft));
            drop(created.inspect_err(|_| _ = files::remove_file(&draft))?);
            files::rename(&draft, path).map_err(files::Error::new("create", path))?;
            files::sync_dir(path.parent().unwrap_or(path))?;
        }
        Self::open_with(path, |builder| open_database(builder, path))
    }

    /// Opens the database at `path`, but keeps all changes in memory, and takes no lock.
    pub fn open_view(path: &Path) -> Result<Self, Error> {
        Self::open_with(path, |builder| builder.create_with_backend(FileView::open(path)?))
    }

    fn open_with(
        path: &Path,
        open: impl FnOnce(&Builder) -> Result<Database, DatabaseError>,
    ) -> Result<Self, Error> {
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
        let database = guard(path, "open", || Ok(open(&builder)?))?;
        Ok(Self { path: path.to_owned(), database: Some(database) })
    }

    /// Runs `body`. `doing` is its verb, for an error.
    pub fn run<T>(
        &self,
        doing: &'static str,
        body: impl FnOnce(&Database) -> Result<T, redb::Error>,
    ) -> Result<T, Error> {
        let database = self.database.as_ref().ok_or(redb::Error::DatabaseClosed);
        guard(&self.path, doing, || body(database?))
    }

    /// The error for an entry that no node has written.
    pub fn damaged(&self, why: impl ToString) -> Error {
        Error::DamagedDatabase { path: self.path.clone(), why: why.to_string() }
    }
}

impl Drop for GuardedDatabase {
    /// Closing writes to the file. If that fails, the next open repairs it.
    fn drop(&mut self) {
        let database = self.database.take();
        _ = guard(&self.path, "close", || Ok(database.map(Database::close).transpose()?));
    }
}

fn guard<T>(
    path: &Path,
    doing: &'static str,
    body: impl FnOnce() -> Result<T, redb::Error>,
) -> Result<T, Error> {
    let damaged = |why: String| Error::DamagedDatabase { path: path.to_owned(), why };
    let outcome = catch_silently(body).ok_or_else(|| damaged("it has a corrupt page".into()))?;
    outcome.map_err(|error| match error {
        redb::Error::DatabaseAlreadyOpen => Error::InUse { path: path.to_owned() },
        redb::Error::Corrupted(why) => damaged(why),
        redb::Error::Io(source)
            if matches!(source.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) =>
        {
            damaged(source.to_string())
        }
        // redb leaves it out of the chain of causes.
        redb::Error::Io(source) => {
            Error::Store { path: path.to_owned(), doing, source: source.into() }
        }
        source => Error::Store { path: path.to_owned(), doing, source: source.into() },
    })
}

/// `None` if `body` panics. That panic is not printed, unlike those of other threads.
fn catch_silently<T>(body: impl FnOnce() -> T) -> Option<T> {
    thread_local!(static IS_SILENT: Cell<bool> = const { Cell::new(false) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IS_SILENT.get() {
                before(info);
            }
        }));
    });
    let was_silent = IS_SILENT.replace(true);
    let outcome = panic::catch_unwind(AssertUnwindSafe(body));
    IS_SILENT.set(was_silent);
    outcome.ok()
}

/// Old blocks are read only for block sync. Without a bound, the cache grows with the chain.
const CACHE_BYTES: usize = 8 << 20;
