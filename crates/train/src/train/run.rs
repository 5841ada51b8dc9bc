//! The training loop: steps, evaluations, checkpoints and stopping.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::communication::timeouts::Timeouts;
use super::memory::MemoryGauge;
use super::observer::{Observer, TrainEvent};
use super::optimizer::loss_spike::SpikeDecision;
use super::passes::evaluate::{EvalOutcome, Evaluation, evaluate_run};
use super::persistence::attachments;
use super::persistence::receipts::ReceiptWriter;
use super::persistence::run_log::{open_events, open_log};
use super::persistence::save::Saver;
use super::private::{PrivacyStatement, PrivateTraining, open_private};
use super::settings::setup::{RunSetup, StartMode};
use super::step::StepOutcome;
use super::{Error, LossTrend, StopReasons, Trainer, check_equal, growth};
use crate::checkpoint::SavedCheckpoint;
use crate::collective::{Communicator, agree};
use crate::crypto::Hash;
use crate::data::Batch;
use crate::files::DirLock;
use crate::metrics::{EvalRecord, EventFile, MetricsRecord, RunDir, StepLog, StepRecord};
use crate::{checkpoint, metrics};

/// How a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunEnding {
    /// All its steps are done.
    Finished,
    /// A stop was requested, and a checkpoint was written.
    Stopped(StopReasons),
}

/// The result of a run.
#[derive(Debug)]
pub struct RunOutcome {
    /// How it ended.
    pub ending: RunEnding,
    /// The trainer at its end.
    pub trainer: Trainer,
    /// Its last checkpoint.
    pub checkpoint: Option<PathBuf>,
    /// Hash of its state.
    pub state_hash: Hash,
    /// Loss of the last step that was done here.
    pub last_loss: Option<f64>,
    /// The last evaluation that was done here.
    pub evaluation: Option<Evaluation>,
    /// The same for each dataset of a mixture, and each validation set.
    pub source_evaluations: Vec<metrics::SourceEvalRecord>,
    /// Whether its loss was flat at the end, according to [`RunSetup::loss_trend`].
    pub is_flat: bool,
}

/// Trains until the plan's last step, a loss plateau or a stop request. Collective: all ranks end
/// the same way.
pub fn run(setup: RunSetup<'_>, observer: &mut dyn Observer) -> Result<RunOutcome, Error> {
    let mut run = RunLoop::start(setup, observer)?;
    while !run.is_over() && run.stop.is_empty() {
        let advanced = run.advance();
        advanced.map_err(|error| in_step(run.trainer.steps_done(), error))?;
    }
    run.finish()
}

/// A run in progress.
struct RunLoop<'a, 'o> {
    setup: RunSetup<'a>,
    world: Arc<dyn Communicator>,
    observer: &'o mut dyn Observer,
    trainer: Trainer,
    /// Set if the run is differentially private.
    private: Option<PrivateTraining>,
    /// The privacy spent up to some step, cached on rank 0.
    revealed: Option<(u64, PrivacyStatement)>,
    /// Only on rank 0.
    log: Option<StepLog>,
    /// Set if receipts are on.
    receipts: Option<ReceiptWriter>,
    /// The log's copy for TensorBoard, if it is on.
    events: Option<EventFile>,
    memory: MemoryGauge,
    saver: Saver,
    timeouts: Timeouts,
    /// Only on rank 0.
    _lock: Option<DirLock>,
    /// The stop requests of all ranks so far.
    stop: StopReasons,
    last_loss: Option<f64>,
    evaluation: Option<(Evaluation, Vec<metrics::SourceEvalRecord>)>,
}

impl<'a, 'o> RunLoop<'a, 'o> {
    /// Creates or opens the run directory, the trainer and the logs.
    fn start(mut setup: RunSetup<'a>, observer: &'o mut dyn Observer) -> Result<Self, Error> {
        let (world, mut timeouts) = (setup.mesh.world().clone(), Timeouts::new(setup.deadline));
        world.set_timeout(timeouts.disk_timeout());
        let (found, lock) = open_run_dir(&setup, observer)?;
        let (found, parent) = open_parent(&mut setup, found)?;
        let (kernels, plan, mesh) = (setup.kernels.clone(), setup.plan, &setup.mesh);
        let (memory, layers) = (MemoryGauge::new(kernels.as_ref()), setup.layers.clone());
        let trainer = match (&found, &parent) {
            (Some(saved), _) => Trainer::from_saved(kernels, plan, mesh, layers, saved),
            (None, Some(saved)) => Trainer::from_parent(kernels, plan, mesh, layers, saved),
            (None, None) => Trainer::new(kernels, plan, mesh, layers),
        };
        let trainer = agree(world.as_ref(), trainer)?;
        let done = trainer.steps_done();
        let private = open_private(&mut setup, done)?;
        let found = found.map(|saved| (done, saved.path().to_owned()));
        let mut saver = Saver::new(&setup, &trainer, &timeouts, found)?;
        if parent.is_some() {
            // Before config.toml: a run that has it but no checkpoint starts from random weights.
            saver.save(&trainer, &setup, &mut timeouts, observer)?;
            saver.wait(&mut timeouts, observer)?;
        }
        let log = agree(world.as_ref(), open_log(&setup, done))?;
        let events = agree(world.as_ref(), open_events(&setup, done))?;
        if let Some(trend) = &mut setup.loss_trend {
            trend.resume(&setup.dir.metrics(), done, world.as_ref())?;
        }
        let receipts = ReceiptWriter::open(&setup, &trainer, observer)?;
        let logged = log.as_ref().and_then(|_| metrics::last_eval_step(&setup.dir.metrics()));
        let mut run = Self {
            setup,
            world,
            observer,
            trainer,
            private,
            revealed: None,
            log,
            receipts,
            events,
            memory,
            saver,
            timeouts,
            _lock: lock,
            stop: StopReasons::NONE,
            last_loss: None,
            evaluation: None,
        };
        // A signal may have come between this step and its evaluation.
        let mut missing = [u8::from(done > 0 && logged != Some(done))];
        run.world.broadcast(0, &mut missing)?;
        if missing[0] == 1 {
            run.evaluate_if_due()?;
        }
        if done == 0 {
            run.sample_if_due();
        }
        Ok(run)
    }

    /// Whether all its steps are done, or the loss is flat.
    fn is_over(&self) -> bool {
        self.trainer.steps_done() >= self.setup.plan.train.stop_after || self.is_flat()
    }

    fn is_flat(&self) -> bool {
        self.setup.loss_trend.as_ref().is_some_and(LossTrend::is_flat)
    }

    /// One step, and what is due after it.
    fn advance(&mut self) -> Result<(), Error> {
        self.step()?;
        self.compare_if_due()?;
        self.add_receipt_if_due()?;
        self.evaluate_if_due()?;
        self.sample_if_due();
        let (step, train) = (self.trainer.steps_done(), &self.setup.plan.train);
        if is_due(step, train.checkpoint_every) || is_due(step, train.export_every) {
            self.save()?;
        }
        self.saver.poll(&self.setup, &mut self.timeouts, self.observer)
    }

    /// One optimizer step, logged.
    fn step(&mut self) -> Result<(), Error> {
        let timeout = self.timeouts.step_timeout();
        self.world.set_timeout(timeout);
        self.trainer.set_timeout(timeout);
        if self.timeouts.is_time_up() {
            self.setup.stop.request_for_time_limit();
        }
        let started = Instant::now();
        let (step, mine) = (self.trainer.steps_done(), self.trainer.sequences());
        let stop = self.setup.stop.reasons() | self.setup.stop.replacement();
        let outcome = match &self.private {
            Some(private) => private.step(self.setup.loader, &mut self.trainer, stop),
            None => {
                let batch = self.setup.loader.sequences(step, mine.start, mine.len())?;
                self.trainer.step(&batch, stop)
            }
        };
        let outcome = outcome.map_err(|error| in_step(step + 1, error))?;
        self.timeouts.record_step(started.elapsed());
        self.stop |= outcome.stop;
        let record = self.record(&outcome, started.elapsed());
        if outcome.loss.is_finite() {
            self.last_loss = Some(outcome.loss);
        }
        if let Some(trend) = &mut self.setup.loss_trend {
            trend.add(outcome.step, outcome.loss);
        }
        if let SpikeDecision::Skip { what, deviations } = outcome.decision {
            self.observer.observe(&TrainEvent::Skipped { step: outcome.step, what, deviations });
        }
        self.observer.observe(&TrainEvent::Step(&record));
        self.append(&MetricsRecord::Step(record))
    }

    /// The metrics record of a step. `took` includes reading its batch.
    fn record(&mut self, outcome: &StepOutcome, took: Duration) -> StepRecord {
        let (plan, seconds) = (self.setup.plan, took.as_secs_f64());
        let tokens_per_s = plan.tokens_per_step as f64 / seconds;
        let flops_per_token = plan.dims.flops_per_token_strict(plan.train.seq_len);
        let flops = flops_per_token as f64 * tokens_per_s;
        let peak_of_all = |peak: f64| peak * self.world.size() as f64;
        StepRecord {
            step: outcome.step,
            loss: outcome.loss,
            lr: outcome.lr,
            grad_norm: outcome.grad_norm,
            skipped: outcome.decision != SpikeDecision::Apply,
            tokens: plan.tokens(outcome.step),
            step_ms: seconds * 1e3,
            exchange_ms: outcome.exchange.as_secs_f64() * 1e3,
            tokens_per_s,
            gflops: flops / 1e9,
            mfu: self.setup.peak_flops.map(|peak| flops / peak_of_all(peak)),
            memory_bytes: self.memory.bytes(self.setup.kernels.as_ref()),
        }
    }

    /// Checks that the data-parallel replicas have identical weights.
    fn compare_if_due(&mut self) -> Result<(), Error> {
        let (step, data) = (self.trainer.steps_done(), self.setup.mesh.dp_group());
        if data.size() == 1 || !is_due(step, self.setup.plan.parallel.compare_every) {
            return Ok(());
        }
        let Some(hash) = self.trainer.replica_hash()? else { return Ok(()) };
        check_equal(data.as_ref(), "other weights after the last step", hash.as_bytes())
    }

    /// Writes a receipt every `train.receipt_every` steps, and after the last.
    fn add_receipt_if_due(&mut self) -> Result<(), Error> {
        let (step, train) = (self.trainer.steps_done(), &self.setup.plan.train);
        match (&mut self.receipts, self.last_loss) {
            (Some(receipts), Some(loss))
                if step == train.steps || is_due(step, train.receipt_every) =>
            {
                receipts.add(&self.trainer, loss)
            }
            _ => Ok(()),
        }
    }

    /// Evaluates every `train.eval_every` steps, and after the last.
    fn evaluate_if_due(&mut self) -> Result<(), Error> {
        let (step, train) = (self.trainer.steps_done(), &self.setup.plan.train);
        let is_last = step == train.stop_after || self.is_flat();
        if !is_last && !is_due(step, train.eval_every) || !self.stop.is_empty() {
            return Ok(());
        }
        self.world.set_timeout(self.timeouts.step_timeout());
        let started = Instant::now();
        let mut losses = |batch: &Batch| self.trainer.losses(batch);
        let (found, sources) = evaluate_run(&self.setup, step, &mut losses)?;
        for source in &sources {
            self.observer.observe(&TrainEvent::SourceEvaluated(source));
            self.append(&MetricsRecord::SourceEval(source.clone()))?;
        }
        let found = match found {
            EvalOutcome::Done(found) => found,
            EvalOutcome::NoHeldout => return Ok(()),
            EvalOutcome::Stopped(stop) => {
                self.stop |= stop;
                return Ok(());
            }
        };
        self.evaluation = Some((found, sources));
        let (dataset, seq_len) = (self.setup.loader.dataset(), self.setup.plan.train.seq_len);
        let text_bytes = dataset.heldout_bytes(found.sequences, seq_len)?;
        let record = EvalRecord {
            step,
            loss: found.loss,
            perplexity: found.perplexity(),
            bits_per_byte: found.bits_per_byte(text_bytes),
            epsilon: self.privacy_statement().and_then(|statement| statement.epsilon),
            eval_tokens: found.tokens,
            eval_ms: started.elapsed().as_secs_f64() * 1e3,
        };
        self.observer.observe(&TrainEvent::Evaluated(&record));
        self.append(&MetricsRecord::Eval(record))
    }

    /// The caller of a run prints a sample at its end, so none is due then.
    fn sample_if_due(&mut self) {
        let (step, train) = (self.trainer.steps_done(), &self.setup.plan.train);
        if is_due(step, train.sample_every) && step < train.stop_after && self.stop.is_empty() {
            self.observer.observe(&TrainEvent::SampleDue(&self.trainer));
        }
    }

    /// The privacy spent so far, on rank 0 of a private run. Takes up to a second.
    fn privacy_statement(&mut self) -> Option<PrivacyStatement> {
        let (step, private) = (self.trainer.steps_done(), self.private.as_ref()?);
        self.log.as_ref()?;
        if self.revealed.is_none_or(|(known, _)| known != step) {
            self.revealed = Some((step, private.statement(step)));
        }
        self.revealed.map(|(_, statement)| statement)
    }

    /// Starts a checkpoint of this step, unless one exists.
    fn save(&mut self) -> Result<(), Error> {
        self.world.set_timeout(self.timeouts.disk_timeout());
        if let Some(log) = &mut self.log {
            log.sync().map_err(Error::file("write", log.path()))?;
        }
        if let Some(receipts) = &mut self.receipts {
            receipts.sync()?;
        }
        if let Some(statement) = self.privacy_statement() {
            statement.attach(&mut self.setup.attachments);
        }
        self.saver.save(&self.trainer, &self.setup, &mut self.timeouts, self.observer)
    }

    /// Writes the last checkpoint.
    fn finish(mut self) -> Result<RunOutcome, Error> {
        // The last checkpoint always has a receipt.
        if let (Some(receipts), Some(loss)) = (&mut self.receipts, self.last_loss) {
            receipts.add(&self.trainer, loss)?;
        }
        self.save()?;
        let (finished, is_flat) = (self.is_over(), self.is_flat());
        let checkpoint = self.saver.finish(&mut self.timeouts, self.observer)?;
        Ok(RunOutcome {
            ending: if finished { RunEnding::Finished } else { RunEnding::Stopped(self.stop) },
            state_hash: self.trainer.state_hash()?,
            trainer: self.trainer,
            checkpoint,
            last_loss: self.last_loss,
            evaluation: self.evaluation.as_ref().map(|(all, _)| *all),
            source_evaluations: self.evaluation.map_or_else(Vec::new, |(_, sources)| sources),
            is_flat,
        })
    }

    fn append(&mut self, record: &MetricsRecord) -> Result<(), Error> {
        if let Some(log) = &mut self.log {
            log.append(record).map_err(Error::file("write", log.path()))?;
        }
        if let Some(events) = &mut self.events {
            let written = events.append(record.step(), &record.scalars());
            written.map_err(Error::file("write", events.path()))?;
        }
        Ok(())
    }
}

/// Creates the run directory, or finds its latest complete checkpoint; the same on all ranks. Warns
/// of incomplete checkpoints. If all are incomplete that is an error, since starting over would be
/// a surprise. Rank 0 also locks the directory.
fn open_run_dir(
    setup: &RunSetup<'_>,
    observer: &mut dyn Observer,
) -> Result<(Option<SavedCheckpoint>, Option<DirLock>), Error> {
    let (world, dir) = (setup.mesh.world().as_ref(), &setup.dir);
    let checkpoints = dir.checkpoints();
    let anew = setup.start != StartMode::Resume || !dir.has_run();
    let mut anew = [u8::from(anew)];
    world.broadcast(0, &mut anew)?;
    let prepared = match (setup.mesh.is_rank_zero(), anew[0] == 1) {
        (false, _) => Ok(None),
        (true, true) => create_run_dir(dir, observer).map(Some),
        // Lock first: another process's unfinished checkpoint must not be removed.
        (true, false) => lock(dir, observer).and_then(|lock| {
            checkpoint::remove_unfinished(&checkpoints)?;
            Ok(Some(lock))
        }),
    };
    let lock = agree(world, prepared)?;
    if anew[0] == 1 {
        return Ok((None, lock));
    }
    let mut latest = checkpoint::find_latest(&checkpoints, world)?;
    for error in &latest.broken {
        observer.observe(&TrainEvent::Warning(&error.to_string()));
    }
    if latest.found.is_none() && !latest.broken.is_empty() {
        let (path, source) = (checkpoints, latest.broken.swap_remove(0));
        return Err(Error::NoValidCheckpoint { path, source });
    }
    match &latest.found {
        Some(saved) => {
            let step = saved.manifest().progress.step;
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

/// Locks the directory, waiting a little for a process that is just exiting.
fn lock(dir: &RunDir, observer: &mut dyn Observer) -> Result<DirLock, Error> {
    let path = dir.path();
    let notify = |owner: &str| {
        let (path, seconds) = (path.display(), LOCK_TIMEOUT.as_secs());
        observer.observe(&TrainEvent::Warning(&format!(
            "{path} is being trained by {owner}; waiting {seconds} s for its end"
        )));
    };
    let taken = DirLock::take_within(path, LOCK_TIMEOUT, notify)?;
    taken.map_err(|held| Error::RunBusy { path: path.to_owned(), owner: held.owner })
}

/// Opens the parent's checkpoint, if there is one, and inherits the attachments. Returns the run's
/// own checkpoint and the parent's; a parent that must grow becomes the run's own.
fn open_parent(
    setup: &mut RunSetup<'_>,
    found: Option<SavedCheckpoint>,
) -> Result<(Option<SavedCheckpoint>, Option<SavedCheckpoint>), Error> {
    let world = setup.mesh.world().as_ref();
    let parent = match setup.start {
        StartMode::From(path) => SavedCheckpoint::open_on_all_ranks(path, world).map(Some),
        StartMode::New | StartMode::Resume => Ok(None),
    };
    let parent = agree(world, parent.map_err(Error::from))?;
    let inherit =
        |saved| attachments::inherit(&mut setup.attachments, saved, setup.plan.train.seq_len);
    agree(world, found.as_ref().or(parent.as_ref()).map_or(Ok(()), inherit))?;
    Ok(match parent {
        Some(saved) if setup.plan.growth.is_some() => (Some(grow(setup, &saved)?), None),
        parent => (found, parent),
    })
}

/// Grows the checkpoint of a smaller model into the first one of this run. Collective.
fn grow(setup: &RunSetup<'_>, saved: &SavedCheckpoint) -> Result<SavedCheckpoint, Error> {
    let (world, checkpoints) = (setup.mesh.world().as_ref(), setup.dir.checkpoints());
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
    dir.other_contents().map_or(Ok(()), |name| Err(Error::DirInUse { path, name }))
}

/// Creates and locks the directory of a new run.
fn create_run_dir(dir: &RunDir, observer: &mut dyn Observer) -> Result<DirLock, Error> {
    check_unused(dir)?;
    fs::create_dir_all(dir.path()).map_err(Error::file("create", dir.path()))?;
    let lock = lock(dir, observer)?;
    // Another process may have started a run here at the same time.
    check_unused(dir)?;
    Ok(lock)
}

/// Adds the step to a communication error.
fn in_step(step: u64, error: Error) -> Error {
    match error {
        Error::Collective(source) => Error::Exchange { step, source },
        other => other,
    }
}

/// How long to wait for another process that holds the lock: it may be writing its last checkpoint.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether something that happens every `every` steps (0: never) happens after `step`.
fn is_due(step: u64, every: u64) -> bool {
    every > 0 && step.is_multiple_of(every)
}
