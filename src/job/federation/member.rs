//! A whole member in one process: a trainer that works beside its running [`Node`].

use std::fmt::Display;
use std::thread;
use std::time::{Duration, Instant};

use neuroshard_base::address::NodeAddress;
use neuroshard_diloco::member::MemberEnding;
use neuroshard_node::node::{self, NodeStatus, unix_time};
use neuroshard_train::train::StopSignal;

use crate::job::federation::error::FederationError;
use crate::job::federation::node::{Node, STACK_BYTES};
use crate::job::federation::node_dir::NodeDir;
use crate::job::federation::trainer::{FederatedTrainer, IdleLimit, MemberEvent, TrainerConfig};
use crate::job::{Error, JobOptions};

impl Node {
    /// Runs a trainer beside this node until `stop` is requested, the membership ends or one of the
    /// two fails, and then stops both. This is `neuroshard federation start`.
    ///
    /// The trainer runs only while the member has work, so it never ends for being idle. A
    /// validator without shares opens no device, and after the last round the trainer returns if a
    /// span is challenged. If the model outgrows this machine, the node continues alone, because
    /// the others may need its votes.
    ///
    /// # Errors
    /// Those of [`Self::wait`], [`FederatedTrainer::open`] and [`FederatedTrainer::train`].
    pub fn run_with_trainer(
        self,
        config: &TrainerConfig,
        stop: &StopSignal,
        mut observer: impl FnMut(MemberEvent<'_>) + Send,
    ) -> Result<(), Error> {
        let config = TrainerConfig { idle: IdleLimit::Unlimited, ..config.clone() };
        let train = |stop: &StopSignal| {
            let options = JobOptions { stop: stop.clone(), ..JobOptions::default() };
            FederatedTrainer::open(&config, options)?.train(&mut observer)
        };
        self.run_with(stop, train, |error| Some(error))
    }

    /// As [`Self::run_with_trainer`], for a trainer that `train` runs until it ends. `job_error`
    /// finds the library's error in one of `train`.
    pub(crate) fn run_with<E: From<Error> + Display + Send>(
        self,
        stop: &StopSignal,
        train: impl FnMut(&StopSignal) -> Result<MemberEnding, E> + Send,
        job_error: fn(&E) -> Option<&Error>,
    ) -> Result<(), E> {
        let dir = self.dir();
        let work = |stop: &StopSignal| match wait_for_work(dir, stop) {
            true => keep_training(dir, stop, train),
            false => Ok(MemberEnding::Stopped(stop.reasons())),
        };
        let wait_while = |is_running: &dyn Fn() -> bool| {
            while is_running() && !stop.is_requested() {
                thread::sleep(STOP_PERIOD);
            }
            Ok(())
        };
        let continues_alone = match self.supervise(work, wait_while) {
            // The node stays until no audit involves the member.
            Ok(ending) => ending == MemberEnding::NoMember,
            Err(error) if job_error(&error).is_some_and(is_outgrown) => {
                tracing::warn!("{error}");
                true
            }
            Err(error) => return Err(error),
        };
        wait_while(&|| continues_alone && self.is_running())?;
        Ok(self.stop()?)
    }

    /// Runs `work` on a thread, and calls `watch` with a test of whether that and the node both
    /// still run. When `watch` returns, `work` is stopped through its signal.
    pub(super) fn supervise<E: From<Error> + Send>(
        &self,
        work: impl FnOnce(&StopSignal) -> Result<MemberEnding, E> + Send,
        watch: impl FnOnce(&dyn Fn() -> bool) -> Result<(), Error>,
    ) -> Result<MemberEnding, E> {
        let stop = StopSignal::new();
        thread::scope(|scope| {
            let builder = thread::Builder::new().name("trainer".into()).stack_size(STACK_BYTES);
            let trainer = builder.spawn_scoped(scope, || work(&stop));
            let trainer = trainer.map_err(|error| Error::from(node::Error::Runtime(error)))?;
            let watched = watch(&|| self.is_running() && !trainer.is_finished());
            stop.interrupt();
            let worked = trainer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            watched?;
            worked
        })
    }

    /// Waits until a founder's node has reached another member, or needs none to commit a block.
    /// Returns at once if the genesis file has no address of another founder, who must then dial.
    ///
    /// # Errors
    /// [`FederationError::NoFounder`] after `timeout`.
    pub fn wait_for_founders(&self, stop: &StopSignal, timeout: Duration) -> Result<(), Error> {
        let dir = self.dir();
        let key = dir.signing_key()?.public_key();
        let genesis = dir.genesis()?;
        let others = genesis.members.iter().filter(|member| member.key != key);
        let addresses = Vec::from_iter(others.flat_map(|member| member.parsed_addresses()));
        let has_contact = |status: NodeStatus| {
            status.height > 0 || status.members.iter().any(|it| it.id != key && it.route.is_some())
        };
        let begun = Instant::now();
        while !addresses.is_empty() && self.is_running() && !stop.is_requested() {
            if dir.status().is_ok_and(has_contact) {
                break;
            }
            if begun.elapsed() >= timeout {
                let addresses = NodeAddress::list(&addresses);
                return Err(FederationError::NoFounder { addresses, dir: dir.path().into() }.into());
            }
            thread::sleep(STOP_PERIOD);
        }
        Ok(())
    }
}

/// Calls `train`, and again whenever a finished trainer is needed: a challenge can come after the
/// last round, and an amendment can lengthen the run.
pub(super) fn keep_training<E>(
    dir: &NodeDir,
    stop: &StopSignal,
    mut train: impl FnMut(&StopSignal) -> Result<MemberEnding, E>,
) -> Result<MemberEnding, E> {
    loop {
        let ending = train(stop)?;
        if ending != MemberEnding::Finished {
            return Ok(ending);
        }
        // The status may still show the work that has just been done.
        sleep(STATUS_PERIOD, stop);
        if !wait_for_work(dir, stop) {
            return Ok(ending);
        }
    }
}

/// Waits until the node in `dir` needs a trainer. Returns `false` after a stop request.
fn wait_for_work(dir: &NodeDir, stop: &StopSignal) -> bool {
    while !stop.is_requested() {
        if dir.status().is_ok_and(|status| status.is_alive(unix_time()) && status.needs_trainer()) {
            return true;
        }
        sleep(STATUS_PERIOD, stop);
    }
    false
}

/// Returns early after a stop request.
pub(super) fn sleep(time: Duration, stop: &StopSignal) {
    let begun = Instant::now();
    while begun.elapsed() < time && !stop.is_requested() {
        thread::sleep(STOP_PERIOD);
    }
}

fn is_outgrown(error: &Error) -> bool {
    match error {
        Error::Shared(error) => is_outgrown(error),
        error => matches!(error, Error::Federation(FederationError::Outgrown(..))),
    }
}

/// How often a node writes its status.
const STATUS_PERIOD: Duration = Duration::from_secs(1);
/// How soon a stop request is noticed.
const STOP_PERIOD: Duration = Duration::from_millis(50);
