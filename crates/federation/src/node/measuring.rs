//! Measures the losses of the statement where no trainer does: on a member that only votes, that
//! has joined or restarted after the last round, or whose run is paused.

use std::thread::{self, JoinHandle};
use std::time::Duration;

use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_base::metrics::MetricsRecord;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{BundleState, History};
use neuroshard_diloco::spool::Spool;
use neuroshard_node::{NodeStatus, RoundWait, SPOOL, corpus_bundle};
use neuroshard_protocol::BlobRef;
use neuroshard_run::job::{AgreedModel, Error, node_history};
use neuroshard_train::StopSignal;

use crate::node_dir::NodeDir;

/// A thread beside a node, which ends when this is dropped.
pub(super) struct Measuring {
    stop: StopSignal,
    thread: Option<JoinHandle<()>>,
}

impl Measuring {
    pub fn start(dir: NodeDir, genesis: Genesis) -> Self {
        let stop = StopSignal::new();
        let own_stop = stop.clone();
        let watch = move || files::without_retries(|| watch(&dir, &genesis, &own_stop));
        Self { stop, thread: thread::Builder::new().name("measuring".into()).spawn(watch).ok() }
    }
}

impl Drop for Measuring {
    fn drop(&mut self) {
        self.stop.request();
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            _ = thread.join();
        }
    }
}

/// Measures the weights of each round at most once.
fn watch(dir: &NodeDir, genesis: &Genesis, stop: &StopSignal) {
    let mut measured = None;
    while !stop.is_requested() {
        thread::park_timeout(POLL_PERIOD);
        let Some(status) = dir.live_status().filter(stands_still) else { continue };
        if measured == Some(status.round) {
            continue;
        }
        match measure(dir, genesis, &status, stop) {
            Ok(false) => continue,
            Ok(true) => {}
            Err(error) => tracing::debug!("the statement has no losses: {}", one_line(&error)),
        }
        measured = Some(status.round);
    }
}

/// Whether the weights are likely to stay, and no trainer is about to measure them.
fn stands_still(status: &NodeStatus) -> bool {
    let closed = status.rounds.last().map_or(0, |round| round.time).max(status.started);
    let is_paused = status.lacks_trainers()
        && status.audits.open.is_empty()
        && status.time >= closed.saturating_add(PAUSE_SECONDS);
    let is_over = status.wait == RoundWait::Nothing && !status.has_trainer;
    (is_paused || is_over) && status.round > 0 && !status.is_volunteer()
}

/// Returns `false` if the weights are not here yet.
fn measure(
    dir: &NodeDir,
    genesis: &Genesis,
    status: &NodeStatus,
    stop: &StopSignal,
) -> Result<bool, Error> {
    let statement = status.statement.as_ref().filter(|it| it.unmeasured().next().is_some());
    let Some(statement) = statement else { return Ok(true) };
    let history = node_history(dir.path());
    let rounds = history.newest_rounds()?;
    let mut bundles = statement.unmeasured().filter_map(corpus_bundle);
    if rounds.end != statement.rounds || bundles.any(|id| is_downloading(&history, id)) {
        return Ok(false);
    }
    let model = AgreedModel::after_rounds(genesis, &history, rounds, None, &Default::default())?;
    let records = model.measure(statement.corpora.iter().filter(|it| it.is_in_use), 1, stop)?;
    if !records.is_empty() && !stop.is_requested() {
        let records = Vec::from_iter(records.into_iter().map(MetricsRecord::SourceEval));
        Spool::open(&dir.path().join(SPOOL))?.write_evaluation(&records);
    }
    Ok(true)
}

fn is_downloading(history: &History, bundle: BlobRef) -> bool {
    matches!(history.bundle_state(bundle), BundleState::Fetching(..))
}

const POLL_PERIOD: Duration = Duration::from_secs(1);
const PAUSE_SECONDS: u64 = 10;
