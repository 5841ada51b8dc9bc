//! Fetches, verifies and serves bundles: datasets and the initial model.
//!
//! Each bundle has a task that puts its files into the blob store, from this machine if they are
//! here and else from other members, and then into the history. A proposed dataset is fetched only
//! at the operator's request, so a proposer cannot fill the disk. A failure never stops the node.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use neuroshard_base::error_chain::one_line;
use neuroshard_base::files::{self, free_bytes};
use neuroshard_base::naming::named;
use neuroshard_base::shell::quote;
use neuroshard_base::units::format_si;
use neuroshard_data::{DataError, Manifest};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{self, Bundle, BundleFile, BundleState, History, verify_blob};
use neuroshard_protocol::participant::Orders;
use neuroshard_protocol::{BlobRef, Ledger, Member};
use tokio::sync::Mutex;
use tokio::task::{AbortHandle, spawn_blocking};
use tokio::time::sleep;

use super::StorageDone;
use super::disk_budget::{copied_bytes, within_disk};
use super::downloads::{MAX_SNAPSHOT_PAUSE, fetch};
use crate::join::preflight::needed_disk_bytes;
use crate::p2p::Network;
use crate::runtime::tasks::{Done, Tasks};
use crate::runtime::{NodeSetup, Report, take_turn};
use crate::{Error, LocalEvent};

/// The bundles that this node has or wants.
pub(crate) struct Bundles {
    genesis: Arc<Genesis>,
    /// The disk space that every bundle leaves free.
    margin_bytes: u64,
    /// What a dataset leaves free in addition until it is accepted, so it gives way to the others.
    proposal_margin_bytes: u64,
    copying: Arc<Mutex<()>>,
    known: BTreeMap<BlobRef, (Arc<Transfer>, Phase)>,
    next_look: Duration,
    is_archive: bool,
    is_volunteer: bool,
    history: History,
    network: Arc<Network>,
    report: Report,
}

enum Phase {
    Running(AbortHandle),
    Ready,
    /// The last attempt failed at this time.
    Failed(Duration),
}

/// The work on one bundle.
struct Transfer {
    id: BlobRef,
    genesis: Arc<Genesis>,
    margin_bytes: u64,
    copying: Arc<Mutex<()>>,
    history: History,
    network: Arc<Network>,
    report: Report,
    index: OnceLock<Bundle>,
    /// The size of the files that are in the blob store.
    stored_bytes: AtomicU64,
}

#[derive(Debug, thiserror::Error)]
enum TransferError {
    #[error(
        "it needs {0}, but the disk has only {1} to spare; free up space, or cancel other \
         downloads with {option}",
        option = named("withdraw_vote").with("ID").in_command("federation vote")
    )]
    DiskFull(String, String),
    #[error(transparent)]
    Data(#[from] DataError),
    #[error(transparent)]
    History(#[from] history::Error),
    #[error(transparent)]
    Files(#[from] files::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl Bundles {
    pub fn new(setup: &NodeSetup, own: &Member, history: &History, network: Arc<Network>) -> Self {
        let NodeSetup { genesis, outer, archive, report, .. } = setup;
        let format = outer.format();
        let largest_size = format.max_update_bytes().len().saturating_sub(1);
        Self {
            genesis: Arc::new(genesis.clone()),
            margin_bytes: free_bytes(history.dir()).unwrap_or(0) / 10,
            // An open audit can double the history.
            proposal_margin_bytes: needed_disk_bytes(genesis, format, largest_size)
                .saturating_mul(2),
            copying: Arc::default(),
            known: BTreeMap::new(),
            next_look: Duration::ZERO,
            is_archive: *archive,
            is_volunteer: own.is_volunteer(),
            history: history.clone(),
            network,
            report: report.clone(),
        }
    }

    /// The blobs that must not be collected.
    pub fn blobs(&self) -> impl Iterator<Item = BlobRef> {
        let kept = self.known.values().filter(|(_, phase)| !matches!(phase, Phase::Failed(_)));
        kept.flat_map(|(transfer, _)| {
            let files = transfer.index.get().into_iter().flat_map(Bundle::files);
            files.map(|file| file.blob).chain([transfer.id])
        })
    }

    /// The files of each complete bundle, in the history and in the blob store.
    pub fn paths(&self) -> Vec<(BlobRef, PathBuf)> {
        let blobs = self.network.blobs();
        let ready = self.known.iter().filter(|(_, (_, phase))| matches!(phase, Phase::Ready));
        let ready = ready.filter_map(|(id, (transfer, _))| Some((*id, transfer.index.get()?)));
        let mut paths = Vec::new();
        for (id, bundle) in ready {
            let dir = self.history.bundle_dir(id);
            paths.push((id, blobs.path_of(id.hash)));
            for file in bundle.files() {
                paths.extend([(id, dir.join(&file.name)), (id, blobs.path_of(file.blob.hash))]);
            }
        }
        paths
    }

    /// Has a complete bundle verified and repaired.
    pub fn forget(&mut self, id: BlobRef) {
        self.known.retain(|other, (_, phase)| *other != id || !matches!(phase, Phase::Ready));
    }

    /// The size of the datasets in use, as far as their indices are here.
    pub fn dataset_bytes(&self, ledger: &Ledger) -> u64 {
        let used = ledger.datasets_in_use().into_iter();
        let indices = used.filter_map(|id| self.known.get(&id)?.0.index.get());
        indices
            .flat_map(Bundle::files)
            .fold(0, |sum, file| sum.saturating_add(file.blob.size_bytes))
    }

    /// A file of the datasets in use, or of the initial model, that nobody serves.
    pub fn lost_file(&self, ledger: &Ledger) -> Option<PathBuf> {
        let federation = &self.genesis.federation;
        let model = [federation.initial_weights, federation.model_files].into_iter().flatten();
        let is_lost = |blob: BlobRef| self.network.blobs().is_unserved(blob.hash);
        ledger.datasets_in_use().into_iter().chain(model).find_map(|id| {
            let dir = self.history.bundle_dir(id);
            let Some(index) = self.known.get(&id)?.0.index.get() else {
                return is_lost(id).then_some(dir);
            };
            Some(dir.join(&index.files().iter().find(|file| is_lost(file.blob))?.name))
        })
    }

    /// Whether the state before the first round can be computed.
    pub fn has_initial_state(&self) -> bool {
        let is_ready = |id| matches!(self.known.get(&id), Some((_, Phase::Ready)));
        self.genesis.federation.initial_weights.is_none_or(is_ready)
    }

    /// Starts the transfers of all wanted bundles and cancels the others, twice a second.
    pub fn update(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        orders: &Orders,
        tasks: &mut Tasks,
    ) -> Result<(), Error> {
        let history = &self.history;
        if !take_turn(&mut self.next_look, now, LOOK_INTERVAL) {
            return Ok(());
        }
        let federation = &self.genesis.federation;
        let requested = history.requested_bundles()?;
        let mut wanted = ledger.datasets_in_use();
        wanted.extend(history.bundles()?);
        wanted.extend(requested.iter().chain(&federation.model_files));
        // A later member starts from a snapshot, unless a replay or a rollback leads further back.
        let mut starts = Vec::from_iter(orders.audits.iter().map(|audit| audit.snapshot));
        starts.extend(orders.fetch_snapshots.keys());
        starts.extend(orders.training.as_ref().map(|order| order.snapshot));
        starts.extend((!self.is_volunteer).then(|| ledger.history_start()));
        let is_needed =
            self.is_archive || starts.iter().any(|round| ledger.starts_from_initial_state(*round));
        wanted.extend(federation.initial_weights.filter(|_| is_needed));
        wanted.extend(self.genesis.frozen_weights());
        self.known.retain(|id, (_, phase)| match phase {
            Phase::Running(task) if !wanted.contains(id) => {
                task.abort();
                false
            }
            Phase::Running(_) => true,
            Phase::Ready => history.has_bundle(*id) && !requested.contains(id),
            Phase::Failed(at) => now < *at + RETRY_INTERVAL && !requested.contains(id),
        });
        for id in wanted {
            self.known.entry(id).or_insert_with(|| {
                let is_proposal =
                    requested.contains(&id) && !ledger.datasets_in_use().contains(&id);
                let more = if is_proposal { self.proposal_margin_bytes } else { 0 };
                let transfer = Arc::new(Transfer {
                    id,
                    genesis: self.genesis.clone(),
                    margin_bytes: self.margin_bytes.saturating_add(more),
                    copying: self.copying.clone(),
                    history: history.clone(),
                    network: self.network.clone(),
                    report: self.report.clone(),
                    index: OnceLock::new(),
                    stored_bytes: AtomicU64::new(0),
                });
                let run = transfer.clone().run();
                (transfer, Phase::Running(tasks.spawn(async move { Ok(run.await) })))
            });
        }
        Ok(())
    }

    /// Notes the end of a transfer.
    pub fn finish(&mut self, now: Duration, id: BlobRef, is_ready: bool) {
        if let Some((_, phase)) = self.known.get_mut(&id) {
            *phase = if is_ready { Phase::Ready } else { Phase::Failed(now) };
        }
    }
}

impl Transfer {
    async fn run(self: Arc<Self>) -> Done {
        let id = self.id;
        let history = &self.history;
        let name = self.name();
        let is_new = !history.has_bundle(id);
        let show_progress = async {
            for seconds in 1..=u64::MAX {
                sleep(Duration::from_secs(1)).await;
                let state = self.state();
                files::without_retries(|| {
                    if state != history.bundle_state(id) {
                        _ = history.set_bundle_state(id, &state);
                    }
                });
                if seconds % 60 == 5 && is_new {
                    let needs_copy = state == BundleState::Unseen && self.is_genesis_dataset();
                    let name = name.clone();
                    (self.report)(LocalEvent::FetchingBundle { name, state, needs_copy }.into());
                }
            }
        };
        let outcome = tokio::select! {
            outcome = self.transfer() => outcome,
            () = show_progress => Ok(()),
        };
        let failure = outcome.as_ref().err().map(|error| one_line(error));
        match &failure {
            Some(why) => tracing::warn!("cannot use {name}: {why}"),
            None if is_new => (self.report)(LocalEvent::BundleVerified { name }.into()),
            None => {}
        }
        _ = history.end_request(id);
        _ = history.set_bundle_state(id, &failure.map(BundleState::Failed).unwrap_or_default());
        StorageDone::Bundle(id, outcome.is_ok()).into()
    }

    async fn transfer(self: &Arc<Self>) -> Result<(), TransferError> {
        let id = self.id;
        let network = &self.network;
        if id.size_bytes > Bundle::MAX_INDEX_BYTES {
            return Err(history::Error::InvalidIndex.into());
        }
        let is_intact = self.blocking(Self::store_index).await?;
        fetch(network, id, None, None, MAX_INDEX_PAUSE).await;
        let index = network.blobs().read(id.hash)?.unwrap_or_default();
        let bundle = Bundle::parse(&index)?;
        let bundle = self.index.get_or_init(|| bundle);
        let mut missing = Vec::new();
        for file in bundle.files() {
            let own = file.clone();
            match self.blocking(move |this| this.store_file(&own, is_intact)).await? {
                true => _ = self.stored_bytes.fetch_add(file.blob.size_bytes, Relaxed),
                false => missing.push(file.blob),
            }
        }
        self.download(&missing).await?;
        if is_intact && missing.is_empty() {
            return Ok(());
        }
        // A contributed dataset is compared with the tokenizer of the first.
        while self.original().is_some_and(|original| !self.history.has_bundle(original)) {
            sleep(LOOK_INTERVAL).await;
        }
        // A copy cannot be cancelled, so each must see what the last one has left.
        let turn = self.copying.clone().lock_owned().await;
        let blobs = network.blobs().clone();
        let locate = move |file: &BundleFile| blobs.path_of(file.blob.hash);
        self.with_space(copied_bytes(bundle.files(), &locate, self.history.dir()), async {})
            .await?;
        let bundle = bundle.clone();
        self.blocking(move |this| {
            let _turn = turn;
            if let Err(history::Error::Damaged { .. }) = this.history.verify_bundle(id) {
                files::set_aside(&this.history.bundle_dir(id))?;
            }
            this.history.add_bundle(&bundle, locate, |dir| this.check(dir)).map(drop)
        })
        .await
    }

    /// Puts the index into the blob store if this machine has it or can compute it. Returns whether
    /// the history has all files. Trainers verify the tokens that they read, so a restart does not
    /// hash a large dataset.
    fn store_index(&self) -> Result<bool, TransferError> {
        let id = self.id;
        let blobs = self.network.blobs();
        let dir = self.history.bundle_dir(self.id);
        self.history.set_bundle_state(id, &BundleState::Unseen)?;
        let is_stored = self.is_stored(id, false)?;
        if let Ok(bundle) = self.history.open_bundle(id) {
            blobs.add_bytes(&bundle.to_bytes())?;
            let bytes: u64 = bundle.files().iter().map(|file| file.blob.size_bytes).sum();
            return Ok(bundle.files().iter().all(|file| match dir.join(&file.name) {
                path if self.is_dataset() && bytes > MAX_HASHED_BYTES => has_size(&path, file.blob),
                path => verify_blob(&path, file.blob).is_ok(),
            }));
        }
        if let Some(dir) = self.local_copy().filter(|_| !is_stored)
            && let Ok(manifest) = Manifest::load(dir)
            && let Ok(bundle) = Bundle::from_dataset(dir, &manifest)
        {
            blobs.add_bytes(&bundle.to_bytes())?;
            if bundle.id() != id {
                tracing::warn!(
                    "{0} is not an exact copy of {1}, so another member must provide the files \
                     that differ; check it with `neuroshard verify {0}`",
                    quote(dir),
                    self.name()
                );
            }
        }
        Ok(false)
    }

    /// Puts a file into the blob store if this machine has it. Returns whether it is there now.
    fn store_file(&self, file: &BundleFile, is_trusted: bool) -> Result<bool, TransferError> {
        if self.is_stored(file.blob, is_trusted)? {
            return Ok(true);
        }
        let blobs = self.network.blobs();
        let own = self.history.bundle_dir(self.id);
        let paths = [&*own].into_iter().chain(self.local_copy()).map(|dir| dir.join(&file.name));
        for path in paths.filter(|path| has_size(path, file.blob)) {
            // Whoever shares the spool could link to the node's key here.
            if verify_blob(&path, file.blob).is_err() {
                continue;
            }
            // The operator may edit a small file, such as a manifest.
            let added = match file.is_bulk() {
                true => blobs.add_link(&path)?,
                false => blobs.add_bytes(&files::read(&path)?.unwrap_or_default())?,
            };
            if added.hash() == file.blob.hash {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the blob store has a blob. Removes it if it is damaged.
    fn is_stored(&self, blob: BlobRef, is_trusted: bool) -> Result<bool, TransferError> {
        let blobs = self.network.blobs();
        if blobs.size_bytes(blob.hash) != Some(blob.size_bytes) {
            return Ok(false);
        }
        let is_intact = is_trusted && files::exists(&blobs.path_of(blob.hash))
            || verify_blob(&blobs.path_of(blob.hash), blob).is_ok();
        if !is_intact {
            blobs.remove(blob.hash)?;
        }
        Ok(is_intact)
    }

    async fn download(&self, missing: &[BlobRef]) -> Result<(), TransferError> {
        let rest = |blob: &BlobRef| {
            let [partial, _] = self.network.blobs().part_paths(blob.hash, blob.size_bytes);
            blob.size_bytes.saturating_sub(fs::metadata(partial).map_or(0, |it| 512 * it.blocks()))
        };
        let needed: u64 = missing.iter().map(rest).sum();
        let download = async {
            for blob in missing {
                fetch(&self.network, *blob, None, None, MAX_SNAPSHOT_PAUSE).await;
                self.stored_bytes.fetch_add(blob.size_bytes, Relaxed);
            }
        };
        self.with_space(needed, download).await
    }

    async fn with_space(
        &self,
        needed: u64,
        work: impl Future<Output = ()>,
    ) -> Result<(), TransferError> {
        let free = || free_bytes(self.history.dir()).unwrap_or(u64::MAX);
        within_disk(needed, self.margin_bytes, free, work).await.map_err(|spare| {
            TransferError::DiskFull(format_si(needed as f64, "B"), format_si(spare as f64, "B"))
        })
    }

    fn check(&self, dir: &Path) -> Result<(), TransferError> {
        let original = self.original().map(|id| self.history.bundle_dir(id));
        if self.is_dataset() {
            self.genesis.check_dataset(dir, original.as_deref())?;
        }
        Ok(())
    }

    fn state(&self) -> BundleState {
        let Some(bundle) = self.index.get() else { return BundleState::Unseen };
        let blobs = bundle.files().iter().map(|file| file.blob);
        let received = |blob: BlobRef| {
            blob.size_bytes.checked_sub(self.network.blobs().missing_bytes(blob.hash)?)
        };
        let begun: u64 = blobs.clone().filter_map(received).sum();
        let total = blobs.map(|blob| blob.size_bytes).sum();
        BundleState::Fetching(self.stored_bytes.load(Relaxed) + begun, total)
    }

    fn name(&self) -> String {
        match Some(self.id) {
            id if id == self.genesis.federation.initial_weights => "the initial weights".into(),
            id if id == self.genesis.federation.model_files => "the model's other files".into(),
            _ => format!("the dataset {:.16}", self.id.hash.to_string()),
        }
    }

    fn is_dataset(&self) -> bool {
        let federation = &self.genesis.federation;
        ![federation.initial_weights, federation.model_files].contains(&Some(self.id))
    }

    fn is_genesis_dataset(&self) -> bool {
        self.genesis.federation.data_bundle == Some(self.id)
    }

    /// The genesis dataset, if this is a contributed one.
    fn original(&self) -> Option<BlobRef> {
        self.genesis.federation.data_bundle.filter(|id| *id != self.id && self.is_dataset())
    }

    /// Where the operator has a copy of it.
    fn local_copy(&self) -> Option<&Path> {
        self.genesis.data.dir.as_deref().filter(|_| self.is_genesis_dataset())
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, TransferError> + Send + 'static,
    ) -> Result<T, TransferError> {
        let this = self.clone();
        spawn_blocking(move || work(&this)).await?
    }
}

fn has_size(path: &Path, blob: BlobRef) -> bool {
    files::metadata(path).is_ok_and(|file| file.len() == blob.size_bytes)
}

/// A start hashes a dataset up to this size, which takes about a second.
const MAX_HASHED_BYTES: u64 = 1 << 30;
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
const MAX_INDEX_PAUSE: Duration = Duration::from_secs(2);
/// After a failure, such as a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);
