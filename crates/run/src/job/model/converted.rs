//! [`ConvertedRun`]: a temporary place for a model that must be written as a run.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use neuroshard_base::files;
use neuroshard_base::files::{DirLock, Readers, Temporary};

/// A hidden directory for a run, which only its owner can read, and which is removed on drop.
///
/// It lies in a directory that is meant for large files, because /tmp is often small, and is not
/// shared between hosts. If the process is killed, the next conversion there removes it.
#[derive(Debug)]
pub struct ConvertedRun {
    dir: PathBuf,
    lock: Option<DirLock>,
    /// Whether the directory around it was created for it.
    has_new_parent: bool,
    _temporary: Option<Temporary>,
}

impl ConvertedRun {
    /// Reserves a place in `parent`.
    pub fn create_in(parent: &Path) -> Result<Self, files::Error> {
        Self::remove_abandoned(parent);
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let dir = parent.join(format!("{PREFIX}{}-{:x}", std::process::id(), now.as_nanos()));
        let _creating = Temporary::creating();
        let _temporary = Some(Temporary::new(&dir));
        let mut this = Self { dir, lock: None, has_new_parent: !parent.exists(), _temporary };
        Readers::OWNER.create_dir(&this.dir)?;
        this.lock = DirLock::take(&this.dir)?.ok();
        Ok(this)
    }

    /// Reserves a place in the working directory, which all ranks can see, unless it is read-only.
    pub fn create() -> Result<Self, files::Error> {
        Self::create_in(".".as_ref()).or_else(|_| Self::create_in(&std::env::temp_dir()))
    }

    /// The run directory, which does not exist until it is written.
    pub fn path(&self) -> PathBuf {
        self.dir.join(CONTENTS).join("run")
    }

    /// Removes the conversions in `parent` whose processes have ended. A failure only wastes space.
    pub fn remove_abandoned(parent: &Path) {
        let names = files::list_names(parent).unwrap_or_default();
        for name in names.iter().filter(|name| name.starts_with(PREFIX)) {
            let dir = parent.join(name);
            // Without contents, its process may be about to lock it.
            if !dir.is_symlink()
                && dir.join(CONTENTS).exists()
                && let Ok(Ok(lock)) = DirLock::take(&dir)
            {
                drop(Self { dir, lock: Some(lock), has_new_parent: false, _temporary: None });
            }
        }
    }
}

impl Drop for ConvertedRun {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(self.dir.join(CONTENTS));
        self.lock = None;
        _ = fs::remove_dir_all(&self.dir);
        if let Some(parent) = self.dir.parent().filter(|_| self.has_new_parent) {
            // This fails if anything else is in it by now.
            _ = fs::remove_dir(parent);
        }
    }
}

const PREFIX: &str = ".converted-";
/// Holds the run, also while it is written under a temporary name.
const CONTENTS: &str = "contents";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_abandoned_conversions_are_removed() {
        let temp = tempfile::tempdir().unwrap();
        let parent = temp.path().join("run");
        let live = ConvertedRun::create_in(&parent).unwrap();
        let abandoned = parent.join(format!("{PREFIX}1-1"));
        for dir in [live.path(), abandoned.join(CONTENTS)] {
            fs::create_dir_all(dir).unwrap();
        }
        drop(ConvertedRun::create_in(&parent).unwrap());
        assert!(live.path().exists() && !abandoned.exists());
        drop(live);
        assert!(!parent.exists());
    }
}
