//! [`FoundingClaim`]: one founding at a time has a directory, and one that fails leaves no files.

use std::path::{Path, PathBuf};
use std::{fs, io};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files::DirLock;
use neuroshard_base::naming::named;
use neuroshard_node as node;
use neuroshard_node::SPOOL;
use neuroshard_run::job::{DirectoryKind, Error, FederationError};

use crate::archiving::ARCHIVE_MARKER;
use crate::node_dir::NodeDir;

/// The founder's directory, under the lock that its node and `join` take too.
pub(super) struct FoundingClaim {
    lock: DirLock,
    /// What the founding would create in it.
    new_entries: Vec<PathBuf>,
    /// It and its ancestors, as far as they were missing. Innermost first.
    new_dirs: Vec<PathBuf>,
}

impl FoundingClaim {
    /// Fails if the directory belongs to a federation, or is about to.
    pub fn take(founder: &NodeDir) -> Result<Self, Error> {
        let dir = founder.path();
        let check_is_free = || match founder.has_genesis() {
            true => Err(FederationError::OtherFederation(dir.to_owned())),
            false => Ok(()),
        };
        check_is_free()?;
        let new_dirs = dir.ancestors().take_while(|it| is_absent(it)).map(Path::to_owned).collect();
        founder.open_for_writing()?;
        node::access::create(dir)?;
        let lock = DirLock::take(dir)?.map_err(|held| {
            Diagnostic::new(format!("{} is in use by {}", dir.display(), held.owner))
                .with_remedy(format!("wait for that to end, or name another {}", named("dir")))
        })?;
        // Another founding may have ended meanwhile.
        check_is_free()?;
        let inherited = DirectoryKind::Member.lasting().iter().filter(|it| it.is_inherited());
        let inherited = inherited.flat_map(|it| Path::new(it.path).ancestors());
        let inherited = inherited.filter(|path| *path != Path::new("")).map(|it| dir.join(it));
        let entries =
            inherited.chain([dir.join(SPOOL), dir.join(ARCHIVE_MARKER), node::database(dir)]);
        Ok(Self { lock, new_entries: entries.filter(|it| is_absent(it)).collect(), new_dirs })
    }

    /// Removes what the founding has created. Ignores failures, because its own error matters more.
    pub fn undo(self) {
        for path in self.new_entries {
            _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
        }
        self.lock.allow_removal();
        _ = fs::remove_file(self.lock.path());
        // NFS keeps a directory occupied while a removed file is open.
        drop(self.lock);
        for dir in self.new_dirs {
            _ = fs::remove_dir(dir);
        }
    }
}

fn is_absent(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}
