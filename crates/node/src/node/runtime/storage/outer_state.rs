//! The node's snapshots, each of which it streams from the previous one in the background.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_diloco::genesis::NodeFootprint;
use neuroshard_diloco::history::{
    self, History, OuterSetup, ReplayInputs, StreamedStates, verify_blob,
};
use neuroshard_protocol::participant::{Inventory, OuterOrder};
use neuroshard_protocol::{BlobRef, ClosedRound, Ledger};

use super::StorageDone;
use crate::node::Error;
use crate::node::runtime::Report;
use crate::node::runtime::tasks::Tasks;
use crate::node::status::reporter::Reporter;
use crate::p2p::{BlobPin, BlobStore};

/// The work on the outer state, one task at a time.
pub(super) struct OuterWorker {
    setup: OuterSetup,
    is_busy: bool,
    /// The states of the last divergence, by round.
    wrong_states: BTreeSet<(u64, Hash)>,
    /// The last blob that could not be read.
    unreadable: Option<BlobRef>,
    /// The initial weights.
    initial: PathBuf,
    /// Where a new snapshot is written before it is stored.
    draft: PathBuf,
    blobs: Arc<BlobStore>,
    report: Report,
}

/// What a task did.
pub(crate) enum OuterProgress {
    /// The snapshots before these rounds are intact, and have these states.
    Loaded(BTreeMap<u64, Hash>),
    /// These rounds have given these states, and this snapshot of the last.
    Applied(Range<u64>, StreamedStates, BlobPin),
    /// A file is missing or damaged.
    Lost(BlobRef, history::Error),
}

/// What the inventory must learn about a blob after a task.
pub(super) enum BlobChange {
    /// This is the new snapshot before this round.
    Snapshot(u64, BlobPin),
    Missing(BlobRef),
    Damaged(BlobRef),
}

/// An order with its files.
struct OuterTask {
    setup: OuterSetup,
    order: OuterOrder,
    snapshots: BTreeMap<u64, BlobRef>,
    /// The initial weights, for a task without a snapshot.
    initial: PathBuf,
    rounds: Vec<ClosedRound>,
    /// The blobs that a load verifies, and that any task may find lost.
    stored: Vec<BlobRef>,
}

impl OuterWorker {
    pub fn new(
        setup: OuterSetup,
        dir: &Path,
        history: &History,
        blobs: Arc<BlobStore>,
        report: Report,
    ) -> Self {
        Self {
            initial: history.base_path(&setup, 0),
            setup,
            is_busy: false,
            wrong_states: BTreeSet::new(),
            unreadable: None,
            draft: dir.join(SNAPSHOT_DRAFT),
            blobs,
            report,
        }
    }

    /// Starts an ordered task, unless one is running.
    pub fn start(
        &mut self,
        order: &OuterOrder,
        ledger: &Ledger,
        inventory: &mut Inventory,
        has_initial_state: bool,
        tasks: &mut Tasks,
    ) -> Result<(), Error> {
        if self.is_busy {
            return Ok(());
        }
        let applied = match order {
            OuterOrder::Load(_) => {
                self.check_divergence(ledger, inventory)?;
                inventory.states.clear();
                0..0
            }
            OuterOrder::Apply(Range { start: 0, .. }) if !has_initial_state => {
                return Ok(());
            }
            OuterOrder::Apply(rounds) => rounds.clone(),
        };
        // Audits need the older files too, and nothing else would notice their damage.
        let updates = inventory.updates.keys().map(|key| key.blob);
        let stored = updates.chain(inventory.snapshots.values().copied());
        let rounds = ledger.rounds();
        let task = OuterTask {
            stored: stored.collect(),
            setup: self.setup.clone(),
            order: order.clone(),
            snapshots: inventory.snapshots.clone(),
            initial: self.initial.clone(),
            rounds: applied.map_while(|n| rounds.closed(n).cloned()).collect(),
        };
        let blobs = self.blobs.clone();
        let draft = self.draft.clone();
        self.is_busy = true;
        tasks.spawn_blocking(move || {
            let progress = task.run(&blobs, &draft)?;
            Ok(StorageDone::Outer(Box::new(progress)).into())
        });
        Ok(())
    }

    /// One wrong state may be a bit flip, but the same wrong state twice is not.
    fn check_divergence(&mut self, ledger: &Ledger, inventory: &Inventory) -> Result<(), Error> {
        let mut wrong = BTreeSet::new();
        for (&round, &own) in &inventory.states {
            let Some(agreed) = ledger.agreed_state(round).filter(|it| *it != own) else {
                continue;
            };
            if self.wrong_states.contains(&(round, own)) {
                return Err(Error::Diverged { round, own, agreed });
            }
            wrong.insert((round, own));
        }
        if let Some((round, _)) = wrong.first() {
            (self.report)(&format!(
                "this node's outer state before round {round} is not the agreed one; reloading"
            ));
            self.wrong_states = wrong;
        }
        Ok(())
    }

    /// Enters the states that a task has computed in the inventory.
    pub fn finish(
        &mut self,
        progress: OuterProgress,
        ledger: &Ledger,
        inventory: &mut Inventory,
        reporter: &mut Reporter,
    ) -> Result<Option<BlobChange>, Error> {
        self.is_busy = false;
        Ok(match progress {
            OuterProgress::Loaded(states) => {
                inventory.states = states;
                None
            }
            OuterProgress::Applied(rounds, StreamedStates { hashes, steps }, pin) => {
                for ((round, state), step) in rounds.clone().zip(hashes).zip(steps) {
                    reporter.rounds.note_outer_step(round, &step, state);
                    inventory.states.insert(round + 1, state);
                }
                let start = ledger.history_start().min(rounds.end - 1);
                inventory.states.retain(|n, _| *n >= start);
                self.unreadable = None;
                Some(BlobChange::Snapshot(rounds.end, pin))
            }
            OuterProgress::Lost(blob, why) => {
                // Fetching it again has not helped. A missing file may just have been pruned.
                if !why.is_missing() {
                    if self.unreadable == Some(blob) {
                        return Err(why.into());
                    }
                    self.unreadable = Some(blob);
                }
                let state = if why.is_missing() { "missing" } else { "damaged" };
                let path = self.blobs.path_of(blob.hash);
                tracing::warn!("{} is {state}; fetching it again", path.display());
                Some(if why.is_missing() {
                    BlobChange::Missing(blob)
                } else {
                    BlobChange::Damaged(blob)
                })
            }
        })
    }
}

impl OuterTask {
    fn run(&self, blobs: &BlobStore, draft: &Path) -> Result<OuterProgress, Error> {
        let members = self.rounds.iter().map(|closed| closed.updates.len()).max().unwrap_or(1);
        let pool = rayon::ThreadPoolBuilder::new().num_threads(NodeFootprint::threads(members));
        let pool = pool.build().map_err(|error| Error::Runtime(std::io::Error::other(error)))?;
        let why = match pool.install(|| files::retry(draft, || self.stream(blobs, draft))) {
            Err(why) => why,
            Ok(progress) => return Ok(progress),
        };
        let is_lost = |blob: &BlobRef| why.lost_file() == Some(&blobs.path_of(blob.hash));
        match self.updates().chain(self.stored.iter().copied()).find(is_lost) {
            Some(blob) => Ok(OuterProgress::Lost(blob, why)),
            None => Err(why.into()),
        }
    }

    /// Carries out the order. A new snapshot is written to `draft`, and then stored.
    fn stream(&self, blobs: &BlobStore, draft: &Path) -> Result<OuterProgress, history::Error> {
        let locate = &|blob: BlobRef| blobs.path_of(blob.hash);
        let stream_from = |first: u64, draft: Option<&Path>| {
            let stored = self.snapshots.get(&first).copied();
            let snapshot = &stored.map_or_else(|| self.initial.clone(), locate);
            self.setup.stream(ReplayInputs { first, snapshot, rounds: &self.rounds, locate }, draft)
        };
        match self.order {
            OuterOrder::Load(ref rounds) => {
                // An update that is dropped meanwhile must not make the load start over.
                let _pins = Vec::from_iter(self.stored.iter().map(|blob| blobs.pin(blob.hash)));
                for blob in &self.stored {
                    verify_blob(&locate(*blob), *blob)?;
                }
                let states = rounds.iter().map(|&round| match round {
                    0 => Ok((0, self.setup.format().initial_state())),
                    _ => Ok((round, stream_from(round, None)?.hashes[0])),
                });
                states.collect::<Result<_, _>>().map(OuterProgress::Loaded)
            }
            OuterOrder::Apply(Range { start, .. }) => {
                let states = stream_from(start, Some(draft))?;
                let pin =
                    blobs.move_file(draft).inspect_err(|_| _ = std::fs::remove_file(draft))?;
                Ok(OuterProgress::Applied(start..start + self.rounds.len() as u64, states, pin))
            }
        }
    }

    fn updates(&self) -> impl Iterator<Item = BlobRef> {
        self.rounds.iter().flat_map(|closed| &closed.updates).map(|it| it.receipt.result.update)
    }
}

/// In the node's directory, on the file system of the blob store.
const SNAPSHOT_DRAFT: &str = "blobs/snapshot";
