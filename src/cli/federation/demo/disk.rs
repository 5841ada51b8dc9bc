//! Keeps a long demo, whose first member archives every round, from filling the disk.

use std::path::{Path, PathBuf};

use neuroshard_base::event::Notice;
use neuroshard_base::files;
use neuroshard_base::units::format_bytes;

/// Watches the free space on the disk of the demo's directory.
pub struct DiskWatch {
    dir: PathBuf,
    /// Half of what was free at the start, or 0 if the file system does not say.
    reserve_bytes: u64,
}

impl DiskWatch {
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), reserve_bytes: files::free_bytes(dir).unwrap_or(0) / 2 }
    }

    /// Says why the demo must stop, if it must.
    pub fn find_shortage(&self) -> Option<Notice> {
        let free_bytes = files::free_bytes(&self.dir).ok()?;
        let text = format!(
            "stopping: the disk of {} has lost half of its free space, and {} are left",
            self.dir.display(),
            format_bytes(free_bytes)
        );
        (free_bytes < self.reserve_bytes).then(|| Notice::warning(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_is_reported_only_below_the_reserve() {
        let temp = tempfile::tempdir().unwrap();
        let watch = DiskWatch::new(temp.path());
        assert!(watch.find_shortage().is_none());
        let watch = DiskWatch { reserve_bytes: 4 * watch.reserve_bytes, ..watch };
        assert!(watch.find_shortage().is_some());
    }
}
