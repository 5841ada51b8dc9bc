//! A volunteer without a place: it learns about the run, waits in line, and collects the model.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::VolunteerError;
use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::error_chain::one_line;
use neuroshard_diloco::genesis::{Genesis, UpdateFormat};
use neuroshard_diloco::history::{Locator, OuterSetup, ReplayInputs};
use neuroshard_federation::node::received_genesis;
use neuroshard_kernels::backend;
use neuroshard_node as node;
use neuroshard_node::{HostLink, HostReply, JoinError, LineProgress, Readiness, Welcome};
use neuroshard_protocol::{Ledger, Rules};
use neuroshard_run::job::{Error, node_history, open_device};
use neuroshard_train::StopSignal;

use super::costs::Checks;
use super::limits::about;
use super::presence::POLL_PERIOD;
use super::{Activity, Backoff, Costs, Volunteer, VolunteerEvent};

/// A host's run at one size of its model.
pub(super) struct Run {
    pub genesis: Genesis,
    pub costs: Costs,
    pub has_gpu: bool,
    federation: Hash,
    welcome: Welcome,
    /// The results of the trial steps, once this machine has passed them.
    trial: Option<Checks>,
    /// The checks that it has last been reported to fail.
    failed: Option<Vec<&'static str>>,
}

/// A link to the host, and the signal that ends its calls.
struct Host {
    link: HostLink,
    stop: StopSignal,
}

impl Volunteer<'_> {
    /// Contacts the host, waits for a place, and works. Returns when anything has changed that
    /// calls for a new look at the limits, the machine or the run.
    pub(super) fn visit(&mut self) -> Result<(), VolunteerError> {
        self.presence.open_page();
        if self.run.is_none() && self.silence.is_new() {
            self.presence.show_waiting("contacting the host");
        }
        let mut host = self.connect()?;
        let reply = self.call(&mut host, HostLink::ask)?;
        let mut run = self.describe(&mut host, &reply)?;
        let outcome = match self.wait_for_place(&mut host, &mut run, reply) {
            Ok(true) => self.take_place(host, &run),
            waited => {
                host.link.leave_line();
                waited.map(drop)
            }
        };
        self.run = Some(run);
        outcome.inspect(|()| self.silence = Backoff::default())
    }

    fn connect(&self) -> Result<Host, Error> {
        let dir = self.config.dir.node();
        let options = self.network().resolve(dir.path())?;
        let key = Arc::new(dir.signing_key()?);
        let stop = StopSignal::new();
        let link = HostLink::new(dir.path(), key, self.config.address.clone(), options, &stop);
        Ok(Host { link, stop })
    }

    fn call<T: Send>(
        &mut self,
        host: &mut Host,
        call: impl FnOnce(&mut HostLink) -> Result<T, JoinError> + Send,
    ) -> Result<T, JoinError> {
        self.presence.supervise(&host.stop, || call(&mut host.link), || None)
    }

    /// The run of `reply`, with the host's latest offer. Prepares the directory for it.
    fn describe(&mut self, host: &mut Host, reply: &HostReply) -> Result<Run, VolunteerError> {
        let federation = reply.federation;
        let welcome = self.call(host, |link| link.welcome(federation))?;
        let unusable = |error: Error| VolunteerError::UnusableRun(one_line(&error));
        let genesis = received_genesis(&welcome, federation, None).map_err(unusable)?;
        let costs = Costs::new(&genesis, &welcome, reply).map_err(unusable)?;
        self.prepare_directory(federation)?;
        self.presence.set_run(&costs.name, costs.kind);
        self.presence.set_balance(reply.balance);
        let known = self.run.take().filter(|run| run.is_that_of(reply));
        if let Some(known) = known {
            return Ok(Run { costs, welcome, ..known });
        }
        self.config.dir.save_settings(&self.config.address, &self.config.limits)?;
        self.presence.report(VolunteerEvent::Described(&costs));
        Ok(Run { genesis, costs, has_gpu: false, federation, welcome, trial: None, failed: None })
    }

    /// Removes the files of any other run than `federation`.
    fn prepare_directory(&mut self, federation: Hash) -> Result<(), Error> {
        let dir = &self.config.dir;
        if !dir.node().has_genesis() {
            // What is there may be from a run whose deletion was interrupted.
            return dir.clear_cache();
        }
        let Ok(stored) = dir.node().genesis().map(|genesis| genesis.hash()) else {
            self.clear_cache("the genesis file is damaged, or of another release");
            return Ok(());
        };
        // A genesis file can be damaged so that it describes a run that never was.
        let had_run = |status: node::NodeStatus| status.federation == stored;
        if stored != federation && dir.node().status().ok().is_none_or(had_run) {
            self.presence.notify("the host has another run now, and this volunteer follows it");
            if let Some(previous) = dir.retire_run()? {
                let news = "the last run's model is kept until the next change of runs";
                self.presence.report(VolunteerEvent::Model(news, &previous));
            }
        } else if stored != federation {
            self.clear_cache("the genesis file is damaged");
        }
        Ok(())
    }

    /// Returns whether it is seated.
    fn wait_for_place(
        &mut self,
        host: &mut Host,
        run: &mut Run,
        mut reply: HostReply,
    ) -> Result<bool, VolunteerError> {
        let mut checked_at: Option<Instant> = None;
        let mut has_model = false;
        let mut is_connected = true;
        while self.presence.may_continue() && run.is_that_of(&reply) {
            let is_finished = reply.progress == LineProgress::Finished;
            let is_stale = checked_at.is_none_or(|time| time.elapsed() >= CHECK_INTERVAL);
            match reply.progress {
                LineProgress::Revoked => return Err(VolunteerError::Revoked),
                LineProgress::Finished if !has_model => self.collect_model(host, run)?,
                LineProgress::Finished => {}
                _ if is_stale && !self.wait_for_machine(host, run)? => return Ok(false),
                LineProgress::Seated => return Ok(true),
                _ => checked_at = checked_at.filter(|_| !is_stale).or(Some(Instant::now())),
            }
            has_model = is_finished;
            if is_connected {
                self.show_reply(&reply);
            }
            match self.call(host, |link| link.wait_in_line(run.federation, POLL_PERIOD)) {
                Ok(None) => {}
                Ok(Some(news)) => {
                    reply = news;
                    is_connected = true;
                    if reply.progress != LineProgress::Seated {
                        self.silence = Backoff::default();
                    }
                }
                // The link reconnects by itself, and the host keeps the position.
                Err(JoinError::Unreachable { .. }) => {
                    is_connected = false;
                    self.presence.show_waiting(HOST_IS_AWAY);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(false)
    }

    fn show_reply(&mut self, reply: &HostReply) {
        self.presence.set_balance(reply.balance);
        let mut text = match reply.progress {
            LineProgress::Outside => "applying for a place".to_owned(),
            LineProgress::Finished => FINISHED.to_owned(),
            _ => reply.to_string(),
        };
        if reply.balance.0 > 0 {
            text += &format!("; balance {} NEURO", node::round_amount(reply.balance));
        }
        self.presence.show(&match reply.progress {
            LineProgress::FailedCheck => Activity::Blocked(text),
            _ => Activity::Waiting(text),
        });
    }

    /// Returns whether this machine can work now. If not, it leaves the line, and first waits until
    /// that changes or the host is worth asking again.
    fn wait_for_machine(&mut self, host: &mut Host, run: &mut Run) -> Result<bool, VolunteerError> {
        let begun = Instant::now();
        let Some(mut why) = self.find_obstacle(run)? else { return Ok(true) };
        host.link.leave_line();
        loop {
            // Trial steps are too expensive to repeat every few seconds.
            let is_trial = run.failed.iter().flatten().any(|it| ["exact", "speed"].contains(it));
            let interval = if is_trial { UNFIT_INTERVAL } else { RECHECK_INTERVAL };
            let again = about(interval);
            let text = format!("{why}; checking again in {again}");
            let is_unfit = run.failed.as_ref().is_some_and(|failed| !failed.is_empty());
            let activity = if is_unfit { Activity::Blocked(text) } else { Activity::Waiting(text) };
            self.presence.show(&activity);
            if !self.presence.wait(interval) || begun.elapsed() >= UNFIT_INTERVAL {
                return Ok(false);
            }
            let Some(obstacle) = self.find_obstacle(run)? else { return Ok(false) };
            why = obstacle;
        }
    }

    /// Measures this machine, and says why it cannot work now, if it cannot.
    fn find_obstacle(&mut self, run: &mut Run) -> Result<Option<String>, VolunteerError> {
        let config = self.config;
        let threads = config.limits.threads.map_or(0, usize::from);
        let kernels = open_device(&backend::Config { threads, ..Default::default() })?;
        run.has_gpu = kernels.is_gpu();
        let mut checks = run.costs.check_room(config, kernels.as_ref());
        if checks.failed().is_empty() {
            let trial = match run.trial.take() {
                Some(passed) => passed,
                None => {
                    self.presence.show_waiting("testing this machine with a few training steps");
                    run.costs.try_steps(&config.limits, &kernels)?
                }
            };
            checks.extend(&trial);
            run.trial = trial.failed().is_empty().then_some(trial);
        }
        let failed = checks.failed();
        if run.failed.replace(failed.clone()).is_none_or(|before| before != failed) {
            self.presence.report(VolunteerEvent::Checked(&checks.results));
        }
        if std::mem::take(&mut self.is_new) && checks.is_hopeless {
            return Err(VolunteerError::CannotVolunteer(failed));
        }
        let obstacle = checks.results.iter().find_map(|(name, check)| match check {
            Readiness::Bad(what, remedy) => Some(format!("waiting for {name}: {what}; {remedy}")),
            _ => None,
        });
        let bytes = run.costs.bytes_to_start(&config.dir);
        Ok(obstacle.or_else(|| self.presence.limiter.reason_to_postpone(bytes)))
    }

    fn take_place(&mut self, mut host: Host, run: &Run) -> Result<(), VolunteerError> {
        let dir = &self.config.dir;
        // A damaged file can end the process, which no error reports.
        if dir.count_crashes() >= MAX_CRASHES {
            dir.forget_crashes();
            self.clear_cache("the last starts have all ended in a crash");
        }
        self.presence.show_waiting("seated; fetching the ledger");
        let rules = rules(&run.genesis)?;
        let outcome = self.fetch_ledger(&mut host, run, &rules).and_then(|()| {
            drop(host);
            self.work(run)
        });
        dir.forget_crashes();
        // The host may still see the seat that it has just given up.
        self.presence.wait(REAPPLY_DELAY);
        outcome
    }

    fn fetch_ledger(
        &mut self,
        host: &mut Host,
        run: &Run,
        rules: &Rules,
    ) -> Result<(), VolunteerError> {
        let dir = self.config.dir.node();
        let _lock = node::access::claim(dir.path())?;
        dir.set_genesis(&run.genesis)?;
        let ledger =
            self.call(host, |link| link.fetch_ledger(&run.genesis, rules, &run.welcome))?;
        let own = ledger.members().by_key(&dir.signing_key()?.public_key());
        if own.is_some_and(|own| own.place.is_none()) {
            return Err(VolunteerError::InvitedKey(dir.path().into()));
        }
        Ok(())
    }

    /// Downloads what is missing of the finished model.
    fn collect_model(&mut self, host: &mut Host, run: &Run) -> Result<(), VolunteerError> {
        let dir = self.config.dir.node();
        let _lock = node::access::claim(dir.path())?;
        dir.set_genesis(&run.genesis)?;
        let rules = rules(&run.genesis)?;
        let progress = Mutex::new(None);
        let note = |bytes, total_bytes| {
            _ = progress.lock().map(|mut last| *last = Some((bytes, total_bytes)));
        };
        self.presence.show_waiting("the run has finished; fetching its final weights");
        let fetch = || host.link.fetch_model(&run.genesis, &rules, &note);
        let ledger = self.presence.supervise(&host.stop, fetch, || *progress.lock().ok()?)?;
        check_final_weights(dir.path(), &run.genesis, &ledger)?;
        let news = "the run has finished, and its final model is here";
        self.presence.report(VolunteerEvent::Model(news, dir.path()));
        Ok(())
    }
}

impl Run {
    fn is_that_of(&self, reply: &HostReply) -> bool {
        self.federation == reply.federation
            && self.welcome.model_size == u32::from(reply.model_size)
    }
}

/// The file may have been here for a long time, and no node has read it since.
fn check_final_weights(dir: &Path, genesis: &Genesis, ledger: &Ledger) -> Result<(), Error> {
    let first = ledger.open_round();
    let history = node_history(dir);
    let snapshot = history.snapshot_path(first);
    let outer = history.locate_weights(&OuterSetup::new(genesis, &genesis.member_plan(0)?)?);
    let locator = Locator::Steps(&|_| PathBuf::new());
    let inputs = ReplayInputs { first, snapshot: &snapshot, rounds: &[], locator };
    let found = outer.stream(inputs, None)?.hashes.pop();
    if found != ledger.rounds().agreed_snapshot(first).map(|agreed| agreed.state) {
        return Err(Diagnostic::new(format!(
            "{} does not have the agreed weights",
            snapshot.display()
        ))
        .into());
    }
    Ok(())
}

fn rules(genesis: &Genesis) -> Result<Rules, Error> {
    let format = UpdateFormat::new(genesis)?;
    Ok(genesis.rules(format.initial_state(), &format.max_update_bytes()))
}

const FINISHED: &str =
    "the run has finished; waiting for the host to extend it or to start another";
const HOST_IS_AWAY: &str = "the host does not answer, or this machine is offline; retrying";
/// How old a check of the machine may be when a place is taken.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How often a machine without room is measured.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often an unfit machine asks whether the run has changed.
const UNFIT_INTERVAL: Duration = Duration::from_secs(600);
const REAPPLY_DELAY: Duration = Duration::from_secs(2);
const MAX_CRASHES: u32 = 3;
