//! Pins: files in a checkpoint's directory that keep its run from deleting it, because another run
//! began there. A pin outlasts that run, whose exports still need the checkpoint for their audit.

use std::io;
use std::path::{Path, PathBuf};

use neuroshard_base::files;

use super::{Error, Manifest, hash_bytes};

/// Pins `checkpoint` for the run in the directory `child`. Returns the file, unless it was there.
///
/// # Errors
/// If the checkpoint is gone, read-only or another user's.
pub fn pin(checkpoint: &Path, child: &Path) -> Result<Option<PathBuf>, Error> {
    let child = std::path::absolute(child).map_err(Error::io("find", child))?;
    let child = child.as_os_str().as_encoded_bytes();
    let path = checkpoint.join(format!("{PREFIX}{:.16}", hash_bytes(child).to_string()));
    match files::without_retries(|| files::write_new(&path, &[child, b"\n"])) {
        Err(error) if error.source.kind() == io::ErrorKind::AlreadyExists => Ok(None),
        written => Ok(written.map(|()| Some(path))?),
    }
}

pub fn is_pinned(checkpoint: &Path) -> Result<bool, Error> {
    Ok(files::list_names(checkpoint)?.iter().any(|name| name.starts_with(PREFIX)))
}

impl Manifest {
    /// Whether its run has no steps left after it. That run then never deletes it.
    pub fn is_final(&self) -> bool {
        let steps = self.plan.get("train.steps").and_then(|text| text.parse::<u64>().ok());
        steps.is_some_and(|steps| self.progress.step >= steps)
    }
}

const PREFIX: &str = "kept-for-";
