//! [`HubDataset`]: the files of a dataset on the Hub.

use std::path::PathBuf;

use super::cache::Listing;
use super::download::check_free_space;
use super::environment::Environment;
use super::name::RepositoryKind;
use super::repository::Repository;
use super::server::HubServer;
use super::splits::{DataFile, DatasetSplit, find_split};
use super::{HubError, HubName};

/// One commit of a dataset, of which only the list of files need be here.
pub struct HubDataset {
    repository: Repository,
    listing: Listing,
}

impl HubDataset {
    /// Finds the commit that `name` stands for, and lists its files. If the server cannot be
    /// reached, it uses the commit that the cache has.
    ///
    /// # Errors
    /// If the dataset is missing or gated, or is neither in the cache nor within reach.
    pub fn open(name: &HubName) -> Result<Self, HubError> {
        Self::open_in(Environment::read(|variable| std::env::var(variable).ok())?, name)
    }

    pub(super) fn open_in(environment: Environment, name: &HubName) -> Result<Self, HubError> {
        let find_commit = |server: &HubServer| Ok(server.info(name.revision())?.commit);
        let repository = Repository::open(environment, RepositoryKind::Dataset, name, find_commit)?;
        let listing = repository.list()?.ok_or_else(|| repository.server.no_listing())?;
        Ok(Self { repository, listing })
    }

    /// `OWNER/DATASET@COMMIT`, which names these files forever.
    pub fn pinned_name(&self) -> HubName {
        self.repository.pinned_name()
    }

    /// The files of a split, as the library `datasets` would find them. `None` means the default.
    ///
    /// # Errors
    /// If there is no such subset or split, or no default. The error lists the choices. Also if the
    /// files have a format that cannot be read, or only a script knows them.
    pub fn split(
        &self,
        subset: Option<&str>,
        split: Option<&str>,
    ) -> Result<DatasetSplit, HubError> {
        Ok(find_split(self.repository.server.name.repository(), &self.listing, subset, split)?)
    }

    /// Downloads those of `files` that the cache lacks, and returns the paths of all.
    ///
    /// # Errors
    /// If they cannot be downloaded or stored.
    pub fn download(&self, files: &[DataFile]) -> Result<Vec<PathBuf>, HubError> {
        let Self { repository, .. } = self;
        let missing = Vec::from_iter(files.iter().filter(|file| !repository.has(&file.path)));
        // The first may have arrived in part, and is checked when it is continued.
        check_free_space(
            &repository.server,
            DataFile::total_bytes(missing.iter().skip(1).copied()),
        )?;
        for file in missing {
            if !repository.fetch(&file.path, file.size_bytes)? {
                return Err(repository.server.invalid(&file.path, "is listed, but missing"));
            }
        }
        repository.remember_revision();
        Ok(files.iter().map(|file| repository.dir().join(&file.path)).collect())
    }
}
