//! Keeps a copy from being more readable than its sources.
//!
//! Only mode bits count, and only those of the copy's top directory are changed. Its files follow
//! the umask, since nobody reaches them without passing that directory.

use std::collections::{BTreeSet, HashSet};
use std::fs::{self, Metadata, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::dir::parent;
use super::{Error, create_dir, list_names, metadata, retry};

/// Who can read all of some files, apart from their owners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Readers {
    /// The groups to all of which a reader must belong. `None` if no group is enough.
    groups: Option<BTreeSet<u32>>,
}

impl Default for Readers {
    fn default() -> Self {
        Self::EVERYBODY
    }
}

impl Readers {
    pub const EVERYBODY: Self = Self { groups: Some(BTreeSet::new()) };
    pub const OWNER: Self = Self { groups: None };

    /// Who can read the files or directories `paths`, through the folders that they really are in.
    /// What cannot be inspected counts as private. Each path takes one `lstat`, and each folder is
    /// inspected once.
    pub fn from_paths(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> Self {
        let mut readers = Self::EVERYBODY;
        let mut folders = HashSet::new();
        for path in paths {
            if readers.add(path.as_ref(), &mut folders).is_none() || readers == Self::OWNER {
                return Self::OWNER;
            }
        }
        readers
    }

    /// Who can read the directory of a dataset or a model, and all its entries but hidden ones.
    pub fn from_dir(dir: &Path) -> Self {
        let Ok(names) = list_names(dir) else { return Self::OWNER };
        let entries = names.iter().filter(|name| !name.starts_with('.')).map(|name| dir.join(name));
        Self::from_paths(entries.chain([dir.to_owned()]))
    }

    /// Those who are among both.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self { groups: self.groups.zip(other.groups).map(|(own, other)| &own | &other) }
    }

    /// Creates the top directory of a copy, or [restricts](Self::restrict) the one that is there.
    /// Missing parents follow the umask.
    pub fn create_dir(&self, dir: &Path) -> Result<(), Error> {
        create_dir(parent(dir), 0o777)?;
        // Its group is known only once it exists.
        create_dir(dir, 0o777 & !self.denied_bits(|_| true))?;
        self.restrict(dir)
    }

    /// Closes the top directory of a copy to all others. It never adds a permission.
    pub fn restrict(&self, dir: &Path) -> Result<(), Error> {
        let found = metadata(dir).map_err(Error::new("inspect", dir))?;
        let is_required = |group| {
            let real = fs::canonicalize(dir).unwrap_or_default();
            let mut above = real.ancestors().skip(1).filter_map(|it| metadata(it).ok());
            group == found.gid() || above.any(|it| it.gid() == group && it.mode() & SEARCH == 0)
        };
        let mode = found.mode() & !self.denied_bits(is_required);
        if mode == found.mode() {
            return Ok(());
        }
        retry(dir, || fs::set_permissions(dir, Permissions::from_mode(mode)))
            .map_err(Error::new("keep other users out of", dir))
    }

    /// The bits that a copy must lack. Its group keeps access only if each group of the sources
    /// `is_required` to reach the copy, too.
    fn denied_bits(&self, is_required: impl Fn(u32) -> bool) -> u32 {
        match &self.groups {
            Some(groups) if groups.is_empty() => 0,
            Some(groups) if groups.iter().copied().all(is_required) => 0o007,
            _ => 0o077,
        }
    }

    /// `folders` are those that have been added.
    fn add(&mut self, path: &Path, folders: &mut HashSet<PathBuf>) -> Option<()> {
        let found = retry(path, || fs::symlink_metadata(path)).ok()?;
        let real = |path: &Path| retry(path, || fs::canonicalize(path)).ok();
        if found.is_symlink() {
            return self.add(&real(path)?, folders);
        }
        self.require(&found, READ);
        // Where a folder hides the names of its files, those may be all that protects them.
        let folder = if found.is_dir() { path } else { parent(path) };
        if !folders.contains(folder) {
            folders.insert(folder.to_owned());
            for (height, above) in real(folder)?.ancestors().enumerate() {
                let needed = if height == 0 { READ | SEARCH } else { SEARCH };
                self.require(&metadata(above).ok()?, needed);
            }
        }
        Some(())
    }

    /// Leaves those to whom a file or folder grants the `needed` bits.
    fn require(&mut self, found: &Metadata, needed: u32) {
        if found.mode() >> 3 & needed != needed {
            // Even if others have them: a copy's mode cannot exclude the members of another group.
            self.groups = None;
        } else if found.mode() & needed != needed
            && let Some(groups) = &mut self.groups
        {
            groups.insert(found.gid());
        }
    }
}

const READ: u32 = 0o4;
const SEARCH: u32 = 0o1;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    /// What `readers` leave of a directory in `dir` that was open to all.
    fn mode_of_copy(readers: &Readers, dir: &Path) -> u32 {
        let copy = dir.join("copy");
        fs::create_dir_all(&copy).unwrap();
        set_mode(&copy, 0o777);
        readers.create_dir(&copy).unwrap();
        metadata(&copy).unwrap().mode() & 0o777
    }

    #[test]
    fn a_copy_drops_what_a_file_or_its_folders_deny() {
        // TMPDIR may be private.
        let temp = tempfile::tempdir_in("/tmp").unwrap();
        let [outer, inner, text, link] =
            ["a", "a/b", "a/b/text", "link"].map(|name| temp.path().join(name));
        set_mode(temp.path(), 0o755);
        fs::create_dir_all(&inner).unwrap();
        fs::write(&text, "").unwrap();
        symlink(&text, &link).unwrap();
        for (modes, expected) in [
            ([0o755, 0o755, 0o644], 0o777),
            ([0o711, 0o755, 0o644], 0o777),
            ([0o755, 0o755, 0o640], 0o770),
            ([0o750, 0o755, 0o644], 0o770),
            ([0o755, 0o755, 0o600], 0o700),
            ([0o755, 0o755, 0o604], 0o700),
            ([0o755, 0o711, 0o644], 0o700),
            ([0o700, 0o755, 0o644], 0o700),
        ] {
            for (path, mode) in [&outer, &inner, &text].into_iter().zip(modes) {
                set_mode(path, mode);
            }
            let [by_name, by_link] = [&text, &link].map(|path| Readers::from_paths([path]));
            for readers in [by_name, by_link, Readers::from_dir(&inner)] {
                assert_eq!(mode_of_copy(&readers, temp.path()), expected, "{modes:?}");
            }
        }
        assert_eq!(Readers::from_paths([temp.path().join("missing")]), Readers::OWNER);
    }

    #[test]
    fn another_group_gets_nothing() {
        let temp = tempfile::tempdir().unwrap();
        let own = metadata(temp.path()).unwrap().gid();
        let group = |id| Readers { groups: Some(BTreeSet::from([id])) };
        assert_eq!(mode_of_copy(&group(own).and(Readers::EVERYBODY), temp.path()), 0o770);
        assert_eq!(mode_of_copy(&group(own + 1), temp.path()), 0o700);
        assert_eq!(mode_of_copy(&group(own).and(group(own + 1)), temp.path()), 0o700);
    }
}
