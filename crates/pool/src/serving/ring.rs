//! The batches on their way from stage to stage, and back to the leader.
//!
//! A batch is two messages: the lengths of its description and of its hidden states (`u32` each),
//! and then both. The last stage returns only the hidden states.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use neuroshard_base::crypto::Hash;
use neuroshard_collective::Communicator;
use neuroshard_formats::checkpoint::{SavedCheckpoint, TensorGroup};
use neuroshard_kernels::ops::Kernels;
use neuroshard_model as model;
use neuroshard_model::{DecodingPipeline, DecodingStage, StageBatch, StageRing};
use neuroshard_run::job::{Error, ModelError, WeightLoader};
use neuroshard_train::StopSignal;
use neuroshard_train::weights::{CheckpointWeights, StoredWeights};

use super::ServingTask;

/// This machine's stage, which outlasts a formation so that its layers are downloaded only once.
pub struct HeldStage {
    kernels: Arc<dyn Kernels>,
    /// With the hash of its model, and its context length.
    stage: Option<((Hash, usize), DecodingStage)>,
}

impl HeldStage {
    pub fn new(kernels: Arc<dyn Kernels>) -> Self {
        Self { kernels, stage: None }
    }

    /// Works as a rank other than the leader's, until the formation ends or a stop is requested.
    pub(crate) fn serve(
        &mut self,
        task: &ServingTask,
        world: &dyn Communicator,
        stop: &StopSignal,
    ) -> Result<(), Error> {
        self.load(task, world)?;
        while !stop.is_requested() {
            let mut batch = receive(world)?;
            self.forward(&mut batch)?;
            send(world, batch);
        }
        Ok(())
    }

    pub(super) fn load(
        &mut self,
        task: &ServingTask,
        world: &dyn Communicator,
    ) -> Result<(), ModelError> {
        let storage = world.storage();
        let saved = SavedCheckpoint::open_in(&storage, &task.checkpoint, &[TensorGroup::Weights])?;
        let weights = CheckpointWeights::with_base_in(saved, &storage, &task.base)?;
        let kernels = self.kernels.as_ref();
        let dims = *weights.dims();
        let precision = task.profile;
        let id = (task.model, task.context);
        let stage = match self.stage.take().filter(|(held, _)| *held == id) {
            Some((_, stage)) => stage,
            None => DecodingStage::new(kernels, dims, precision, task.context)?,
        };
        let (_, stage) = self.stage.insert((id, stage));
        let layers = task.layers.get(world.rank()).cloned().unwrap_or_default();
        let loader = WeightLoader { weights: &weights, kernels, precision };
        stage.load(kernels, layers, &|name, shape| loader.read(name, shape))
    }

    fn forward(&mut self, batch: &mut StageBatch) -> Result<(), ModelError> {
        let Some((_, stage)) = &mut self.stage else { unreachable!("its layers are loaded") };
        Ok(stage.forward(self.kernels.as_ref(), batch)?)
    }
}

/// The leader's end of a formation.
pub(super) struct Ring {
    world: Arc<dyn Communicator>,
    own: Arc<Mutex<HeldStage>>,
    pipeline: Arc<DecodingPipeline>,
    /// Keeps a slow thread from using the leader's stage once the next ring has it.
    is_closed: AtomicBool,
    /// Why the leader's own stage has failed.
    failure: Mutex<Option<ModelError>>,
}

impl Ring {
    pub fn new(
        world: Arc<dyn Communicator>,
        own: Arc<Mutex<HeldStage>>,
        pipeline: Arc<DecodingPipeline>,
    ) -> Self {
        Self { world, own, pipeline, is_closed: false.into(), failure: Mutex::default() }
    }

    /// Waits until all stages have downloaded their layers. Returns `false` if one is lost.
    pub fn await_stages(&self) -> bool {
        self.pass_within(StageBatch::default(), Duration::MAX).is_some()
    }

    /// Fails all later batches. Returns the error of the leader's stage, if it has had one.
    pub fn close(&self) -> Result<(), ModelError> {
        self.is_closed.store(true, Ordering::SeqCst);
        lock(&self.failure).take().map_or(Ok(()), Err)
    }

    fn pass_within(&self, mut batch: StageBatch, timeout: Duration) -> Option<Vec<u8>> {
        // Under this lock, the results are awaited in the order in which the batches are sent.
        let mut turn = lock(&self.own);
        if self.is_closed.load(Ordering::SeqCst) {
            return None;
        }
        let own = &mut *turn;
        if let Err(error) =
            self.pipeline.on_device(own.kernels.clone().as_ref(), || own.forward(&mut batch))
        {
            *lock(&self.failure) = Some(error);
            return None;
        }
        if self.stages() == 1 {
            return Some(batch.hidden);
        }
        let result = self.world.receive(self.stages() - 1, TAG, batch.hidden.len());
        send(self.world.as_ref(), batch);
        drop(turn);
        result.wait(timeout).ok()
    }
}

impl StageRing for Ring {
    fn pass(&self, batch: StageBatch) -> Option<Vec<u8>> {
        let hidden = self.pass_within(batch, PASS_TIMEOUT);
        self.is_closed.fetch_or(hidden.is_none(), Ordering::SeqCst);
        hidden
    }

    fn stages(&self) -> usize {
        self.world.size()
    }
}

impl fmt::Debug for Ring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a ring of {} stages", self.stages())
    }
}

/// Does not wait: a failed send closes all links, which fails the next receive.
fn send(world: &dyn Communicator, batch: StageBatch) {
    let next = (world.rank() + 1) % world.size();
    if next == 0 {
        _ = world.send(next, TAG, batch.hidden);
        return;
    }
    let description = serde_json::to_vec(&batch).unwrap_or_default();
    let lengths = [description.len(), batch.hidden.len()].map(|it| (it as u32).to_le_bytes());
    _ = world.send(next, TAG, lengths.concat());
    _ = world.send(next, TAG, [description, batch.hidden].concat());
}

/// The previous stage may still be downloading its layers, so only a closed link ends the wait.
fn receive(world: &dyn Communicator) -> Result<StageBatch, Error> {
    let receive = |length| world.receive(world.rank() - 1, TAG, length).wait(Duration::MAX);
    let lengths: [[u8; 4]; 2] = bytemuck::pod_read_unaligned(&receive(8)?);
    let [description, hidden] = lengths.map(|it| u32::from_le_bytes(it) as usize);
    let mut bytes = receive(description + hidden)?;
    let hidden = bytes.split_off(description);
    let mut batch: StageBatch = serde_json::from_slice(&bytes)
        .map_err(|_| ModelError::from(model::ModelError::MalformedBatch))?;
    batch.hidden = hidden;
    Ok(batch)
}

/// Ignores poisoning: a panic ends the server anyway.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const TAG: u32 = 0;
/// Only for a stage that hangs; a lost machine is noticed within seconds. Clients wait no longer.
const PASS_TIMEOUT: Duration = Duration::from_secs(600);
