//! Keeps the checkpoint that a new run starts from, from the moment it is chosen: its own run may
//! be training, and preparing the text can take hours.

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::files::Temporary;
use neuroshard_base::metrics::RunDir;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::Manifest;

use super::model::run_of;

/// A [pin](checkpoint::pin), which is removed on drop if the new run has not started.
#[derive(Debug)]
pub(super) struct ParentPin {
    file: PathBuf,
    child: RunDir,
    _temporary: Temporary,
}

impl ParentPin {
    /// Pins `checkpoint` for the run `child`, if it needs a pin and can get one. Without a pin, the
    /// new run keeps the checkpoint itself.
    pub fn new(checkpoint: &Path, manifest: &Manifest, child: &RunDir) -> Option<Self> {
        let run = run_of(checkpoint)?;
        // The run may be a stranger's, and lead to another directory.
        let is_linked = checkpoint.ancestors().take(2).any(Path::is_symlink);
        if manifest.is_final() || is_linked || !RunDir::new(run).config().exists() {
            return None;
        }
        let _creating = Temporary::creating();
        let file = checkpoint::pin(checkpoint, child.path()).ok()??;
        Some(Self { _temporary: Temporary::new(&file), file, child: child.clone() })
    }
}

impl Drop for ParentPin {
    fn drop(&mut self) {
        if !self.child.has_run() {
            // A pin that stays only costs space.
            _ = files::remove_file(&self.file);
        }
    }
}
