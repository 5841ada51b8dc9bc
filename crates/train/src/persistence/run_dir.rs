//! Opens the directory of a run, and finds the checkpoint that the run starts from.

use std::path::Path;
use std::time::Duration;

use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::files;
use neuroshard_base::files::{DirLock, Readers};
use neuroshard_base::metrics::RunDir;
use neuroshard_collective::agree;
use neuroshard_data::Recipe;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::{Manifest, SavedCheckpoint};
use serde::de::IgnoredAny;

use super::attachments;
use super::base_model::link_base;
use super::parent_state::keep_parent_state;
use crate::provenance::StageRecord;
use crate::{Disclosure, Error, Observer, RunSetup, StartMode, TrainEvent, Trainer, growth};

/// Creates the run directory, or finds its latest intact checkpoint; the same on all ranks. Sets
/// damaged ones aside. If all are damaged that is an error, since starting over would be a
/// surprise. Rank 0 also locks the directory, and every rank must be able to write to it.
pub(crate) fn open_run_dir(
    setup: &RunSetup<'_>,
    observer: &mut dyn Observer,
) -> Result<(Option<SavedCheckpoint>, Option<DirLock>), Error> {
    let world = setup.mesh.world().as_ref();
    let dir = &setup.dir;
    let checkpoints = dir.checkpoints();
    // A host that looks for a name too early may not see it for a minute.
    let anew = setup.mesh.is_rank_zero() && (setup.start != StartMode::Resume || !dir.has_run());
    let mut anew = [u8::from(anew)];
    world.broadcast(0, &mut anew)?;
    let prepared = match (setup.mesh.is_rank_zero(), anew[0] == 1) {
        (false, _) => Ok(None),
        (true, true) => create_run_dir(dir, &setup.readers, observer).map(Some),
        // Lock first: another process's unfinished checkpoint must not be removed.
        (true, false) => lock(dir, observer).and_then(|lock| {
            setup.readers.restrict(dir.path())?;
            checkpoint::remove_unfinished(&checkpoints)?;
            Ok(Some(lock))
        }),
    };
    let lock = agree(world, prepared)?;
    // No checkpoint has failed yet, so the error needs no such context.
    checkpoint::check_shared(&checkpoints, world).map_err(|it| Error::RankFailed(it.diagnose()))?;
    if anew[0] == 1 {
        return Ok((None, lock));
    }
    let mut latest = checkpoint::find_latest(&checkpoints, world)?;
    for error in &latest.broken {
        observer.observe(&TrainEvent::Warning(&error.to_string()));
    }
    if latest.found.is_none() && !latest.broken.is_empty() {
        let path = checkpoints;
        let source = latest.broken.swap_remove(0);
        return Err(Error::NoValidCheckpoint { path, source });
    }
    match &latest.found {
        Some(saved) => {
            let step = saved.manifest().progress.step;
            let keep = || set_aside_damage(dir, saved.manifest());
            agree(world, setup.mesh.is_rank_zero().then(keep).transpose())?;
            observer.observe(&TrainEvent::Resuming { step, path: saved.path() });
        }
        None => {
            let why =
                format!("{} has no checkpoint; training from the start", checkpoints.display());
            observer.observe(&TrainEvent::Warning(&why));
        }
    }
    Ok((latest.found, lock))
}

/// Sets aside the damaged files that a run would overwrite once it resumes from `latest`.
fn set_aside_damage(dir: &RunDir, latest: &Manifest) -> Result<(), Error> {
    let has = |path: &Path, is_damaged: &dyn Fn(&[u8]) -> bool| {
        files::read_regular(path, MAX_RECORD_BYTES).is_ok_and(|bytes| is_damaged(&bytes))
    };
    if has(&dir.config(), &|bytes| RunDir::is_config_damaged(bytes, &latest.config)) {
        files::set_aside(&dir.config())?;
    }
    for path in [dir.device(), dir.path().join(Recipe::FILE)] {
        if has(&path, &|bytes| serde_json::from_slice::<IgnoredAny>(bytes).is_err()) {
            files::set_aside(&path)?;
        }
    }
    Ok(checkpoint::set_aside_after(&dir.checkpoints(), latest.progress.step)?)
}

/// Locks the directory, waiting a little for a process that is just exiting.
pub(crate) fn lock(dir: &RunDir, observer: &mut dyn Observer) -> Result<DirLock, Error> {
    let path = dir.path();
    let notify = |owner: &str| {
        let path = path.display();
        let seconds = LOCK_TIMEOUT.as_secs();
        observer.observe(&TrainEvent::Warning(&format!(
            "{path} is being trained by {owner}; waiting {seconds} s for its end"
        )));
    };
    let taken = DirLock::take_within(path, LOCK_TIMEOUT, notify)?;
    taken.map_err(|held| Error::RunBusy { path: path.to_owned(), owner: held.owner })
}

/// Opens the parent's checkpoint, if there is one. Collective.
fn open_parent(setup: &RunSetup<'_>) -> Result<Option<SavedCheckpoint>, Error> {
    let world = setup.mesh.world().as_ref();
    let parent = match setup.start {
        StartMode::From(path) => SavedCheckpoint::open_on_all_ranks(path, world).map(Some),
        StartMode::New | StartMode::Resume => Ok(None),
    };
    agree(world, parent.map_err(Error::from))
}

/// Like [`open_parent`], and keeps that checkpoint for the audit of the run's exports.
pub(crate) fn keep_parent(setup: &RunSetup<'_>) -> Result<Option<SavedCheckpoint>, Error> {
    let Some(parent) = open_parent(setup)? else { return Ok(None) };
    let kept = setup.mesh.is_rank_zero().then(|| keep_parent_state(&parent, &setup.dir));
    agree(setup.mesh.world().as_ref(), kept.transpose())?;
    Ok(Some(parent))
}

/// Takes the attachments of the checkpoint that was `found`, or else the `parent`'s. Returns the
/// run's own checkpoint and the parent's; a parent that must grow becomes the run's own.
pub(crate) fn inherit(
    setup: &mut RunSetup<'_>,
    found: Option<SavedCheckpoint>,
    parent: Option<SavedCheckpoint>,
) -> Result<(Option<SavedCheckpoint>, Option<SavedCheckpoint>), Error> {
    let world = setup.mesh.world().as_ref();
    if let (Some(parent), Some(_)) = (&parent, setup.plan.dims.lora) {
        agree(world, setup.mesh.is_rank_zero().then(|| link_base(parent, &setup.dir)).transpose())?;
    }
    let files = &mut setup.attachments;
    let inherited = match (&found, &parent) {
        // An interruption must not change a byte of an export.
        (Some(own), _) => own.attachments().map(|own| *files = own).map_err(Error::from),
        (None, Some(parent)) => attachments::inherit(files, parent, setup.plan.train.seq_len),
        (None, None) => Ok(()),
    };
    agree(world, inherited)?;
    if found.is_none() {
        // Only rank 0 writes attachments.
        let is_public = setup.plan.privacy.may_depend_on_text(Disclosure::Provenance);
        let record = || record_stages(setup, parent.as_ref());
        let record = (setup.mesh.is_rank_zero() && is_public).then(record).transpose();
        let record = agree(world, record)?;
        setup.attachments.extend(record.as_ref().map(StageRecord::to_attachment));
    }
    Ok(match parent {
        Some(saved) if setup.plan.growth.is_some() => (Some(grow(setup, &saved)?), None),
        parent => (found, parent),
    })
}

/// The stages of a new run. The list begins anew at a `parent` that has none.
fn record_stages(
    setup: &RunSetup<'_>,
    parent: Option<&SavedCheckpoint>,
) -> Result<StageRecord, Error> {
    let dataset = setup.loader.dataset();
    match parent.filter(|parent| parent.manifest().file(StageRecord::FILE).is_some()) {
        Some(parent) => StageRecord::after(parent, dataset),
        None => Ok(StageRecord::first(dataset)),
    }
}

/// The trainer with the state of the run's `own` checkpoint, or else of its `parent`, or else with
/// random weights. Collective.
pub(crate) fn load_trainer(
    setup: &RunSetup<'_>,
    own: Option<&SavedCheckpoint>,
    parent: Option<&SavedCheckpoint>,
) -> Result<Trainer, Error> {
    let RunSetup { plan, mesh, .. } = setup;
    let world = mesh.world().as_ref();
    let kernels = setup.kernels.clone();
    let layers = setup.layers.clone();
    let trainer = match (own, parent) {
        (Some(saved), _) => Trainer::from_saved(kernels, plan, mesh, layers, saved),
        (None, Some(saved)) => Trainer::from_parent(kernels, plan, mesh, layers, saved),
        (None, None) => Trainer::new(kernels, plan, mesh, layers),
    };
    let mut trainer = agree(world, trainer)?;
    agree(world, trainer.load_base_of_run(&setup.dir))?;
    agree(world, trainer.cache_weights(setup.weight_cache_bytes))?;
    Ok(trainer)
}

/// The trainer with which a new run begins, for an audit. As in that run, `setup` inherits the
/// parent's attachments, and its directory gets any frozen or grown weights. Collective.
pub fn start_trainer(setup: &mut RunSetup<'_>) -> Result<Trainer, Error> {
    let parent = open_parent(setup)?;
    let (grown, parent) = inherit(setup, None, parent)?;
    load_trainer(setup, grown.as_ref(), parent.as_ref())
}

/// Grows the checkpoint of a smaller model into the first one of this run. Collective.
fn grow(setup: &RunSetup<'_>, saved: &SavedCheckpoint) -> Result<SavedCheckpoint, Error> {
    let world = setup.mesh.world().as_ref();
    let checkpoints = setup.dir.checkpoints();
    let attachments = setup.attachments.clone();
    let grown = if setup.mesh.is_rank_zero() {
        growth::grow(saved, setup.plan, &setup.config, attachments, &checkpoints).map(drop)
    } else {
        Ok(())
    };
    agree(world, grown)?;
    let path = checkpoint::path_for_step(&checkpoints, saved.manifest().progress.step);
    Ok(SavedCheckpoint::open_on_all_ranks(&path, world)?)
}

/// Checks that a new run may use `dir`: it must not hold a run, or anything else.
pub fn check_unused(dir: &RunDir) -> Result<(), Error> {
    let path = dir.path().to_owned();
    if dir.has_run() {
        return Err(Error::RunExists { path });
    }
    match dir.other_contents() {
        Some(name) => Err(Error::DirInUse { path, name }),
        None => Ok(dir.reject_links()?),
    }
}

/// Creates and locks the directory of a new run.
fn create_run_dir(
    dir: &RunDir,
    readers: &Readers,
    observer: &mut dyn Observer,
) -> Result<DirLock, Error> {
    check_unused(dir)?;
    readers.create_dir(dir.path())?;
    let lock = lock(dir, observer)?;
    // Another process may have started a run here at the same time.
    check_unused(dir)?;
    Ok(lock)
}

/// How long to wait for another process that holds the lock: it may be writing its last checkpoint.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// A recipe lists every input file.
const MAX_RECORD_BYTES: u64 = 256 << 20;
