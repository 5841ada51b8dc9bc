//! [`Repository`]: one commit of a model or a dataset, with one way to list its files and one way
//! to fetch them. Both ask the cache first.

use std::path::{Path, PathBuf};

use super::cache::{self, Listing, RepositoryCache};
use super::environment::Environment;
use super::name::RepositoryKind;
use super::server::HubServer;
use super::{HubError, HubName, download};
use crate::progress;

pub(super) struct Repository {
    pub server: HubServer,
    pub commit: String,
    cache: RepositoryCache,
    dir: PathBuf,
}

impl Repository {
    /// Finds the commit that `name` stands for. Unless the name has it, this asks the server.
    /// If that cannot be reached, it is the commit that the cache has.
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
                let cached = cache.commit_of(name.revision()).filter(|_| error.is_disconnection());
                let Some(commit) = cached else { return Err(error) };
                if let HubError::Unreachable { reason, .. }
                | HubError::Busy { status: reason, .. } = &error
                {
                    tracing::warn!("cannot check {name} for updates ({reason}); using the cache");
                }
                server.disconnection = Some(error);
                commit
            }
        };
        Ok(Self { dir: cache.snapshot(&commit), server, cache, commit })
    }

    /// The directory with the files that have been fetched. They are symbolic links.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// `OWNER/NAME@COMMIT`, which names these files forever.
    pub fn pinned_name(&self) -> HubName {
        HubName { revision: Some(self.commit.clone()), ..self.server.name.clone() }
    }

    /// All files of the commit. `None` from a mirror that does not list them.
    pub fn list(&self) -> Result<Option<Listing>, HubError> {
        if let Some(listing) = self.cache.listing(&self.commit) {
            return Ok(Some(listing));
        }
        let Some(sizes) = self.server.list(&self.commit)? else { return Ok(None) };
        let mut listing = Listing { sizes, ..Listing::default() };
        if self.server.kind == RepositoryKind::Dataset {
            listing.configs = self.server.info(&self.commit)?.card["configs"].clone();
        }
        // A read-only cache may have the files all the same.
        _ = self.cache.remember_listing(&self.commit, &listing);
        Ok(Some(listing))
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
        if let Some(_lock) = self.cache.lock_missing_blob(&remote.etag, notify)? {
            download::download(&self.server, file, &remote, &self.cache.blob(&remote.etag))?;
        }
        self.cache.link(&self.commit, file, &remote.etag)?;
        Ok(true)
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
