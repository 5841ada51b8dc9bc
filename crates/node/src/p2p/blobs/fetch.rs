//! Fetching a blob from several holders at once.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::files;
use tokio::sync::Notify;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};

use super::RANGE_BYTES;
use super::partial::PartialBlob;
use super::provide::BlobProvider;
use super::schedule::Schedule;
use super::source::fetch_from;
use super::store::FetchKey;
use super::verified::DecodeFailure;
use crate::p2p::{Peer, lock};

/// The result of a fetch, by holder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FetchReport {
    /// Verified bytes by holder, excluding bytes that were already on disk.
    pub received_bytes: BTreeMap<PeerId, u64>,
    /// Holders that sent invalid bytes, and why. They are authenticated, but this is no proof for
    /// third parties.
    pub wrong: BTreeMap<PeerId, String>,
}

/// A blob was not fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The blob is too large.
    #[error("a blob of {bytes} bytes does not fit into the disk limit of {limit}")]
    TooLarge {
        bytes: u64,
        /// The limit for this node.
        limit: u64,
    },
    /// The store failed.
    #[error(transparent)]
    Store(#[from] files::Error),
    /// A range could not be written.
    #[error("cannot write a fetched range")]
    Write(#[source] io::Error),
    /// No holder can send the remaining ranges.
    #[error("{missing_bytes} bytes are missing, and none of the holders sends them")]
    Unavailable {
        /// What is missing.
        missing_bytes: u64,
        /// What each holder sent.
        report: FetchReport,
    },
    /// A task of the fetch has ended without a result, because the node is shutting down.
    #[error("the node is shutting down")]
    Stopped,
}

#[derive(Debug)]
pub(super) struct Fetch {
    pub(super) provider: Arc<BlobProvider>,
    key: FetchKey,
    partial: Arc<PartialBlob>,
    schedule: Mutex<Schedule>,
    state: Mutex<State>,
    /// Notified when the blob is complete or cannot be written.
    ended: Notify,
}

#[derive(Debug)]
struct State {
    report: FetchReport,
    last_progress: Instant,
    error: Option<io::Error>,
    /// The holders that get new ranges, oldest first.
    sources: Vec<Source>,
    last_rotation: Instant,
}

#[derive(Debug)]
struct Source {
    id: PeerId,
    /// Verified bytes since the last rotation.
    recent_bytes: u64,
}

impl State {
    /// Returns whether the holder was a source.
    fn remove_source(&mut self, id: PeerId) -> bool {
        let index = self.sources.iter().position(|source| source.id == id);
        index.map(|index| self.sources.remove(index)).is_some()
    }

    /// Frees the place of the least productive source, the oldest among equals. It still finishes
    /// the ranges that it has begun, so no bytes are wasted.
    fn rotate(&mut self) {
        if let Some(slowest) = self.sources.iter().min_by_key(|source| source.recent_bytes) {
            self.remove_source(slowest.id);
        }
        for source in &mut self.sources {
            source.recent_bytes = 0;
        }
        self.last_rotation = Instant::now();
    }
}

pub(in crate::p2p) async fn fetch(
    provider: &Arc<BlobProvider>,
    hash: Hash,
    size_bytes: u64,
    holders: Vec<Arc<Peer>>,
) -> Result<FetchReport, FetchError> {
    let store = &provider.store;
    let guest = holders.first().filter(|author| author.is_guest.load(Ordering::Relaxed));
    let key = (hash, size_bytes, guest.map(|author| author.id));
    let fetch_lock = store.begin_fetch(key).await;
    if store.size_bytes(hash) == Some(size_bytes) {
        return Ok(FetchReport::default());
    }
    let limit = provider.max_store_bytes;
    if !store.reserve(key, limit) {
        return Err(FetchError::TooLarge { bytes: size_bytes, limit });
    }
    // An empty blob has no ranges to fetch, so nothing would be verified.
    if size_bytes == 0 && hash.0 != *blake3::hash(b"").as_bytes() {
        return Err(FetchError::Unavailable { missing_bytes: 0, report: FetchReport::default() });
    }
    let (partial, missing) = blocking({
        let store = store.clone();
        move || {
            let partial = store.open_partial(key)?;
            let missing = partial.missing()?;
            Ok((Arc::new(partial), missing))
        }
    })
    .await?;
    let is_complete = missing.is_empty();
    let fetch = Arc::new(Fetch {
        provider: provider.clone(),
        key,
        partial: partial.clone(),
        schedule: Mutex::new(Schedule::new(missing)),
        state: Mutex::new(State {
            report: FetchReport::default(),
            last_progress: Instant::now(),
            error: None,
            sources: Vec::new(),
            last_rotation: Instant::now(),
        }),
        ended: Notify::new(),
    });
    if !is_complete {
        store.set_missing_bytes(key, fetch.schedule().missing_bytes());
        fetch.run(holders).await?;
    }
    let store = store.clone();
    blocking(move || {
        let published = store.publish(key, &partial);
        drop(fetch_lock);
        Ok(published?)
    })
    .await?;
    Ok(fetch.state().report.clone())
}

impl Fetch {
    /// Requests ranges from the holders until the blob is complete.
    async fn run(self: &Arc<Self>, holders: Vec<Arc<Peer>>) -> Result<(), FetchError> {
        let mut spares = self.in_own_order(holders);
        let mut tasks = JoinSet::new();
        // Every source costs a handshake, which is wasted if no range is left for it.
        let mut max_sources = MAX_SOURCES.min(self.ranges());
        let mut retired = Vec::new();
        loop {
            self.add_sources(&mut tasks, &mut spares, max_sources);
            let is_last = tokio::select! {
                () = sleep(HEDGE_DELAY), if max_sources < MAX_SOURCES => {
                    max_sources = MAX_SOURCES.min(2 * max_sources);
                    false
                }
                () = self.ended.notified() => true,
                ended = tasks.join_next() => {
                    let is_last = ended.is_none();
                    match ended {
                        Some(Ok(peer)) if self.state().remove_source(peer.id) => retired.push(peer),
                        // It was rotated out, and returns if no other holder takes its place.
                        Some(Ok(peer)) => spares.push_back(peer),
                        _ => {}
                    }
                    is_last
                }
                () = sleep(STALL_TIMEOUT) => {
                    let stalled = self.state().last_progress.elapsed();
                    // Those that lacked the blob may have it by now.
                    spares.extend(retired.drain(..));
                    // A few stalling holders cannot lock out the others.
                    let patience = self.patience();
                    if stalled > STALL_TIMEOUT.max(patience) {
                        max_sources += MAX_SOURCES;
                    }
                    // Nor can holders that send just enough to avoid a stall.
                    let mut state = self.state();
                    let is_full = state.sources.len() >= max_sources && !spares.is_empty();
                    if is_full && state.last_rotation.elapsed() > patience {
                        state.rotate();
                    }
                    stalled > PROGRESS_TIMEOUT + 2 * patience
                }
            };
            if let Some(error) = self.state().error.take() {
                return Err(FetchError::Write(error));
            }
            if self.schedule().is_complete() {
                return Ok(());
            }
            if is_last {
                let missing_bytes = self.schedule().missing_bytes();
                let report = self.state().report.clone();
                return Err(FetchError::Unavailable { missing_bytes, report });
            }
        }
    }

    /// Gives the free places to spare holders, except those that have sent invalid bytes.
    fn add_sources(
        self: &Arc<Self>,
        tasks: &mut JoinSet<Arc<Peer>>,
        spares: &mut VecDeque<Arc<Peer>>,
        max_sources: usize,
    ) {
        let mut state = self.state();
        spares.retain(|peer| !state.report.wrong.contains_key(&peer.id));
        while state.sources.len() < max_sources
            && let Some(peer) = spares.pop_front()
        {
            state.sources.push(Source { id: peer.id, recent_bytes: 0 });
            let fetch = self.clone();
            tasks.spawn(async move {
                fetch_from(fetch, peer.clone()).await;
                peer
            });
        }
    }

    /// Whether the holder may be asked for more ranges.
    pub(super) fn is_source(&self, peer: &Peer) -> bool {
        self.state().sources.iter().any(|source| source.id == peer.id)
    }

    /// The first holder, then a different order on every node, to spread the load.
    fn in_own_order(&self, mut holders: Vec<Arc<Peer>>) -> VecDeque<Arc<Peer>> {
        let own_id = self.provider.endpoint.id();
        let first = holders.first().map(|peer| peer.id);
        holders.sort_by_cached_key(|peer| {
            let mut hasher = blake3::Hasher::new();
            hasher.update(own_id.as_bytes()).update(&self.hash().0).update(&peer.id.0);
            (Some(peer.id) != first, *hasher.finalize().as_bytes())
        });
        holders.dedup_by_key(|peer| peer.id);
        holders.into()
    }

    /// How long a range may take on this node's link.
    pub(super) fn patience(&self) -> Duration {
        lock(&self.provider.download_rate).patience()
    }

    pub(super) fn hash(&self) -> Hash {
        self.partial.file.hash
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.partial.file.size_bytes
    }

    pub(super) fn ranges(&self) -> usize {
        usize::try_from(self.size_bytes().div_ceil(RANGE_BYTES)).unwrap_or(usize::MAX)
    }

    pub(super) fn schedule(&self) -> MutexGuard<'_, Schedule> {
        lock(&self.schedule)
    }

    pub(super) fn received_from(&self, peer: &Peer) -> u64 {
        self.state().report.received_bytes.get(&peer.id).copied().unwrap_or(0)
    }

    /// Verifies a range and writes it.
    pub(super) async fn store(
        &self,
        peer: &Peer,
        range: Range<u64>,
        encoded: Vec<u8>,
    ) -> Result<(), DecodeFailure> {
        let partial = self.partial.clone();
        let written = range.clone();
        let decoded = spawn_blocking(move || partial.file.decode(&written, &encoded)).await;
        decoded.map_err(|e| DecodeFailure::Disk(e.into()))??;
        // Locked first, so that whoever sees a complete schedule gets a complete report.
        let mut state = self.state();
        if self.schedule().finish(&range) {
            let missing_bytes = self.schedule().missing_bytes();
            self.provider.store.set_missing_bytes(self.key, missing_bytes);
            let bytes = range.end - range.start;
            *state.report.received_bytes.entry(peer.id).or_default() += bytes;
            if let Some(source) = state.sources.iter_mut().find(|source| source.id == peer.id) {
                source.recent_bytes += bytes;
            }
            state.last_progress = Instant::now();
        }
        if self.schedule().is_complete() {
            self.ended.notify_one();
        }
        Ok(())
    }

    pub(super) fn add_wrong(&self, peer: &Peer, reason: String) {
        tracing::warn!("peer {} sent corrupt data for blob {}: {reason}", peer.id, self.hash());
        peer.set_error(format!("it sent corrupt data for blob {}: {reason}", self.hash()));
        self.state().report.wrong.insert(peer.id, reason);
    }

    /// Aborts the fetch after a write error.
    pub(super) fn fail(&self, error: io::Error) {
        self.state().error = Some(error);
        self.ended.notify_one();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FetchError> + Send + 'static,
) -> Result<T, FetchError> {
    spawn_blocking(work).await.map_err(|_| FetchError::Stopped)?
}

/// Holders that get new ranges at a time. Each may have 8 unverified ranges in memory.
const MAX_SOURCES: usize = 8;
/// A blob with fewer ranges begins with fewer holders, and doubles them after this long.
const HEDGE_DELAY: Duration = Duration::from_secs(2);
/// How often sources are rotated. More are added after this long without a new range.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A fetch fails after this long without a new range, plus what a slow link needs for one.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
