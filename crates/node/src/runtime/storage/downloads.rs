//! Downloads the ordered updates, snapshots, steps and fraud proofs.
//!
//! Each blob has a task that retries until it succeeds or is no longer ordered. There is no total
//! timeout, and every attempt resumes the last. The updates of the open round never queue. Older
//! ones take turns, so blobs that nobody serves cannot block the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use neuroshard_base::crypto::PeerId;
use neuroshard_base::error_chain::one_line;
use neuroshard_diloco::aggregate::DriftSampler;
use neuroshard_diloco::history::OuterSetup;
use neuroshard_protocol::participant::{Inventory, Orders, StepOrder, UpdateKey};
use neuroshard_protocol::{BlobRef, DisputeId, Ledger, RoundPlan, SnapshotRef};
use tokio::sync::{Semaphore, watch};
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::sleep;

use super::StorageDone;
use super::blobs::check_update;
use super::proofs::Proofs;
use super::steps::StepDownload;
use crate::p2p::{FetchError, Network};
use crate::runtime::tasks::{Done, Tasks};
use crate::runtime::{NodeSetup, Report};
use crate::{Error, LocalEvent};

/// The running downloads.
pub(super) struct Downloads {
    running: BTreeMap<Download, AbortHandle>,
    /// Turns for the updates of closed rounds.
    backlog: Arc<Semaphore>,
    /// Turns for validation, which takes a core.
    checks: Arc<Semaphore>,
    /// The blob that the host has last named as a step.
    step: watch::Sender<Option<BlobRef>>,
    is_archive: bool,
    setup: OuterSetup,
    sampler: DriftSampler,
    network: Arc<Network>,
    report: Report,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Download {
    Update(UpdateKey),
    Snapshot(u64, BlobRef),
    Step(StepOrder),
    /// A fraud proof that awaits this node's verdict.
    Proof(DisputeId, BlobRef),
    ConvictingProof(BlobRef),
}

impl Downloads {
    pub fn new(node: &NodeSetup, sampler: DriftSampler, network: Arc<Network>) -> Self {
        let setup = node.outer.clone();
        let report = node.report.clone();
        let [backlog, checks] = [MAX_BACKLOG, MAX_CHECKS].map(|n| Arc::new(Semaphore::new(n)));
        let step = watch::Sender::new(None);
        Self {
            running: BTreeMap::new(),
            backlog,
            checks,
            step,
            is_archive: node.archive,
            setup,
            sampler,
            network,
            report,
        }
    }

    /// The blobs that are being downloaded.
    pub fn blobs(&self) -> impl Iterator<Item = BlobRef> {
        self.running.keys().filter_map(|download| match download {
            Download::Update(key) => Some(key.blob),
            Download::Step(_) => *self.step.borrow(),
            Download::Snapshot(_, blob)
            | Download::Proof(_, blob)
            | Download::ConvictingProof(blob) => Some(*blob),
        })
    }

    /// Forgets a download whose task has ended.
    pub fn finish(&mut self, download: Download) {
        self.running.remove(&download);
    }

    /// Starts the ordered downloads, and cancels all others.
    pub fn update(
        &mut self,
        ledger: &Ledger,
        orders: &Orders,
        inventory: &Inventory,
        proofs: &Proofs,
        has_initial_state: bool,
        tasks: &mut Tasks,
    ) {
        let updates = orders.fetch_updates.iter().map(|key| Download::Update(*key));
        let snapshots = orders.fetch_snapshots.iter();
        let snapshots = snapshots.map(|(round, blob)| Download::Snapshot(*round, *blob));
        let wanted_proofs = proofs.wanted(ledger, orders, inventory);
        let step = orders.fetch_step.map(Download::Step);
        let mut ordered: Vec<_> =
            updates.chain(step).chain(snapshots).chain(wanted_proofs).collect();
        if self.is_archive {
            // It also needs the updates before its snapshot, which the others keep only so long.
            let closed = ledger.rounds().iter().filter_map(|(_, record)| record.closed.as_ref());
            let counted = closed.flat_map(|it| it.updates.iter().map(UpdateKey::from_accepted));
            let missing = counted.filter(|key| !inventory.updates.contains_key(key));
            ordered.extend(missing.map(Download::Update));
        }
        let is_ordered = BTreeSet::from_iter(&ordered);
        let cancelled = self.running.extract_if(.., |it, _| !is_ordered.contains(it));
        for (_, task) in cancelled {
            task.abort();
        }
        for download in ordered {
            if !self.running.contains_key(&download) {
                let task = match download {
                    Download::Update(key) => self.download_update(key, ledger, tasks),
                    Download::Snapshot(round, blob) if blob == SnapshotRef::initial_blob() => {
                        // Whoever finds this snapshot must also find the weights that it names.
                        if !has_initial_state {
                            continue;
                        }
                        self.write_initial_snapshot(round, tasks)
                    }
                    Download::Snapshot(round, blob) => self.download_snapshot(round, blob, tasks),
                    Download::Step(order) => {
                        let Some(closed) = ledger.rounds().closed(order.round) else { continue };
                        tasks.spawn(self.step_download(order, &closed.plan, inventory).run())
                    }
                    Download::Proof(dispute, proof) => proofs.check(dispute, proof, orders, tasks),
                    Download::ConvictingProof(proof) => proofs.keep(proof, tasks),
                };
                self.running.insert(download, task);
            }
        }
    }

    fn step_download(
        &self,
        order: StepOrder,
        plan: &RoundPlan,
        inventory: &Inventory,
    ) -> StepDownload {
        self.step.send_replace(None);
        StepDownload {
            order,
            plan: plan.clone(),
            has_failed: inventory.lost_step == Some(order.round),
            blob: self.step.clone(),
            setup: self.setup.clone(),
            network: self.network.clone(),
            report: self.report.clone(),
        }
    }

    fn download_update(&self, key: UpdateKey, ledger: &Ledger, tasks: &mut Tasks) -> AbortHandle {
        let network = self.network.clone();
        let format = self.setup.format().clone();
        // A rollback can shrink the model, so only the round's own plan has its size. The round
        // before the one that has counted a late update may be pruned already.
        let counted_in = ledger.rounds().counted(&key.author, key.round).map(|(round, _)| round);
        let round = counted_in.unwrap_or(ledger.open_round());
        let size = ledger.rounds().get(round).map_or(0, |record| record.plan.size.into());
        let is_closed = counted_in.is_some();
        let sampler = self.sampler;
        let backlog = self.backlog.clone();
        let checks = self.checks.clone();
        tasks.spawn(async move {
            let turns = is_closed.then_some(&*backlog);
            fetch(&network, key.blob, Some(key.author), turns, MAX_UPDATE_PAUSE).await;
            let turn = checks.acquire_owned().await;
            let check = move || -> Result<Done, Error> {
                let _turn = turn;
                Ok(match check_update(network.blobs(), &format, key, size, sampler)? {
                    Some(checked) => StorageDone::Update(key, checked).into(),
                    None => StorageDone::LostUpdate(key).into(),
                })
            };
            spawn_blocking(check).await?
        })
    }

    /// Every node knows this file, so that no member has to serve it.
    fn write_initial_snapshot(&self, round: u64, tasks: &mut Tasks) -> AbortHandle {
        let blobs = self.network.blobs().clone();
        tasks.spawn(async move {
            spawn_blocking(move || blobs.add_bytes(SnapshotRef::INITIAL_FILE)).await??;
            Ok(StorageDone::Snapshot(round, SnapshotRef::initial_blob()).into())
        })
    }

    fn download_snapshot(&self, round: u64, blob: BlobRef, tasks: &mut Tasks) -> AbortHandle {
        let network = self.network.clone();
        let report = self.report.clone();
        report(LocalEvent::FetchingSnapshot { round, missing_bytes: blob.size_bytes }.into());
        tasks.spawn(async move {
            let report_progress = async {
                loop {
                    sleep(Duration::from_secs(60)).await;
                    if let Some(missing_bytes) = network.blobs().missing_bytes(blob.hash) {
                        report(LocalEvent::FetchingSnapshot { round, missing_bytes }.into());
                    }
                }
            };
            tokio::select! {
                () = fetch(&network, blob, None, None, MAX_SNAPSHOT_PAUSE) => {}
                () = report_progress => {}
            }
            report(LocalEvent::SnapshotSynced { round }.into());
            Ok(StorageDone::Snapshot(round, blob).into())
        })
    }
}

/// Fetches a blob from the connected members, however long that takes. The `author` is asked
/// first, because at first nobody else has it.
pub(super) async fn fetch(
    network: &Network,
    blob: BlobRef,
    author: Option<PeerId>,
    turns: Option<&Semaphore>,
    max_pause: Duration,
) {
    let mut pause = FIRST_PAUSE;
    let mut failing_since = None;
    loop {
        let turn = match turns {
            Some(turns) => turns.acquire().await.ok(),
            None => None,
        };
        // Waiting for disconnected holders to time out would be slow.
        let holders = network.holders(author);
        let fetched = network.fetch(blob.hash, blob.size_bytes, &holders).await;
        drop(turn);
        match &fetched {
            Ok(report) | Err(FetchError::Unavailable { report, .. }) => {
                if !report.received_bytes.is_empty() {
                    pause = FIRST_PAUSE;
                    failing_since = None;
                }
                let patience = if holders.is_empty() { PATIENCE_ALONE } else { PATIENCE };
                let waited = failing_since.get_or_insert_with(Instant::now).elapsed();
                let is_unserved = fetched.is_err() && waited > patience;
                network.blobs().set_unserved(blob.hash, is_unserved.then(Instant::now));
            }
            Err(error) => {
                tracing::warn!("cannot download {}: {}", blob.hash, one_line(error));
                pause = max_pause;
            }
        }
        if fetched.is_ok() {
            return;
        }
        sleep(pause).await;
        pause = (pause * 2).min(max_pause);
    }
}

/// A blob of which no byte has arrived for this long counts as lost. Its holders may be busy.
const PATIENCE: Duration = Duration::from_secs(30);
/// The same without any connection, which a node that has just started needs a moment for.
const PATIENCE_ALONE: Duration = Duration::from_secs(10);
/// Concurrent downloads for closed rounds.
const MAX_BACKLOG: usize = 4;
const MAX_CHECKS: usize = 2;
/// Without a connection to the author, another member usually has an update this much later.
pub(super) const FIRST_PAUSE: Duration = Duration::from_millis(100);
pub(super) const MAX_UPDATE_PAUSE: Duration = Duration::from_secs(2);
/// Longer, because every attempt verifies what is on disk already.
pub(super) const MAX_SNAPSHOT_PAUSE: Duration = Duration::from_secs(30);
