//! [`HubDataset`]: the files of a dataset on the Hub.

use std::path::PathBuf;

use super::cache::Listing;
use super::download::check_free_space;
use super::environment::Environment;
use super::name::RepositoryKind;
use super::repository::Repository;
use super::splits::{DatasetSplit, find_split};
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
        let repository = Repository::open(environment, RepositoryKind::Dataset, name)?;
        let listing = repository.list()?.ok_or_else(|| repository.server.no_listing())?;
        Ok(Self { repository, listing })
    }

    pub fn commit(&self) -> &str {
        &self.repository.commit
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

    /// Downloads those of `files` that the cache lacks, and returns the paths of all. `check_first`
    /// can refuse them before the second arrives.
    ///
    /// # Errors
    /// If the commit does not have them, or they cannot be downloaded or stored.
    pub fn download<E: From<HubError>>(
        &self,
        files: &[String],
        check_first: impl FnOnce(PathBuf) -> Result<(), E>,
    ) -> Result<Vec<PathBuf>, E> {
        let Self { repository, listing } = self;
        let absent = |file: &str| repository.server.invalid(file, "is missing");
        let size = |file: &String| listing.sizes.get(file).copied().ok_or_else(|| absent(file));
        // The first may have arrived in part, and its room is checked when it is continued.
        let missing = files.iter().filter(|file| !repository.has(file)).skip(1);
        check_free_space(&repository.server, missing.flat_map(size).fold(0, u64::saturating_add))?;
        let mut check_first = Some(check_first);
        for file in files {
            if !repository.fetch(file, size(file)?)? {
                return Err(absent(file).into());
            }
            if let Some(check) = check_first.take() {
                check(repository.dir().join(file))?;
            }
        }
        repository.remember_revision();
        Ok(files.iter().map(|file| repository.dir().join(file)).collect())
    }
}
