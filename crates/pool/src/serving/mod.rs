//! Serves a model whose layers are spread over a pool.
//!
//! The leader runs the HTTP server, the embedding, the head and the first stage. This module keeps
//! a ring of stages for it: `placement` assigns the layers, and `ring` carries the batches.

mod placement;
mod ring;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use neuroshard_base::crypto::Hash;
use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::ops::attention::CACHE_BLOCK;
use neuroshard_model::{DecodingPipeline, KvCache, PackedModel, StageBatch, StageRing};
use neuroshard_run::job::{Error, Model};
use neuroshard_serve::{PIPELINE_LANES, ServedModel, to_served};
use neuroshard_train::BaseModel;
use placement::ServingCosts;
pub(super) use ring::HeldStage;
use ring::{Ring, lock};
use serde::{Deserialize, Serialize};

use super::leader::POLL_PERIOD;
use super::sizes::ids;
use super::workloads::checkpoint_files;
use super::{PoolLeader, Task, TaskKind};
use crate::network::{
    Candidate, FailureOrigin, FileAccess, Formation, describe_unreliable, without_unreliable,
};

/// What the machines of a formation serve.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ServingTask {
    checkpoint: PathBuf,
    /// The base model, if the checkpoint is a LoRA adapter.
    base: PathBuf,
    /// The model's hash. A machine keeps its layers while this and the context stay the same.
    model: Hash,
    context: usize,
    profile: Profile,
    /// By rank.
    layers: Vec<Range<usize>>,
}

/// A pool that computes the blocks of a served model.
pub struct ServingPool<'a> {
    pool: PoolLeader,
    model: &'a Model,
    task: ServingTask,
    costs: ServingCosts,
    pipeline: Arc<DecodingPipeline>,
    own: Arc<Mutex<HeldStage>>,
    /// The KV cache for which the stages have room together.
    pub cache_bytes: u64,
}

impl<'a> ServingPool<'a> {
    /// Loads the embedding and the head. Requests to the returned model wait for [`Self::run`].
    pub fn open(
        pool: PoolLeader,
        model: &'a Model,
        context: usize,
    ) -> Result<(Self, ServedModel), Error> {
        model.check_is_grid("pools")?;
        let kernels = model.kernels.as_ref();
        let dims = model.loader().dims();
        let precision = model.precision();
        let tokens = PIPELINE_LANES * CONTEXTS_PER_LANE * context.next_multiple_of(CACHE_BLOCK);
        let costs = ServingCosts::new(&dims, precision, tokens);
        costs.check_leader(pool.local.offer.budget.bytes)?;
        let read = |name: &str, shape: &[usize]| model.loader().read(name, shape);
        let packed = PackedModel::with_pipeline(kernels, dims, precision, context, &read)?;
        let pipeline = packed.pipeline().cloned().unwrap_or_default();
        let cache_bytes = KvCache::size_bytes(&packed, tokens);
        let served = to_served(model, packed, context)?;
        let checkpoint = pin_checkpoint(model, &pool.dir.join(PINNED))?;
        let original = model.checkpoint().map_or(checkpoint.as_path(), |saved| saved.path());
        let base = BaseModel::path_for(original);
        let mut readable = checkpoint_files(&checkpoint)?;
        if dims.lora.is_some() {
            readable.extend(checkpoint_files(&base)?);
        }
        let access = FileAccess { readable, checkpoints: None };
        access.check_links()?;
        pool.leader.set_access(access);
        let profile = precision;
        let layers = Vec::new();
        let task = ServingTask { checkpoint, base, model: served.hash, context, profile, layers };
        let own = Arc::new(Mutex::new(HeldStage::new(model.kernels.clone())));
        Ok((Self { pool, model, task, costs, pipeline, own, cache_bytes }, served))
    }

    /// Forms one ring after another, until a stop is requested. The machines then wait for the
    /// leader to start again.
    ///
    /// # Errors
    /// If the leader cannot load or compute its own layers.
    pub fn run(&self) -> Result<(), Error> {
        let mut placed = Vec::new();
        let mut announced = String::new();
        while !self.pool.stop.is_requested() {
            let machines = self.pool.machines(&[]);
            let usable = without_unreliable(&machines, |it| self.costs.place(it, &[]).is_some());
            let placement = self.costs.place(&usable, &ids(&placed));
            let mut text = self.costs.describe(&usable, placement.as_deref());
            text += &describe_unreliable(&machines);
            if text != announced {
                self.pool.leader.announce(&text);
                self.pool.leader.set_placement(&text);
                announced = text;
            }
            if let Some(placement) = placement {
                let layers;
                (placed, layers) = placement.into_iter().unzip();
                self.attempt(&placed, ServingTask { layers, ..self.task.clone() })?;
            }
            thread::sleep(POLL_PERIOD);
        }
        // Otherwise the next start removes it.
        _ = files::remove_dir(&self.pool.dir.join(PINNED));
        Ok(())
    }

    /// Runs one formation, until it fails or one of its machines leaves.
    fn attempt(&self, placed: &[Candidate], task: ServingTask) -> Result<(), Error> {
        let leader = &self.pool.leader;
        let sent = Task::new(&self.model.config, TaskKind::Serve(task.clone()));
        let formation = self.pool.begin(placed, &sent)?;
        let is_over = AtomicBool::new(false);
        let (failures, led) = thread::scope(|scope| {
            let leading = scope.spawn(|| self.lead(&formation, &task, &is_over));
            while !leading.is_finished()
                && !self.pool.stop.is_requested()
                && leader.are_working(placed)
            {
                thread::sleep(POLL_PERIOD);
            }
            is_over.store(true, Ordering::Relaxed);
            // This closes the links, which ends every wait for a batch.
            (leader.end(placed, true), leading.join())
        });
        self.pipeline.set_ring(None);
        for (machine, failure) in failures {
            match failure.origin {
                FailureOrigin::Own => leader.note_failure(&machine, &failure.message),
                FailureOrigin::Network => leader.announce(&format!(
                    "interrupted by {}: {}",
                    machine.offer.name, failure.message
                )),
                FailureOrigin::Consequence => {}
            }
        }
        led.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Hands the server the ring once all stages have their layers. Empty batches then reveal a
    /// broken link, and let idle stages notice a stop request.
    fn lead(
        &self,
        formation: &Formation,
        task: &ServingTask,
        is_over: &AtomicBool,
    ) -> Result<(), Error> {
        let world = match formation.connect() {
            Ok((world, _)) => world,
            Err(error) => {
                tracing::warn!("the pool forms anew: {}", one_line(&error));
                return Ok(());
            }
        };
        lock(&self.own).load(task, world.as_ref())?;
        let ring = Arc::new(Ring::new(world, self.own.clone(), self.pipeline.clone()));
        if ring.await_stages() {
            self.pipeline.set_ring(Some(ring.clone()));
            self.pool.leader.announce("all layers are loaded; serving");
            while !is_over.load(Ordering::Relaxed) && ring.pass(StageBatch::default()).is_some() {
                self.pool.leader.note_work();
                thread::sleep(2 * POLL_PERIOD);
            }
        }
        Ok(ring.close()?)
    }
}

/// Hard-links a checkpoint's files into `pinned`, because spares need them after a running trainer
/// has pruned it. Returns the directory to serve.
fn pin_checkpoint(model: &Model, pinned: &Path) -> Result<PathBuf, Error> {
    let Some(saved) = model.checkpoint() else {
        // The machines verify what they read against the hashes of a checkpoint.
        files::remove_dir(pinned)?;
        return model.to_served_checkpoint(pinned);
    };
    let checkpoint = saved.path();
    // Once pinned, the target of a symlink would pass for a regular file.
    FileAccess { readable: checkpoint_files(checkpoint)?, checkpoints: None }.check_links()?;
    files::remove_dir(pinned)?;
    files::create_dir(pinned, 0o700)?;
    for (name, file) in saved.model_files() {
        if let Err(why) = file.hard_link(&pinned.join(name)) {
            tracing::warn!(
                "cannot link {} into the pool's {dir} ({why}); it must stay while the pool serves",
                checkpoint.display(),
                dir = named("dir")
            );
            return Ok(checkpoint.to_owned());
        }
    }
    Ok(pinned.to_owned())
}

/// The subdirectory of the pool's directory for [`pin_checkpoint`].
const PINNED: &str = ".served-checkpoint";
/// Each batch has a KV cache for this many completions of full length, or more shorter ones.
const CONTEXTS_PER_LANE: usize = 4;
