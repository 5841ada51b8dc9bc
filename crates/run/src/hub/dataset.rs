//! [`HubDataset`]: the files of a dataset on the Hub.

use std::path::PathBuf;

use neuroshard_data::{HubFiles, HubSource, InputEntry};

use super::cache::Listing;
use super::download::check_free_space;
use super::environment::Environment;
use super::name::RepositoryKind;
use super::repository::Repository;
use super::splits::{DatasetSplit, find_earlier_split, find_split};
use super::{HubError, HubName};

/// One commit of a dataset, of which only the list of files need be here.
pub struct HubDataset {
    repository: Repository,
    listing: Listing,
}

impl HubDataset {
    /// Finds the commit that `name` stands for, and lists its files. If the lookup fails, it
    /// uses the commit that the cache has.
    ///
    /// # Errors
    /// If the cache lacks the dataset, and the server does not supply it.
    pub fn open(name: &HubName) -> Result<Self, HubError> {
        Self::open_in(Environment::from_process(RepositoryKind::Dataset)?, name)
    }

    pub(super) fn open_in(environment: Environment, name: &HubName) -> Result<Self, HubError> {
        let repository = Repository::open(environment, RepositoryKind::Dataset, name)?;
        let listing = repository.list()?;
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

    /// The split that a recipe with these `inputs` has taken from `source`. A recipe does not say
    /// which rules chose its files, so those of earlier releases count if only they fit it. Either
    /// way the commit decides, and the recipe's author cannot pick files.
    ///
    /// # Errors
    /// As for [`Self::split`].
    pub fn recorded_split(
        &self,
        source: &HubSource,
        inputs: &[InputEntry],
    ) -> Result<DatasetSplit, HubError> {
        let fits = |split: &DatasetSplit| {
            let Some(first) = split.files.get(..source.files.count) else { return false };
            let is_whole_file =
                |it: &InputEntry| first.iter().any(|file| file.size_bytes == it.file.bytes);
            HubFiles::new(&Vec::from_iter(first.iter().map(|file| file.path.clone())))
                == source.files
                && (split.field.is_none() || !inputs.iter().all(is_whole_file))
        };
        let current = self.split(Some(&source.subset), Some(&source.split));
        if current.as_ref().is_ok_and(fits) {
            return current;
        }
        let earlier = find_earlier_split(&self.listing, &source.subset, &source.split);
        earlier.filter(fits).map_or(current, Ok)
    }

    /// Downloads those of `files` that the cache lacks, and returns the paths of all, or of their
    /// records in the [`field`](DatasetSplit::field). `check_first` can refuse them before the
    /// second arrives.
    ///
    /// # Errors
    /// If the commit does not have them, or they cannot be downloaded or stored.
    pub fn download<E: From<HubError>>(
        &self,
        files: &[String],
        field: Option<&str>,
        check_first: impl FnOnce(PathBuf) -> Result<(), E>,
    ) -> Result<Vec<PathBuf>, E> {
        let Self { repository, listing } = self;
        let absent = |file: &str| repository.server.invalid(file, "is missing");
        let size = |file: &String| listing.sizes.get(file).copied().ok_or_else(|| absent(file));
        // The first may have arrived in part, and its room is checked when it is continued.
        let missing = files.iter().filter(|file| !repository.has(file)).skip(1);
        check_free_space(&repository.server, missing.flat_map(size).fold(0, u64::saturating_add))?;
        let mut check_first = Some(check_first);
        let mut paths = Vec::new();
        for file in files {
            if !repository.fetch(file, size(file)?)? {
                return Err(absent(file).into());
            }
            let path = match field {
                Some(field) => repository.unpack_records(file, field)?,
                None => repository.dir().join(file),
            };
            if let Some(check) = check_first.take() {
                check(path.clone())?;
            }
            paths.push(path);
        }
        repository.remember_revision();
        Ok(paths)
    }
}
