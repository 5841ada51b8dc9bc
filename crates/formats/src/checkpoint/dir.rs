//! The checkpoint directory of a run: naming, and finding the latest.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::files;
use neuroshard_collective::{Communicator, run_on_rank_zero};

use super::{Error, SavedCheckpoint};

/// The result of [`find_latest`].
#[derive(Debug)]
pub struct Latest {
    /// The newest intact checkpoint.
    pub found: Option<SavedCheckpoint>,
    /// Why each newer one is unusable, newest first.
    pub broken: Vec<Error>,
}

/// The directory of the checkpoint of `step`.
pub fn path_for_step(checkpoints: &Path, step: u64) -> PathBuf {
    checkpoints.join(format!("{step:08}"))
}

/// The steps of all checkpoints, intact or not, ascending. Empty if the directory is missing.
pub fn list_steps(checkpoints: &Path) -> Result<Vec<u64>, Error> {
    let mut steps: Vec<u64> =
        files::list_names(checkpoints)?.iter().filter_map(|n| step_of(n)).collect();
    steps.sort_unstable();
    Ok(steps)
}

/// Finds the newest checkpoint that passes verification. Collective: the ranks share the hashing
/// and reach the same result.
pub fn find_latest(checkpoints: &Path, comm: &dyn Communicator) -> Result<Latest, Error> {
    let mut broken = Vec::new();
    for step in run_on_rank_zero(comm, || list_steps(checkpoints))?.into_iter().rev() {
        let path = path_for_step(checkpoints, step);
        let opened = SavedCheckpoint::open_on_all_ranks(&path, comm);
        match opened.and_then(|saved| saved.verify(comm).map(|_| saved)) {
            Ok(saved) => return Ok(Latest { found: Some(saved), broken }),
            // These errors do not mean that the checkpoint is bad.
            Err(error @ Error::Collective(_)) => return Err(error),
            Err(error) if files::is_transient(&error) => return Err(error),
            Err(error) if error.diagnose().is_from_other_release() => return Err(error),
            Err(error) => broken.push(error),
        }
    }
    Ok(Latest { found: None, broken })
}

/// Keeps the checkpoints after `step`, which [`find_latest`] has found to be damaged, from being
/// overwritten or deleted. Call it on one rank.
pub fn set_aside_after(checkpoints: &Path, step: u64) -> Result<(), Error> {
    for later in list_steps(checkpoints)?.into_iter().filter(|&it| it > step) {
        files::set_aside(&path_for_step(checkpoints, later))?;
    }
    Ok(())
}

/// Removes the leftovers of killed writers. Call it on one rank.
pub fn remove_unfinished(checkpoints: &Path) -> Result<(), Error> {
    Ok(files::remove_unfinished(checkpoints, "")?)
}

/// The step in a checkpoint's name.
fn step_of(name: &str) -> Option<u64> {
    (name.len() >= 8 && name.bytes().all(|b| b.is_ascii_digit())).then(|| name.parse().ok())?
}
