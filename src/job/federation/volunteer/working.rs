//! Runs a seated volunteer's node and trainer, watches its disk, and leaves.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use neuroshard_base::plot::format_si;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::BundleState;
use neuroshard_diloco::member::MemberEnding;
use neuroshard_node::node::{self, NodePhase, NodeStatus, Severity, unix_time};
use neuroshard_train::train::StopSignal;
use walkdir::WalkDir;

use super::{Activity, Volunteer, VolunteerEvent};
use crate::job::federation::agreed::node_history;
use crate::job::federation::error::FederationError;
use crate::job::federation::governance::Ballot;
use crate::job::federation::member::{keep_training, sleep};
use crate::job::federation::node::{Node, NodeConfig};
use crate::job::federation::trainer::{FederatedTrainer, IdleLimit, TrainerConfig};
use crate::job::{Error, JobOptions};

impl Volunteer<'_> {
    /// Works until it loses its place (`true`), the run finishes or a stop is requested. Unless it
    /// has lost the place, it then gives it up, also after a failure.
    pub(super) fn work(&self) -> Result<bool, Error> {
        let config = NodeConfig { network: self.network(), ..NodeConfig::new(&self.config.dir) };
        let key = self.config.dir.signing_key()?.public_key();
        if self.config.dir.ledger()?.members().by_key(&key).is_some_and(|own| !own.is_removed()) {
            self.notify("seated");
        }
        // The node outlasts a stop request, to send the request to leave.
        let node = Node::start(&config, &StopSignal::new(), |_| ())?;
        let worked = node.supervise(
            |stop| keep_training(node.dir(), stop, |stop| self.train(stop)),
            |is_running| self.watch(is_running),
        );
        let has_place = node.is_running() && !matches!(worked, Ok(MemberEnding::NoMember));
        if has_place {
            self.leave();
        }
        match node.stop() {
            Err(Error::Federation(FederationError::Node(error)))
                if matches!(*error, node::Error::MembershipEnded) => {}
            stopped => stopped?,
        }
        self.report_pay();
        worked.map(|_| !has_place && !self.stop.is_requested())
    }

    fn train(&self, stop: &StopSignal) -> Result<MemberEnding, Error> {
        let config =
            TrainerConfig { idle: IdleLimit::Unlimited, ..TrainerConfig::new(&self.config.dir) };
        let config = config.set("device.threads", self.config.limits.threads);
        let options = JobOptions { stop: stop.clone(), ..JobOptions::default() };
        let mut job = FederatedTrainer::open(&config, options)?;
        job.run.attack = self.config.attack;
        job.train(|_| ())
    }

    /// Reports the node's status until the run has finished and this volunteer is paid.
    fn watch(&self, is_running: impl Fn() -> bool) -> Result<(), Error> {
        let dir = &self.config.dir;
        let genesis = dir.genesis()?;
        let mut snapshot_bytes = 0;
        while is_running() && !self.stop.is_requested() {
            self.check_disk()?;
            if let Some(status) = dir.status().ok().filter(|status| status.is_alive(unix_time())) {
                let is_over = matches!(status.phase, NodePhase::Auditing | NodePhase::Finished);
                if is_over && status.funds.deposit.0 == 0 {
                    self.notify("the run has finished");
                    break;
                }
                snapshot_bytes = status.missing_snapshot_bytes.max(snapshot_bytes);
                (self.observer)(VolunteerEvent::Doing(&self.activity(
                    &status,
                    &genesis,
                    snapshot_bytes,
                )));
            }
            sleep(POLL_PERIOD, self.stop);
        }
        Ok(())
    }

    pub(super) fn check_disk(&self) -> Result<(), Error> {
        let used = used_bytes(self.config.dir.path());
        if used > self.usable_disk_bytes() {
            return Err(FederationError::DiskLimit(format_si(used as f64, "B")).into());
        }
        Ok(())
    }

    fn activity(&self, status: &NodeStatus, genesis: &Genesis, snapshot_bytes: u64) -> Activity {
        let history = node_history(self.config.dir.path());
        let mut total_bytes = snapshot_bytes;
        let mut bytes = snapshot_bytes - status.missing_snapshot_bytes;
        for bundle in [genesis.federation.data_bundle, genesis.federation.initial_weights]
            .into_iter()
            .flatten()
        {
            if let BundleState::Fetching(done, total) = history.bundle_state(bundle) {
                bytes = bytes.saturating_add(done);
                total_bytes = total_bytes.saturating_add(total);
            }
        }
        let state = status.state(&self.config.dir.start_commands(), unix_time());
        let training = Activity::Training {
            round: status.round,
            counted: status.contribution.updates,
            funds: status.funds,
        };
        if bytes < total_bytes {
            Activity::Downloading { bytes, total_bytes }
        } else if let Some(warning) = status.wasted_work() {
            Activity::Waiting(warning.text())
        } else if status.phase == NodePhase::Removed {
            Activity::Waiting(
                "without a place; applies again once its last spans have settled".into(),
            )
        } else if status.phase == NodePhase::TooFewMembers {
            Activity::Waiting("connecting to the validators".into())
        } else if state.severity > Severity::Good {
            Activity::Waiting(format!("{}; {training}", state.value))
        } else {
            training
        }
    }

    /// Asks to leave, without keeping the operator waiting if the chain has no quorum.
    fn leave(&self) {
        let dir = self.config.dir.clone();
        let (done, is_done) = mpsc::channel();
        thread::spawn(move || {
            // If this fails, the host dismisses the absent volunteer.
            _ = dir.draft_leave().and_then(Ballot::cast);
            _ = done.send(());
        });
        _ = is_done.recv_timeout(LEAVE_TIMEOUT);
    }

    /// Says what has become of the place and the pay, from the stopped node's last status.
    fn report_pay(&self) {
        let Ok(status) = self.config.dir.status() else { return };
        let NodeStatus { member, funds, .. } = status;
        if let Some(conviction) = status.convictions.iter().rfind(|it| it.id == member) {
            self.notify(&format!("slashed: {}", conviction.offence));
        }
        self.notify(&format!(
            "{} updates have counted; {} NEURO are spendable",
            status.contribution.updates, funds.balance
        ));
        let is_challenged = status
            .audits
            .open
            .iter()
            .any(|it| it.span.author == member && !it.challenging.is_empty());
        let when = if is_challenged {
            "only if you start this volunteer again: it must answer a challenge"
        } else if status.is_removed(member) {
            "once the last spans have settled; this machine can be off"
        } else {
            "once the host has noticed the absence; this machine can be off"
        };
        if funds.deposit.0 > 0 {
            self.notify(&format!("another {} NEURO are paid {when}", funds.deposit));
        }
    }
}

/// The disk space of a directory, in which files have several hard links.
pub(super) fn used_bytes(dir: &Path) -> u64 {
    let files = WalkDir::new(dir).into_iter().filter_map(|entry| entry.ok()?.metadata().ok());
    BTreeMap::from_iter(files.map(|file| (file.ino(), 512 * file.blocks()))).values().sum()
}

const POLL_PERIOD: Duration = Duration::from_secs(1);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
