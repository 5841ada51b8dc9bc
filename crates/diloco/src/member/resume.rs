//! Checkpoints of replays, so that an audit or a move can take several jobs.
//!
//! The directory has one checkpoint of the cluster, and a small progress file that commits it once
//! the state has been verified. Both reveal the execution key, so they stay in the spool, outside
//! the history that the node serves. They are only a cache: whatever cannot be written or read
//! back is computed again.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use neuroshard_base::crypto::Hash;
use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_formats::checkpoint;
use neuroshard_formats::checkpoint::SavedCheckpoint;
use neuroshard_protocol::participant::AuditOrder;
use neuroshard_protocol::{RoundPlan, SpanId, Transcript};
use neuroshard_train::parallel::allocatable_bytes;
use neuroshard_train::{self as train, StopReasons};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::engine::RoundRun;
use super::rank_zero::from_all_ranks;
use super::{Error, JobSpec, SpanEngine, from_rank_zero};

/// The saved progress of one audit or move.
pub(super) struct ReplayStore {
    dir: PathBuf,
    /// Identifies the audit or the turn.
    task: blake3::Hash,
    /// The longest time between checkpoints.
    period: Option<Duration>,
    saved_at: Instant,
    /// Whether a replay that its caller cancels will be resumed.
    saves_when_cancelled: bool,
    /// The same on all ranks.
    progress: ReplayProgress,
}

#[derive(Default, Serialize, Deserialize)]
struct ReplayProgress {
    /// The outcome of the first replay, while a second one confirms it.
    first_outcome: Option<serde_json::Value>,
    position: Option<ReplayPosition>,
}

/// What a replay needs besides its checkpoint, between two inner steps.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ReplayPosition {
    pub round: u64,
    pub trace: TraceProgress,
    /// The step and the state hash of the checkpoint.
    step: u64,
    state: Hash,
    execution: Vec<u8>,
    has_followed: bool,
    losses: Vec<u32>,
}

/// What the replay for a move has recorded. Empty in an audit.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct TraceProgress {
    /// The stages that are done.
    pub stages: usize,
    /// The state hashes that the move needs, so far.
    pub hashes: Vec<Hash>,
    /// Whether the last inner step has yet to be counted here.
    pub is_step_pending: bool,
}

impl ReplayPosition {
    /// Moves a round that has just begun to this position.
    pub fn restore(self, run: &mut RoundRun) {
        run.has_followed = self.has_followed;
        run.losses = self.losses;
    }
}

impl SpanEngine<'_> {
    /// Makes the following replays, which must be for `order`, save to `dir` and resume from there.
    /// Returns the step of an earlier checkpoint. Collective.
    pub(super) fn open_store(
        &mut self,
        dir: PathBuf,
        order: &AuditOrder,
        period: Option<Duration>,
    ) -> Result<Option<u64>, Error> {
        let turn = order.dispute.as_ref().map(Transcript::hash);
        let task = (self.setup.genesis.hash(), order.span, order.end, turn);
        let task = blake3::hash(&serde_json::to_vec(&task).unwrap_or_default());
        let progress =
            from_rank_zero(self.world(), || Ok(read_progress(&dir, task).unwrap_or_default()))?;
        let step = progress.position.as_ref().map(|position| position.step);
        let saved_at = Instant::now();
        self.store = Some(ReplayStore {
            dir,
            task,
            period,
            saved_at,
            saves_when_cancelled: false,
            progress,
        });
        Ok(step)
    }

    /// Makes the replays for the open store write a checkpoint also if their caller cancels them.
    pub(super) fn save_when_cancelled(&mut self) {
        if let Some(store) = &mut self.store {
            store.saves_when_cancelled = true;
        }
    }

    pub(super) fn saves_when_cancelled(&self) -> bool {
        self.store.as_ref().is_some_and(|store| store.saves_when_cancelled)
    }

    /// Deletes the saved progress.
    pub(super) fn discard_store(&mut self) {
        if let Some(store) = self.store.take()
            && self.world().rank() == 0
            && let Err(error) = files::remove_dir(&store.dir)
        {
            self.warn("cannot delete the checkpoint of a replay", &one_line(&error));
        }
    }

    /// The outcome of the first replay, if an earlier job has completed that.
    pub(super) fn first_outcome<T: DeserializeOwned>(&self) -> Option<T> {
        serde_json::from_value(self.store.as_ref()?.progress.first_outcome.clone()?).ok()
    }

    /// Saves the `first` replay's outcome and drops its state, in memory and on disk, so that the
    /// second shares no error with it. Collective.
    pub(super) fn begin_second_replay(&mut self, first: &impl Serialize) -> Result<(), Error> {
        self.unload();
        if let Some(store) = &mut self.store {
            store.progress.first_outcome = serde_json::to_value(first).ok();
        }
        self.commit(None)
    }

    /// Prepares the trainer for a span whose first round has `plan`, and loads the checkpoint.
    /// `None`: there is none, and the span must begin. Collective.
    pub(super) fn resume(
        &mut self,
        span: SpanId,
        plan: &RoundPlan,
    ) -> Result<Option<ReplayPosition>, Error> {
        self.prepare(JobSpec::public(plan.size), plan)?;
        let Some(store) = &self.store else { return Ok(None) };
        let Some(position) = store.progress.position.clone() else { return Ok(None) };
        let path = checkpoint::path_for_step(&store.dir, position.step);
        let loaded = match SavedCheckpoint::open_on_all_ranks(&path, self.world()) {
            Ok(saved) if saved.manifest().state_hash == position.state => {
                self.cluster_mut().resume(span, &saved, &position.execution)
            }
            Ok(_) => Err(checkpoint::Error::Mismatch { path, what: "it is stale".into() }.into()),
            Err(error) => Err(error.into()),
        };
        if self.tolerate_file_error("the replay starts over", loaded)?.is_some() {
            return Ok(Some(position));
        }
        // A partial load would look like a bit flip.
        self.unload();
        self.prepare(JobSpec::public(plan.size), plan)?;
        self.commit(None)?;
        Ok(None)
    }

    /// Saves after an inner step if the period has passed or a rank must stop. Returns the stop
    /// requests of all ranks, including those that came during the step. Collective.
    pub(super) fn save_if_due(
        &mut self,
        run: &RoundRun,
        trace: &TraceProgress,
    ) -> Result<StopReasons, Error> {
        let stop = self.stop_request().gather(self.world())?;
        let Some(store) = &self.store else { return Ok(stop) };
        let is_due = || Ok(store.period.is_some_and(|period| store.saved_at.elapsed() >= period));
        if !stop.is_empty() || from_rank_zero(self.world(), is_due)? {
            self.save_replay(run, trace)?;
        }
        Ok(stop)
    }

    /// Writes a checkpoint, unless this step has one. Collective.
    pub(super) fn save_replay(
        &mut self,
        run: &RoundRun,
        trace: &TraceProgress,
    ) -> Result<(), Error> {
        let step = self.cluster().steps_done();
        let Some(store) = &self.store else { return Ok(()) };
        let mut position = store.progress.position.clone();
        if position.as_ref().is_some_and(|saved| saved.step == step) {
            return Ok(());
        }
        let begun = Instant::now();
        if let Some(state) = self.write_checkpoint(&store.dir)? {
            self.verify()?;
            position = Some(ReplayPosition {
                round: run.work.plan.round,
                trace: trace.clone(),
                step,
                state,
                execution: self.cluster().execution_hasher().to_bytes(),
                has_followed: run.has_followed,
                losses: run.losses.clone(),
            });
            self.setup.timeouts.record_save(begun.elapsed());
        }
        self.commit(position)
    }

    /// Returns the state hash, or `None` after a warning. Collective.
    fn write_checkpoint(&self, dir: &Path) -> Result<Option<Hash>, Error> {
        let trainer = self.cluster().inner();
        let hosts = self.world().size().div_ceil(GPUS_PER_HOST) as u64;
        let staged_bytes = STATE_BYTES * trainer.plan().dims.trainable_parameters() / hosts;
        let lacks_memory = trainer.kernels().memory().is_some()
            && allocatable_bytes().is_some_and(|free| free < staged_bytes);
        if from_all_ranks(self.world(), lacks_memory, |a, b| a || b)? {
            self.warn(CANNOT_SAVE, &format!("it needs {} MiB of host memory", staged_bytes >> 20));
            return Ok(None);
        }
        if self.world().rank() == 0 {
            // What killed jobs have left must not fill the disk. Writing reports any error.
            _ = checkpoint::remove_unfinished(dir);
        }
        self.tolerate_file_error(CANNOT_SAVE, self.cluster().save(dir))
    }

    /// Makes `position` the one from which the next job resumes. Collective.
    fn commit(&mut self, position: Option<ReplayPosition>) -> Result<(), Error> {
        let Some(store) = &mut self.store else { return Ok(()) };
        store.progress.position = position;
        store.saved_at = Instant::now();
        from_rank_zero(self.setup.world.as_ref(), || {
            if let Err(error) = store.write_progress() {
                tracing::warn!("{CANNOT_SAVE}: {}", one_line(&error));
            }
            Ok(())
        })
    }

    /// Turns an error of the checkpoint's files, which all ranks have, into a warning.
    fn tolerate_file_error<T>(
        &self,
        consequence: &str,
        result: Result<T, train::Error>,
    ) -> Result<Option<T>, Error> {
        match result {
            Err(train::Error::Checkpoint(checkpoint::Error::Collective(error))) => {
                Err(error.into())
            }
            Err(train::Error::Checkpoint(error)) => {
                self.warn(consequence, &one_line(&error));
                Ok(None)
            }
            result => Ok(Some(result?)),
        }
    }

    fn warn(&self, consequence: &str, cause: &str) {
        if self.world().rank() == 0 {
            tracing::warn!("{consequence}: {cause}");
        }
    }
}

impl ReplayStore {
    /// Replaces the progress file, and deletes the checkpoints that it does not name.
    fn write_progress(&self) -> Result<(), checkpoint::Error> {
        let text = serde_json::to_vec(&self.progress).unwrap_or_default();
        let seal = blake3::keyed_hash(self.task.as_bytes(), &text);
        files::create_dir(&self.dir, 0o770)?;
        files::replace(&self.dir.join(PROGRESS), &[&seal.as_bytes()[..], &text].concat())?;
        for step in checkpoint::list_steps(&self.dir)? {
            if self.progress.position.as_ref().is_none_or(|kept| kept.step != step) {
                files::remove_dir(&checkpoint::path_for_step(&self.dir, step))?;
            }
        }
        Ok(())
    }
}

/// `None` if the file is missing, damaged or that of another task.
fn read_progress(dir: &Path, task: blake3::Hash) -> Option<ReplayProgress> {
    let path = dir.join(PROGRESS);
    let bytes = files::read(&path).ok()??;
    let (seal, text) = bytes.split_at_checked(blake3::OUT_LEN)?;
    if blake3::keyed_hash(task.as_bytes(), text) != *seal {
        tracing::warn!("the replay starts over: {} is damaged or stale", path.display());
        return None;
    }
    serde_json::from_slice(text).ok()
}

const PROGRESS: &str = "progress";
const CANNOT_SAVE: &str = "cannot save the progress of the replay";
/// Per parameter: the weight, two moments and the anchor.
const STATE_BYTES: u64 = 16;
/// The most ranks that are assumed to share a host's memory.
const GPUS_PER_HOST: usize = 8;
