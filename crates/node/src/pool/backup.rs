//! A copy of the run's newest checkpoint on a second machine, in case the leader's disk is lost.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;

use neuroshard_base::error_chain::one_line;
use neuroshard_base::files::{self, StagedDir, Storage};
use neuroshard_base::metrics::RunDir;
use neuroshard_train::checkpoint::{self, FILES, Manifest, SavedCheckpoint};
use neuroshard_train::collective::single_rank;

use super::{PoolEvent, PoolObserver};

/// Copies the checkpoints in `requests` into the run directory `dir`, until the channel ends. If
/// they come faster than that, it skips to the newest.
pub(super) fn keep_backups(
    storage: &Storage,
    requests: &Receiver<PathBuf>,
    dir: &Path,
    observer: &PoolObserver,
) {
    while let Ok(first) = requests.recv() {
        let source = requests.try_iter().last().unwrap_or(first);
        if files::exists(&RunDir::new(dir).config()) {
            tracing::warn!("no backups: {} was used for training; move it away", dir.display());
            continue;
        }
        match copy_checkpoint(storage, &source, &RunDir::new(dir).checkpoints()) {
            Ok(step) => observer(PoolEvent::BackedUp(dir.to_owned(), step)),
            // The leader has removed it meanwhile, or is gone.
            Err(_) if storage.open(&source.join(FILES[0])).is_err() => {}
            Err(error) => {
                tracing::warn!("no backup until the next checkpoint: {}", one_line(&error));
            }
        }
    }
}

/// Adds a verified copy of `source` to `checkpoints`, and returns its step. It replaces only
/// earlier steps of the same job: a leader that has lost its run starts over.
fn copy_checkpoint(
    storage: &Storage,
    source: &Path,
    checkpoints: &Path,
) -> Result<u64, checkpoint::Error> {
    // Opening it checks the names of its files.
    let saved = SavedCheckpoint::open_in(storage, source, &checkpoint::TensorGroup::ALL)?;
    let manifest = saved.manifest();
    let step = saved.manifest().progress.step;
    let path = checkpoint::path_for_step(checkpoints, step);
    if Manifest::read(&path).is_ok_and(|old| old == *manifest) {
        return Ok(step);
    }
    files::create_dir(checkpoints, 0o700)?;
    checkpoint::remove_unfinished(checkpoints)?;
    let staged = StagedDir::create(&path)?;
    for name in manifest.files.iter().map(|file| &*file.name).chain([FILES[0]]) {
        let to = staged.dir().join(name);
        copy_file(storage, &source.join(name), &to).map_err(files::Error::new("write", &to))?;
    }
    SavedCheckpoint::open(staged.dir())?.verify(single_rank().as_ref())?;
    files::replace_dir(staged.dir(), &path)?;
    for old in checkpoint::list_steps(checkpoints)?.into_iter().filter(|old| *old < step) {
        let old = checkpoint::path_for_step(checkpoints, old);
        if Manifest::read(&old).is_ok_and(|old| old.plan_hash == manifest.plan_hash) {
            files::retire_dir(&old)?;
        }
    }
    Ok(step)
}

fn copy_file(storage: &Storage, from: &Path, to: &Path) -> std::io::Result<()> {
    let from = storage.open(from)?;
    let to = std::fs::File::create_new(to)?;
    let size = from.size_bytes()?;
    let mut bytes = vec![0; COPY_BYTES];
    for offset in (0..size).step_by(COPY_BYTES) {
        bytes.truncate((size - offset).min(COPY_BYTES as u64) as usize);
        from.read_exact_at(&mut bytes, offset)?;
        to.write_all_at(&bytes, offset)?;
    }
    to.sync_all()
}

const COPY_BYTES: usize = 2 << 20;
