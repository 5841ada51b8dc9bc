//! [`Repository`]: one commit of a model or a dataset, with one way to list its files and one way
//! to fetch them. Both ask the cache first.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::files;
use neuroshard_base::files::Readers;

use super::cache::{Listing, RepositoryCache};
use super::environment::Environment;
use super::name::RepositoryKind;
use super::server::HubServer;
use super::{HubError, HubName, cache, download};
use crate::progress;

pub(super) struct Repository {
    pub server: HubServer,
    pub commit: String,
    cache: RepositoryCache,
    dir: PathBuf,
    /// Asked before the first write, so that a complete cache needs no request.
    needs_token: OnceLock<bool>,
}

impl Repository {
    /// Finds the commit that `name` stands for. Unless the name has it, this asks the server.
    /// If that fails in any way, it is the commit that the cache has.
    pub fn open(
        environment: Environment,
        kind: RepositoryKind,
        name: &HubName,
    ) -> Result<Self, HubError> {
        let cache = RepositoryCache::new(&environment.cache, kind, name);
        let mut server = HubServer::new(environment, kind, name.clone());
        let found = name.commit().map_or_else(|| server.find_commit(), |it| Ok(it.to_lowercase()));
        let commit = match found {
            Ok(commit) => commit,
            Err(error) => {
                let Some(commit) = cache.commit_of(name.revision()) else { return Err(error) };
                if server.environment.offline.is_none() {
                    let cause = error.cause();
                    tracing::warn!("cannot check {name} for updates ({cause}); using the cache");
                }
                server.failure = Some(error);
                commit
            }
        };
        Ok(Self {
            dir: cache.snapshot(&commit),
            server,
            cache,
            commit,
            needs_token: OnceLock::new(),
        })
    }

    /// The directory with the files that have been fetched.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// `OWNER/NAME@COMMIT`, which names these files forever.
    pub fn pinned_name(&self) -> HubName {
        HubName { revision: Some(self.commit.clone()), ..self.server.name.clone() }
    }

    /// All files of the commit.
    pub fn list(&self) -> Result<Listing, HubError> {
        if let Some(listing) = self.cache.listing(&self.commit)? {
            return Ok(listing);
        }
        let mut listing = Listing { sizes: self.server.list(&self.commit)?, ..Listing::default() };
        if self.server.kind == RepositoryKind::Dataset {
            listing.configs = self.server.info(&self.commit)?.card["configs"].clone();
        }
        // A read-only cache may have the files all the same.
        _ = self.protect().and_then(|()| self.cache.remember_listing(&self.commit, &listing));
        Ok(listing)
    }

    pub fn has(&self, file: &str) -> bool {
        cache::is_file(&self.dir.join(file))
    }

    /// Puts `file` into the directory. Returns false if the commit has no such file.
    pub fn fetch(&self, file: &str, max_bytes: u64) -> Result<bool, HubError> {
        if self.has(file) {
            return Ok(true);
        }
        let Some(remote) = self.server.describe(&self.commit, file)? else { return Ok(false) };
        if remote.size_bytes > max_bytes {
            return Err(self.server.invalid(file, &format!("has more than {max_bytes} bytes")));
        }
        let notify = |owner: &str| {
            if remote.size_bytes >= download::MIN_REPORTED_BYTES {
                progress::note(format_args!("waiting for {owner} to download {file}"));
            }
        };
        self.protect()?;
        let uses_symlinks = self.server.environment.uses_symlinks;
        let blob = if uses_symlinks { self.cache.blob(&remote.etag) } else { self.dir.join(file) };
        if let Some(_lock) = self.cache.lock_missing(&blob, &remote.etag, notify)? {
            download::download(&self.server, file, &remote, &blob)?;
        }
        if uses_symlinks {
            self.cache.link(&self.commit, file, &remote.etag)?;
        }
        Ok(true)
    }

    /// Keeps what only the token's owner may download from the other users of the cache.
    fn protect(&self) -> Result<(), files::Error> {
        match self.needs_token.get_or_init(|| self.server.may_need_token(&self.commit)) {
            true => self.cache.restrict(&Readers::OWNER),
            false => Ok(()),
        }
    }

    /// The path of JSON Lines with the records that the fetched `file` has in its `field`.
    pub fn unpack_records(&self, file: &str, field: &str) -> Result<PathBuf, HubError> {
        let path = self.cache.records(&self.commit, field, file);
        if let Some(_lock) = self.cache.lock_missing(&path, "records", |_| ())? {
            let source = self.dir.join(file);
            Readers::from_paths([&source]).restrict(path.parent().unwrap_or(&path))?;
            let unpacked = neuroshard_data::unpack_records(&source, field, &path);
            unpacked.map_err(|error| error.diagnose())?;
        }
        Ok(path)
    }

    /// Makes this the commit that the name stands for without a network. Call it after fetching, so
    /// that an interrupted update leaves the previous commit in use.
    pub fn remember_revision(&self) {
        let name = &self.server.name;
        if name.commit().is_none() {
            // A read-only cache is still usable.
            _ = self.cache.remember_commit(name.revision(), &self.commit);
        }
    }
}
