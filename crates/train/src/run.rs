//! The training loop: steps, evaluations, checkpoints and stopping.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::Hash;
use neuroshard_base::files::{self, DirLock};
use neuroshard_base::metrics;
use neuroshard_base::metrics::{
    EvalRecord, EventFile, MetricsRecord, Samples, SamplesRecord, StepLog, StepRecord,
    TaskEvalRecord,
};
use neuroshard_collective::{Communicator, agree, run_on_rank_zero};
use neuroshard_data::Batch;
use neuroshard_formats::checkpoint::{CheckpointLosses, Retention};

use super::communication::timeouts::Timeouts;
use super::integrity::recovery::{Recovery, is_recoverable};
use super::memory::MemoryGauge;
use super::observer::{Observer, TrainEvent};
use super::optimizer::loss_spike::SpikeDecision;
use super::passes::evaluate::evaluate_run;
use super::passes::tally::Evaluation;
use super::persistence::receipts::SegmentReceiptWriter;
use super::persistence::run_dir::{inherit, keep_parent, load_trainer, open_run_dir};
use super::persistence::run_log::{open_events, open_log, open_scores, record_failure};
use super::persistence::save::Saver;
use super::private::{Disclosure, PrivacyStatement, PrivateTraining, open_private};
use super::settings::setup::RunSetup;
use super::step::StepOutcome;
use super::{Error, StartMode, StopReasons, Trainer};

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
    pub ending: RunEnding,
    /// The trainer at its end.
    pub trainer: Trainer,
    /// Its last checkpoint.
    pub checkpoint: Option<PathBuf>,
    /// Hash of its state.
    pub state_hash: Hash,
    /// Loss of the last step run by this process.
    pub last_loss: Option<f64>,
    /// The last evaluation run by this process.
    pub evaluation: Option<Evaluation>,
    /// The same for each dataset of a mixture, and each validation set.
    pub source_evaluations: Vec<metrics::SourceEvalRecord>,
    /// The same for each task.
    pub task_evaluations: Vec<TaskEvalRecord>,
}

/// Trains until the plan's last step or a stop request. After a hardware fault or a NaN, it rolls
/// back to a checkpoint and tries again. Collective: all ranks end the same way.
pub fn run(mut setup: RunSetup<'_>, observer: &mut dyn Observer) -> Result<RunOutcome, Error> {
    let mut recovery = Recovery::default();
    loop {
        let mut run = RunLoop::start(setup.clone(), observer)?;
        let recovered = match run.train(&mut recovery) {
            Ok((checkpoint, state_hash)) => return Ok(run.into_outcome(checkpoint, state_hash)),
            Err(error) if is_recoverable(&error) => run.recover(error, &mut recovery),
            Err(error) => Err(error),
        };
        recovered.inspect_err(|error| record_failure(&setup, error))?;
        setup.start = StartMode::Resume;
    }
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
    /// Only on rank 0 of a run that is not private.
    scores: Option<StepLog>,
    /// Set unless the run is private.
    receipts: Option<SegmentReceiptWriter>,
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
    evaluation: Option<Evaluation>,
    source_evaluations: Vec<metrics::SourceEvalRecord>,
    task_evaluations: Vec<TaskEvalRecord>,
}

impl<'a, 'o> RunLoop<'a, 'o> {
    /// Creates or opens the run directory, the trainer and the logs.
    fn start(mut setup: RunSetup<'a>, observer: &'o mut dyn Observer) -> Result<Self, Error> {
        let world = setup.mesh.world().clone();
        let mut timeouts = Timeouts::new(setup.deadline);
        world.set_timeout(timeouts.disk_timeout());
        let (found, lock) = open_run_dir(&setup, observer)?;
        let parent = keep_parent(&setup)?;
        let (found, parent) = inherit(&mut setup, found, parent)?;
        let memory = MemoryGauge::new(setup.kernels.as_ref());
        let mut trainer = load_trainer(&setup, found.as_ref(), parent.as_ref())?;
        let done = trainer.steps_done();
        let private = open_private(&mut setup, done)?;
        let found = found.map(|saved| (done, saved.path().to_owned()));
        let mut saver = Saver::new(&setup, &trainer, &timeouts, found)?;
        if parent.is_some() {
            // Before config.toml: a run that has it but no checkpoint starts from random weights.
            saver.save_and_wait(&mut trainer, &setup, &mut timeouts, observer)?;
        }
        let log = agree(world.as_ref(), open_log(&setup, done))?;
        let losses = setup.mesh.is_rank_zero().then(|| CheckpointLosses::read(&setup.dir));
        saver.losses = agree(world.as_ref(), losses.transpose())?.unwrap_or_default();
        let scores = open_scores(&setup, done);
        let events = open_events(&setup, done);
        let receipts = SegmentReceiptWriter::open(&setup, &trainer, observer)?;
        let mut run = Self {
            setup,
            world,
            observer,
            trainer,
            private,
            revealed: None,
            log,
            scores,
            receipts,
            events,
            memory,
            saver,
            timeouts,
            _lock: lock,
            stop: StopReasons::NONE,
            last_loss: None,
            evaluation: None,
            source_evaluations: Vec::new(),
            task_evaluations: Vec::new(),
        };
        run.catch_up_on_evaluation()?;
        if done == 0 {
            run.offer_weights();
        }
        Ok(run)
    }

    /// Evaluates the weights that the run has loaded, if that is due and not in the log: they are
    /// its parent's, or a signal came between its last step and that step's evaluation.
    fn catch_up_on_evaluation(&mut self) -> Result<(), Error> {
        let done = self.trainer.steps_done();
        let is_trained = done > 0 || self.setup.plan.parent.is_some();
        let mut missing = [u8::from(is_trained && !self.saver.losses.is_evaluated(done))];
        self.world.broadcast(0, &mut missing)?;
        if missing[0] == 1 {
            self.evaluate_if_due()?;
        }
        Ok(())
    }

    /// Whether all its steps are done.
    fn is_over(&self) -> bool {
        self.trainer.steps_done() >= self.setup.plan.train.stop_after
    }

    /// All remaining steps, then [`Self::finish`].
    fn train(&mut self, recovery: &mut Recovery) -> Result<(Option<PathBuf>, Hash), Error> {
        self.trainer.abandon_steps_on(&self.setup.stop);
        while !self.is_over() && self.stop.is_empty() {
            let advanced = self.advance();
            advanced.map_err(|error| in_step(self.trainer.steps_done(), error))?;
            recovery.note_step(self.trainer.steps_done(), self.observer);
        }
        self.finish()
    }

    /// One step, and what is due after it.
    fn advance(&mut self) -> Result<(), Error> {
        match self.step() {
            Err(Error::Interrupted(stop)) => self.stop |= stop,
            stepped => stepped?,
        }
        let is_time_to_save = self.stop.take(StopReasons::CHECKPOINT);
        self.add_receipt_if_due()?;
        self.evaluate_if_due()?;
        self.offer_weights();
        let step = self.trainer.steps_done();
        let train = &self.setup.plan.train;
        let every = train.checkpoint_every;
        let is_halfway =
            self.setup.policy.saves_twice && step.checked_rem(every) == Some(every / 2);
        if is_time_to_save
            || is_halfway
            || is_due(step, train.checkpoint_every)
            || is_due(step, train.export_every)
        {
            self.prepare_save()?;
            self.saver.save(&mut self.trainer, &self.setup, &mut self.timeouts, self.observer)?;
        }
        if is_halfway && every == 1 {
            self.saver.wait(&mut self.timeouts, self.observer)?;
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
        let step = self.trainer.steps_done();
        let mut stop = self.setup.stop.reasons() | self.setup.stop.replacement();
        let period = self.setup.plan.train.checkpoint_period();
        let period =
            period.map(|period| if self.setup.policy.saves_twice { period / 2 } else { period });
        if period.is_some_and(|period| self.saver.unsaved_time() >= period)
            || self.saver.is_retry_due()
        {
            stop |= StopReasons::CHECKPOINT;
        }
        if self.setup.mesh.is_rank_zero() && self.saver.is_purged() {
            self.observer
                .observe(&TrainEvent::Warning("the last checkpoint is gone; saving again"));
            stop |= StopReasons::CHECKPOINT;
        }
        let norms_every = self.setup.metrics.norms_every.unwrap_or(0);
        self.trainer.norms = is_due(step + 1, norms_every).then(Vec::new);
        let outcome = match &self.private {
            Some(private) => private.step(self.setup.loader, &mut self.trainer, stop),
            None => self.trainer.next_step(self.setup.loader, stop),
        };
        let outcome = outcome.map_err(|error| in_step(step + 1, error))?;
        self.timeouts.record_step(started.elapsed());
        self.stop |= outcome.stop;
        let record = self.record(&outcome, started.elapsed());
        if outcome.loss.is_finite() {
            self.last_loss = Some(outcome.loss);
        }
        if outcome.is_spike {
            self.observer.observe(&TrainEvent::SpikeReproduced { step: outcome.step });
        }
        if let SpikeDecision::Skip { what, deviations } = outcome.decision {
            self.observer.observe(&TrainEvent::Skipped { step: outcome.step, what, deviations });
        }
        self.observer.observe(&TrainEvent::Step(&record));
        self.append(MetricsRecord::Step(record));
        for norms in self.trainer.norms.take().unwrap_or_default() {
            self.append(MetricsRecord::Norms(norms));
        }
        Ok(())
    }

    /// The metrics record of a step. `took` includes reading its batch.
    fn record(&mut self, outcome: &StepOutcome, took: Duration) -> StepRecord {
        let plan = self.setup.plan;
        let seconds = took.as_secs_f64();
        let tokens_per_s = plan.tokens_per_step as f64 / seconds;
        let flops_per_token = plan.dims.flops_per_token_strict(plan.train.seq_len);
        let flops = flops_per_token as f64 * tokens_per_s;
        let peak_of_all = |peak: f64| peak * self.world.size() as f64;
        // A private run does not read packed chats.
        let dataset = self.setup.loader.dataset();
        let real_share = if plan.privacy.is_on() { 1.0 } else { dataset.real_share() };
        let follows_growth = self.setup.has_random_start
            && plan.parent.is_some_and(|smaller| smaller.step + 1 == outcome.step);
        StepRecord {
            step: outcome.step,
            loss: outcome.loss,
            lr: outcome.lr,
            grad_norm: outcome.grad_norm,
            skipped: outcome.decision != SpikeDecision::Apply,
            tokens: plan.tokens(outcome.step),
            step_ms: seconds * 1e3,
            exchange_ms: outcome.exchange.as_secs_f64() * 1e3,
            tokens_per_s: tokens_per_s * real_share,
            gflops: flops / 1e9,
            mfu: self.setup.peak_flops.map(|peak| flops / peak_of_all(peak)),
            memory_bytes: self.memory.bytes(self.setup.kernels.as_ref()),
            grown_to: follows_growth.then(|| plan.dims.parameters()),
        }
    }

    /// Writes a receipt at the end of each segment, and after the last step.
    fn add_receipt_if_due(&mut self) -> Result<(), Error> {
        let step = self.trainer.steps_done();
        let train = &self.setup.plan.train;
        match (&mut self.receipts, self.last_loss) {
            (Some(receipts), Some(loss))
                if step == train.steps || is_due(step, train.segment_steps()) =>
            {
                receipts.add(&self.trainer, loss)
            }
            _ => Ok(()),
        }
    }

    /// Evaluates every `train.eval_every` steps, and after the last. A run that starts from another
    /// run or a model also evaluates before its first step, so that it can be judged against that.
    fn evaluate_if_due(&mut self) -> Result<(), Error> {
        let step = self.trainer.steps_done();
        let train = &self.setup.plan.train;
        let is_first = self.setup.plan.parent.is_some_and(|parent| parent.step == step);
        let is_last = step == train.stop_after;
        if !is_first && !is_last && !is_due(step, train.eval_every) || !self.stop.is_empty() {
            return Ok(());
        }
        self.world.set_timeout(self.timeouts.step_timeout());
        let started = Instant::now();
        let mut measure = |batch: &Batch, measure| self.trainer.measure(batch, measure);
        let found = match evaluate_run(&self.setup, &mut measure) {
            Err(Error::Interrupted(stop)) => {
                self.stop |= stop;
                return Ok(());
            }
            found => found?,
        };
        self.source_evaluations.clear();
        self.task_evaluations.clear();
        for (name, text) in found.texts {
            let record = text.source_record(step, &name);
            self.observer.observe(&TrainEvent::SourceEvaluated(&record));
            self.keep_samples(Some(name), text.samples);
            self.append(MetricsRecord::SourceEval(record.clone()));
            self.source_evaluations.push(record);
        }
        for (name, samples) in found.tasks {
            let record = TaskEvalRecord::from_samples(step, &name, &samples);
            self.observer.observe(&TrainEvent::TaskEvaluated(&record));
            self.keep_samples(Some(name), samples);
            self.append(MetricsRecord::TaskEval(record.clone()));
            self.task_evaluations.push(record);
        }
        let Some(heldout) = found.heldout else { return Ok(()) };
        self.evaluation = Some(heldout.evaluation);
        let record = EvalRecord {
            epsilon: self.privacy_statement().and_then(|statement| statement.epsilon),
            eval_ms: started.elapsed().as_secs_f64() * 1e3,
            ..heldout.record(step)
        };
        // Which checkpoint is kept as the best would tell about the held-out text.
        let may_choose = self.setup.plan.privacy.may_depend_on_text(Disclosure::Losses);
        self.saver.losses.add_evaluation(step, if may_choose { record.loss } else { f64::NAN });
        self.keep_samples(None, heldout.samples);
        self.observer.observe(&TrainEvent::Evaluated(&record));
        self.append(MetricsRecord::Eval(record));
        Ok(())
    }

    /// Logs what a paired comparison with this step's score on `text` needs.
    fn keep_samples(&mut self, text: Option<String>, samples: Samples) {
        let record = SamplesRecord { step: self.trainer.steps_done(), text, samples };
        if let Some(scores) = self.scores.as_mut().filter(|_| record.fits_a_line()) {
            scores.append(&record);
        }
    }

    /// Shows the trainer to the observer, unless the run is about to end and return it.
    fn offer_weights(&mut self) {
        if !self.is_over() && self.stop.is_empty() {
            self.observer.observe(&TrainEvent::BetweenSteps(&self.trainer));
        }
    }

    /// The privacy spent so far, on rank 0 of a private run. Takes up to a second.
    fn privacy_statement(&mut self) -> Option<PrivacyStatement> {
        let step = self.trainer.steps_done();
        let private = self.private.as_ref().filter(|_| self.setup.mesh.is_rank_zero())?;
        if self.revealed.is_none_or(|(known, _)| known != step) {
            self.revealed = Some((step, private.statement(step)));
        }
        self.revealed.map(|(_, statement)| statement)
    }

    /// Brings the logs and attachments up to the step that is about to be saved.
    fn prepare_save(&mut self) -> Result<(), Error> {
        self.world.set_timeout(self.timeouts.disk_timeout());
        run_on_rank_zero(self.world.as_ref(), || {
            files::restore_kept(self.setup.dir.path());
            if let Some(log) = &mut self.log {
                files::optional(&self.setup.dir.metrics(), || log.sync());
            }
            if let Some(scores) = &mut self.scores {
                files::optional(&self.setup.dir.scores(), || scores.sync());
            }
            self.receipts.as_mut().map_or(Ok(()), SegmentReceiptWriter::sync)
        })?;
        if let Some(statement) = self.privacy_statement() {
            statement.attach(&mut self.setup.attachments);
        }
        Ok(())
    }

    /// Writes the last checkpoint. Returns it, and the hash of the state.
    fn finish(&mut self) -> Result<(Option<PathBuf>, Hash), Error> {
        // The last checkpoint always has a receipt.
        if let (Some(receipts), Some(loss)) = (&mut self.receipts, self.last_loss) {
            receipts.add(&self.trainer, loss)?;
        }
        self.prepare_save()?;
        self.saver.save_and_wait(
            &mut self.trainer,
            &self.setup,
            &mut self.timeouts,
            self.observer,
        )?;
        let checkpoint = self.saver.finish(&mut self.timeouts, self.observer)?;
        let state_hash = self.trainer.state_hash()?;
        self.trainer.verify_state()?;
        if self.is_over() {
            let dir = self.setup.dir.checkpoints();
            let best = self.saver.losses.best().map(|(step, _)| step);
            let tidy = || {
                files::optional(&dir, || Retention { best, ..self.setup.retention() }.finish(&dir));
                Ok::<_, Error>(())
            };
            run_on_rank_zero(self.world.as_ref(), tidy)?;
        }
        Ok((checkpoint, state_hash))
    }

    /// Prepares for another attempt after `error`, or returns the error that ends the run.
    fn recover(mut self, error: Error, recovery: &mut Recovery) -> Result<(), Error> {
        self.world.set_timeout(self.timeouts.disk_timeout());
        match self.saver.finish(&mut self.timeouts, self.observer) {
            Err(error) if !is_recoverable(&error) => Err(error),
            _ => recovery.handle(error, &self.trainer, &self.setup, self.observer),
        }
    }

    fn into_outcome(self, checkpoint: Option<PathBuf>, state_hash: Hash) -> RunOutcome {
        RunOutcome {
            ending: if self.is_over() {
                RunEnding::Finished
            } else {
                RunEnding::Stopped(self.stop)
            },
            state_hash,
            trainer: self.trainer,
            checkpoint,
            last_loss: self.last_loss,
            evaluation: self.evaluation,
            source_evaluations: self.source_evaluations,
            task_evaluations: self.task_evaluations,
        }
    }

    fn append(&mut self, record: MetricsRecord) {
        let record = self.setup.plan.privacy.redact(record);
        if let Some(log) = &mut self.log {
            log.append(&record);
        }
        if let Some(events) = &mut self.events {
            events.append(record.step(), &record.scalars());
        }
    }
}

/// Adds the step to a communication error.
fn in_step(step: u64, error: Error) -> Error {
    match error {
        Error::Collective(source) => Error::Exchange { step, source },
        other => other,
    }
}

/// Whether something that happens every `every` steps (0: never) happens after `step`.
fn is_due(step: u64, every: u64) -> bool {
    every > 0 && step.is_multiple_of(every)
}
