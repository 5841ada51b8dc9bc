//! A whole member in one process: a trainer that works beside its running [`Node`].

use std::panic::{self, AssertUnwindSafe};
use std::thread;
use std::time::{Duration, Instant};

use neuroshard_base::address::NodeAddress;
use neuroshard_base::diagnostic::{Blame, Diagnostic};
use neuroshard_base::units::format_duration;
use neuroshard_diloco::member::{MemberEnding, TrainerRole};
use neuroshard_diloco::spool::{Spool, TrainerMonitor};
use neuroshard_node as node;
use neuroshard_node::{NodeStatus, SPOOL};
use neuroshard_run::job::{Error, FederationError, JobOptions};
use neuroshard_train::StopSignal;

use crate::node::{Node, STACK_BYTES};
use crate::node_dir::NodeDir;
use crate::trainer::{FederatedTrainer, IdleLimit, MemberEvent, TrainerConfig};

/// Reports the failure of a trainer, with a sentence on what happens next.
type ReportFailure = fn(&Diagnostic, &str);

/// A pause that doubles with every attempt.
struct RetryPause {
    /// Zero before the first attempt.
    length: Duration,
    begun: Instant,
}

impl Node {
    /// Runs a trainer beside this node until `stop` is requested, the membership ends or the node
    /// fails, and then stops both. A trainer that fails is tried again.
    pub fn run_with_trainer(
        self,
        config: &TrainerConfig,
        stop: &StopSignal,
        mut observer: impl FnMut(MemberEvent<'_>) + Send,
    ) -> Result<(), Error> {
        let train = |role, stop: &StopSignal| {
            let config = TrainerConfig { role, idle: IdleLimit::Unlimited, ..config.clone() };
            let options = JobOptions { stop: stop.clone(), ..JobOptions::default() };
            FederatedTrainer::open(&config, options)?.train(&mut observer)
        };
        let report: ReportFailure = |failure, next| tracing::error!("{failure}; {next}");
        self.run_with(stop, config.role, train, report)
    }

    /// As [`Self::run_with_trainer`], for a trainer that `train` runs in a role until it ends. That
    /// is `role`, except after a failure.
    pub fn run_with<E: From<Error> + Into<Diagnostic> + Send>(
        self,
        stop: &StopSignal,
        role: TrainerRole,
        train: impl FnMut(TrainerRole, &StopSignal) -> Result<MemberEnding, E> + Send,
        report: ReportFailure,
    ) -> Result<(), E> {
        let dir = self.dir();
        let work = |stop: &StopSignal| keep_working(dir, stop, role, train, report);
        let wait_while = |is_running: &dyn Fn() -> bool| {
            while is_running() && !stop.is_requested() {
                thread::sleep(STOP_PERIOD);
            }
            Ok(())
        };
        // The node of a former member stays until no audit involves it.
        let continues_alone = self.supervise(work, wait_while)? == MemberEnding::NoMember;
        wait_while(&|| continues_alone && self.is_running())?;
        Ok(self.stop()?)
    }

    /// Runs `work` on a thread, and calls `watch` with a test of whether that and the node both
    /// still run. When `watch` returns, `work` is stopped through its signal.
    pub fn supervise<E: From<Error> + From<W> + Send, W>(
        &self,
        work: impl FnOnce(&StopSignal) -> Result<MemberEnding, E> + Send,
        watch: impl FnOnce(&dyn Fn() -> bool) -> Result<(), W>,
    ) -> Result<MemberEnding, E> {
        let stop = StopSignal::new();
        thread::scope(|scope| {
            let builder = thread::Builder::new().name("trainer".into()).stack_size(STACK_BYTES);
            let trainer = builder.spawn_scoped(scope, || work(&stop));
            let trainer = trainer.map_err(|error| Error::from(node::Error::Runtime(error)))?;
            let watched = watch(&|| self.is_running() && !trainer.is_finished());
            stop.interrupt();
            let worked = trainer.join().unwrap_or_else(|panic| panic::resume_unwind(panic));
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

impl RetryPause {
    fn new() -> Self {
        Self { length: Duration::ZERO, begun: Instant::now() }
    }

    fn is_over(&self) -> bool {
        self.begun.elapsed() >= self.length
    }

    /// Begins the next pause.
    fn lengthen(&mut self, longest: Duration) {
        self.length = (self.length * 2).min(longest).max(FIRST_PAUSE);
        self.begun = Instant::now();
    }
}

/// Calls `train` whenever the member has work, until a stop request or the end of the membership.
/// It fails only for settings that are refused right at the start.
fn keep_working<E: From<Error> + Into<Diagnostic>>(
    dir: &NodeDir,
    stop: &StopSignal,
    own_role: TrainerRole,
    mut train: impl FnMut(TrainerRole, &StopSignal) -> Result<MemberEnding, E>,
    report: ReportFailure,
) -> Result<MemberEnding, E> {
    let longest = longest_pause(dir);
    let mut start = Some(Instant::now());
    let mut trainer = RetryPause::new();
    let mut auditor = RetryPause::new();
    let spool = open_spool(dir)?;
    let mut monitor = TrainerMonitor::default();
    while !stop.is_requested() {
        // After a failure, the operator may have started a trainer elsewhere.
        let is_replaced = !trainer.length.is_zero()
            && monitor.poll(&spool, Instant::now()).is_ok()
            && monitor.is_alive();
        let has_work = !is_replaced && needs_trainer(&spool);
        let has_audits = has_work && spool.pending_audits().is_ok_and(|all| !all.is_empty());
        if !has_audits {
            auditor = RetryPause::new();
        }
        let (role, pause) = if has_work && trainer.is_over() {
            (own_role, &mut trainer)
        } else if has_audits && auditor.is_over() {
            (TrainerRole::Auditor, &mut auditor)
        } else {
            sleep(SPOOL_PERIOD, stop);
            continue;
        };
        let begun = Instant::now();
        let outcome = catch_panic(|| train(role, stop));
        let is_start = start.take().is_some_and(|start| start.elapsed() < START_PERIOD);
        if begun.elapsed() >= MAX_PAUSE {
            *pause = RetryPause::new();
        }
        match outcome {
            Ok(ending @ (MemberEnding::NoMember | MemberEnding::Stopped(_))) => return Ok(ending),
            Ok(_) if role == own_role => *pause = RetryPause::new(),
            // An auditor job also ends normally if it could not compute its orders.
            Ok(_) => pause.lengthen(longest),
            Err(error) => {
                let failure: Diagnostic = error.into();
                if is_start && *failure.blame() == Blame::Settings {
                    return Err(Error::from(failure).into());
                }
                pause.lengthen(longest);
                report(&failure, &retry_notice(role, pause.length));
            }
        }
        // The spool may still ask for the work that has just been done.
        sleep(SPOOL_PERIOD, stop);
    }
    Ok(MemberEnding::Stopped(stop.reasons()))
}

pub fn open_spool(dir: &NodeDir) -> Result<Spool, Error> {
    Ok(Spool::open(&dir.path().join(SPOOL))?)
}

/// A spool that cannot be read also starts the trainer, which then reports why.
pub fn needs_trainer(spool: &Spool) -> bool {
    spool.needs_trainer().unwrap_or(true)
}

/// A member whose clock runs in a dispute must have time for several attempts.
fn longest_pause(dir: &NodeDir) -> Duration {
    let window = dir.genesis().map(|it| Duration::from_secs(it.federation.audit_window_s));
    window.map_or(MAX_PAUSE, |window| MAX_PAUSE.min(window / ATTEMPTS_PER_WINDOW))
}

/// A trainer keeps no state between two runs, so nothing that a panic has left is used again.
fn catch_panic<T, E: From<Error>>(run: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    panic::catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|payload| {
        let formatted = payload.downcast_ref::<String>().map(String::as_str);
        let message = formatted.or(payload.downcast_ref().copied()).unwrap_or("no message");
        Err(Error::from(Diagnostic::new(format!(
            "the trainer has panicked, which is a bug: {message}"
        )))
        .into())
    })
}

fn retry_notice(role: TrainerRole, pause: Duration) -> String {
    let part = match role {
        TrainerRole::Trainer => "trainer",
        TrainerRole::Auditor => "auditor job",
    };
    let pause = format_duration(pause.as_secs_f64());
    format!("the {part} has failed and is tried again in {pause}; the node keeps running")
}

/// Returns early after a stop request.
pub fn sleep(time: Duration, stop: &StopSignal) {
    let begun = Instant::now();
    while begun.elapsed() < time && !stop.is_requested() {
        thread::sleep(STOP_PERIOD);
    }
}

/// Within this time, the operator probably still watches the command.
const START_PERIOD: Duration = Duration::from_secs(60);
const FIRST_PAUSE: Duration = Duration::from_secs(5);
/// After a run of at least this length, the pauses start over.
const MAX_PAUSE: Duration = Duration::from_secs(600);
const ATTEMPTS_PER_WINDOW: u32 = 8;
/// How often the spool is read while no trainer runs.
const SPOOL_PERIOD: Duration = Duration::from_secs(1);
/// How soon a stop request is noticed.
const STOP_PERIOD: Duration = Duration::from_millis(50);
