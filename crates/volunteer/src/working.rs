//! Runs a seated volunteer's node and trainer, watches the machine, and gives up the place.

use std::fmt::Display;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use crate::VolunteerError;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_base::units::format_si;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::BundleState;
use neuroshard_diloco::member::MemberEnding;
use neuroshard_federation::node::{Dashboard, Node, NodeConfig, NodeNetwork};
use neuroshard_federation::{
    Ballot, FederatedTrainer, IdleLimit, TrainerConfig, needs_trainer, open_spool, sleep,
};
use neuroshard_kernels::backend::malloc;
use neuroshard_node as node;
use neuroshard_node::{NodePhase, NodeStatus, Severity};
use neuroshard_run::job::{Error, FederationError, JobOptions, node_history};
use neuroshard_train::StopSignal;
use neuroshard_train::parallel::available_bytes;
use neuroshard_view::site::NODE_VIEWS;
use tracing::subscriber::{NoSubscriber, with_default};

use super::applying::Run;
use super::costs::usable_disk_bytes;
use super::presence::POLL_PERIOD;
use super::{Activity, Backoff, Volunteer, VolunteerConfig};

/// What a volunteer remembers while it watches its node.
struct SeatWatch {
    /// When the node last had a connection to the host.
    heard_at: Instant,
    disk_checked_at: Instant,
    /// When the run last had enough trainers.
    active_at: Instant,
    /// The model at the start, as the node's status describes it.
    model: Option<String>,
    /// The count of its updates at the start.
    counted: Option<u64>,
    /// The largest remainder of a snapshot that it has seen.
    snapshot_bytes: u64,
}

impl Volunteer<'_> {
    /// Works for as long as it has its place and may use it. Then it gives the place up, also after
    /// a failure, and frees its memory.
    pub(super) fn work(&mut self, run: &Run) -> Result<(), VolunteerError> {
        self.config.dir.tidy();
        self.presence.show_waiting("seated; connecting to the validators");
        // The volunteer's own page shows this node, and outlasts it.
        let network = NodeNetwork { dashboard: Some(Dashboard::Disabled), ..self.network() };
        let worked = self.run_node(run, network);
        malloc::release_free_pages();
        match worked {
            Err(VolunteerError::Job(Error::Federation(FederationError::Node(error))))
                if matches!(
                    *error,
                    node::Error::MembershipEnded | node::Error::NotMember { .. }
                ) =>
            {
                self.presence.notify(LOST_PLACE);
                Ok(())
            }
            worked => worked,
        }
    }

    fn run_node(&mut self, run: &Run, network: NodeNetwork) -> Result<(), VolunteerError> {
        let config = self.config;
        let node_config = NodeConfig { network, ..NodeConfig::new(config.dir.node()) };
        // The node outlasts a stop request, to send the request to leave.
        let node = Node::start(&node_config, NODE_VIEWS, &StopSignal::new(), |_| ())?;
        let worked = node.supervise(
            |stop| keep_training(config, run, stop).map_err(VolunteerError::Job),
            |is_running| self.watch(run, is_running),
        );
        if node.is_running() && !matches!(worked, Ok(MemberEnding::NoMember)) {
            self.leave();
        } else if worked.is_ok() {
            self.presence.notify(LOST_PLACE);
        }
        node.stop()?;
        worked.map(drop)
    }

    /// Reports the node's status, until there is a reason to give up the place.
    fn watch(&mut self, run: &Run, is_running: &dyn Fn() -> bool) -> Result<(), VolunteerError> {
        let now = Instant::now();
        let mut watch = SeatWatch {
            heard_at: now,
            disk_checked_at: now,
            active_at: now,
            model: None,
            counted: None,
            snapshot_bytes: 0,
        };
        while self.presence.wait(POLL_PERIOD) && is_running() {
            // A clock that jumps would make a running node look dead.
            let status = self.config.dir.node().status().ok().filter(|it| it.is_alive(it.time));
            // On a full disk, the node and the trainer can take minutes to stop.
            let reason = self.reason_to_leave(run, status.as_ref(), &mut watch);
            let reason = reason.inspect_err(|error| self.show_leaving(error))?;
            if let Some(why) = reason {
                self.show_leaving(why);
                return Ok(());
            }
            if let Some(status) = status {
                self.show_status(&status, &run.genesis, &mut watch);
            }
        }
        if is_running() {
            self.show_leaving("this volunteer is paused or stopped");
        }
        Ok(())
    }

    fn show_leaving(&mut self, why: impl Display) {
        self.presence.show_waiting(format!("giving up the place: {why}"));
    }

    fn reason_to_leave(
        &self,
        run: &Run,
        status: Option<&NodeStatus>,
        watch: &mut SeatWatch,
    ) -> Result<Option<&'static str>, VolunteerError> {
        if watch.disk_checked_at.elapsed() >= DISK_PERIOD {
            watch.disk_checked_at = Instant::now();
            let used = self.config.dir.used_bytes();
            if used > usable_disk_bytes(self.config) {
                return Err(Diagnostic::new(format!(
                    "the directory has reached {}, close to {disk} or to half of its disk's room",
                    format_si(used as f64, "B"),
                    disk = named("disk_bytes")
                ))
                .into());
            }
        }
        if self.config.limits.memory_bytes.is_some_and(|limit| own_memory_bytes() > Some(limit)) {
            return Err(VolunteerError::MemoryLimit);
        }
        if available_bytes().is_some_and(|free| free < run.costs.forecast.host_bytes() / 10) {
            return Ok(Some("other programs need the memory"));
        }
        let members = status.map_or(&[][..], |status| &status.members);
        if members.iter().any(|it| it.id == self.config.address.host && it.route.is_some()) {
            watch.heard_at = Instant::now();
        }
        // Only an applicant learns that its host has founded another run.
        if watch.heard_at.elapsed() > HOST_TIMEOUT {
            return Ok(Some("the host does not answer"));
        }
        let Some(status) = status else { return Ok(None) };
        if *watch.model.get_or_insert_with(|| status.model.clone()) != status.model {
            return Ok(Some("the model's size has changed, so this machine is checked again"));
        }
        // The audits of the invited members go on without it.
        let snapshots = || node_history(self.config.dir.path()).snapshots().unwrap_or_default();
        let is_over = status.phase == NodePhase::Finished
            || (status.phase == NodePhase::Auditing && snapshots().contains(&status.round));
        Ok(is_over.then_some("the run has finished"))
    }

    fn show_status(&mut self, status: &NodeStatus, genesis: &Genesis, watch: &mut SeatWatch) {
        let counted = status.contribution.updates;
        if counted > *watch.counted.get_or_insert(counted) {
            watch.counted = Some(counted);
            self.failures = Backoff::default();
            self.config.dir.forget_crashes();
        }
        let balance = status.funds.balance;
        self.presence.set_balance(balance);
        watch.snapshot_bytes = watch.snapshot_bytes.max(status.missing_snapshot_bytes);
        let mut total_bytes = watch.snapshot_bytes;
        let mut bytes = total_bytes - status.missing_snapshot_bytes;
        let history = node_history(self.config.dir.path());
        let bundles = [genesis.federation.data_bundle, genesis.federation.initial_weights];
        for bundle in bundles.into_iter().flatten() {
            if let BundleState::Fetching(done, total) = history.bundle_state(bundle) {
                bytes = bytes.saturating_add(done);
                total_bytes = total_bytes.saturating_add(total);
            }
        }
        let state = status.state(&self.config.dir.node().start_commands(), status.time);
        let training = Activity::Training { round: status.round, counted, balance };
        if !status.lacks_trainers() {
            watch.active_at = Instant::now();
        }
        if bytes < total_bytes {
            self.presence.show_download(bytes, total_bytes);
        } else if let Some(warning) = status.wasted_work() {
            self.presence.show_waiting(warning.text());
        } else if status.phase == NodePhase::TooFewMembers {
            self.presence.show_waiting("seated; connecting to the validators");
        } else if status.phase == NodePhase::Auditing {
            self.presence.show_waiting("the last round has closed; saving the final weights");
        } else if watch.active_at.elapsed() >= BRIEF_PAUSE {
            self.presence.show_waiting(PAUSED_RUN);
        } else if state.severity > Severity::Good && !status.lacks_trainers() {
            self.presence.show_waiting(format!("{}; {training}", state.value));
        } else {
            self.presence.show(&training);
        }
    }

    /// Asks to leave, without keeping the owner waiting if the chain has no quorum.
    fn leave(&self) {
        let dir = self.config.dir.node().clone();
        if dir.status().is_ok_and(|status| status.phase == NodePhase::TooFewMembers) {
            return;
        }
        let (done, is_done) = mpsc::channel();
        thread::spawn(move || {
            // If this fails, the host dismisses the absent volunteer.
            // The warnings about a slow chain are meant for an operator who waits for a command.
            _ = with_default(NoSubscriber::new(), || dir.draft_leave().and_then(Ballot::cast));
            _ = done.send(());
        });
        _ = is_done.recv_timeout(LEAVE_TIMEOUT);
    }
}

/// The memory that this process has touched, where the system tells.
fn own_memory_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib: u64 = status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1024)
}

/// Trains, and again whenever a finished trainer is needed: an amendment can lengthen the run.
fn keep_training(
    config: &VolunteerConfig,
    run: &Run,
    stop: &StopSignal,
) -> Result<MemberEnding, Error> {
    let spool = open_spool(config.dir.node())?;
    loop {
        let ending = train(config, run, stop)?;
        if ending != MemberEnding::Finished {
            return Ok(ending);
        }
        // The spool may still ask for the work that has just been done.
        sleep(POLL_PERIOD, stop);
        while !stop.is_requested() && !needs_trainer(&spool) {
            sleep(POLL_PERIOD, stop);
        }
        if stop.is_requested() {
            return Ok(ending);
        }
    }
}

fn train(config: &VolunteerConfig, run: &Run, stop: &StopSignal) -> Result<MemberEnding, Error> {
    let mut trainer =
        TrainerConfig { idle: IdleLimit::Unlimited, ..TrainerConfig::new(config.dir.node()) }
            .set("device.threads", config.limits.threads.unwrap_or(0));
    // A model that grows beyond the limit is then refused, instead of ending the process.
    if let Some(bytes) = config.limits.memory_bytes.filter(|_| !run.has_gpu) {
        let gib = bytes.min(available_bytes().unwrap_or(u64::MAX)) as f64 / f64::from(1 << 30);
        trainer = trainer.set("parallel.memory_gib", format!("[{gib:?}]"));
    }
    let options = JobOptions { stop: stop.clone(), ..JobOptions::default() };
    let mut job = FederatedTrainer::open(&trainer, options)?;
    job.run.attack = config.attack;
    job.train(|_| ())
}

const LOST_PLACE: &str = "this volunteer no longer has a place, and applies again";
const PAUSED_RUN: &str = "seated; the run is paused while its members audit, or until their \
    trainers run again";
/// Long enough for a restart of the host's node.
const HOST_TIMEOUT: Duration = Duration::from_secs(30);
/// A shorter pause of the run is not worth a message.
const BRIEF_PAUSE: Duration = Duration::from_secs(5);
const DISK_PERIOD: Duration = Duration::from_secs(2);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
