//! The checkpoint directory of a run: naming, finding the latest, and retention.

use std::path::Path;
use std::path::PathBuf;

use super::{Error, SavedCheckpoint};
use crate::collective::{Communicator, run_on_rank_zero};
use crate::files;

/// What [`find_latest`] found.
#[derive(Debug)]
pub struct Latest {
    /// The newest checkpoint that is whole.
    pub found: Option<SavedCheckpoint>,
    /// Newer ones that are not, newest first.
    pub broken: Vec<Error>,
}

/// Folder of the checkpoint of `step`.
pub fn path_for_step(checkpoints: &Path, step: u64) -> PathBuf {
    checkpoints.join(format!("{step:08}"))
}

/// Steps of the checkpoints in `checkpoints`, whole or not, ascending. No directory: none.
pub fn list_steps(checkpoints: &Path) -> Result<Vec<u64>, Error> {
    let mut steps: Vec<u64> =
        files::list_names(checkpoints)?.iter().filter_map(|n| step_of(n)).collect();
    steps.sort_unstable();
    Ok(steps)
}

/// The newest checkpoint whose every byte is as it was written, and why newer ones are not used.
/// Collective: the ranks divide the bytes among them, and all find the same.
pub fn find_latest(checkpoints: &Path, comm: &dyn Communicator) -> Result<Latest, Error> {
    let mut broken = Vec::new();
    for step in run_on_rank_zero(comm, || list_steps(checkpoints))?.into_iter().rev() {
        let path = path_for_step(checkpoints, step);
        let opened = SavedCheckpoint::open_on_all_ranks(&path, comm);
        match opened.and_then(|saved| saved.verify(comm).map(|_| saved)) {
            Ok(saved) => return Ok(Latest { found: Some(saved), broken }),
            // The checkpoint may be whole.
            Err(error @ Error::Collective(_)) => return Err(error),
            Err(error) => broken.push(error),
        }
    }
    Ok(Latest { found: None, broken })
}

/// Removes all but the newest `keep` checkpoints; 0 keeps all. For one rank.
pub fn remove_old(checkpoints: &Path, keep: usize) -> Result<(), Error> {
    let steps = list_steps(checkpoints)?;
    if keep == 0 || steps.len() <= keep {
        return Ok(());
    }
    for &step in &steps[..steps.len() - keep] {
        files::retire_dir(&path_for_step(checkpoints, step))?;
    }
    Ok(())
}

/// Removes what writers that were killed have left. For one rank.
pub fn remove_unfinished(checkpoints: &Path) -> Result<(), Error> {
    Ok(files::remove_unfinished(checkpoints, "")?)
}

/// The step in a checkpoint's name.
fn step_of(name: &str) -> Option<u64> {
    (name.len() >= 8 && name.bytes().all(|b| b.is_ascii_digit())).then(|| name.parse().ok())?
}
