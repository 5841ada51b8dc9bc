//! One piece of background work on the node's outer state, with the files that it reads and writes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;
use neuroshard_diloco::genesis::NodeFootprint;
use neuroshard_diloco::history::{
    self, Locator, OuterSetup, ReplayInputs, RoundFiles, StreamedStates, verify_blob,
};
use neuroshard_protocol::participant::{Inventory, OuterOrder};
use neuroshard_protocol::{BlobRef, ClosedRound, Ledger, Member, SnapshotRef};

use crate::Error;
use crate::p2p::{BlobPin, BlobStore};

/// What a task did.
pub(crate) enum OuterProgress {
    /// The snapshots before these rounds are intact, and have these states.
    Loaded(BTreeMap<u64, Hash>),
    Applied(Applied),
    /// This blob is missing or damaged, or else the working state.
    Lost(Option<BlobRef>, history::Error),
}

/// The outcome of outer steps.
pub(crate) struct Applied {
    pub rounds: Range<u64>,
    pub states: StreamedStates,
    /// Where the last state is.
    pub stored: StoredState,
    /// The coded step of the last round, if this node serves it and has lacked it.
    pub step: Option<BlobPin>,
}

pub(crate) enum StoredState {
    Snapshot(BlobPin),
    Working,
    /// A volunteer's weights were not the agreed ones.
    Discarded,
}

/// What all of a node's tasks have in common.
#[derive(Clone)]
pub(super) struct OuterFiles {
    pub setup: OuterSetup,
    pub blobs: Arc<BlobStore>,
    /// Whether it follows steps, and has only weights.
    pub is_volunteer: bool,
}

/// An order with its files.
pub(super) struct OuterTask {
    files: OuterFiles,
    order: OuterOrder,
    snapshots: BTreeMap<u64, BlobRef>,
    steps: BTreeMap<u64, BlobRef>,
    working_state: Option<u64>,
    rounds: Vec<ClosedRound>,
    /// Whether to keep the step of the last round.
    keeps_step: bool,
    /// Whether a snapshot is due after the rounds, and its state if that is agreed.
    is_snapshot_due: bool,
    agreed_state: Option<Hash>,
    /// The blobs that a load verifies, and that any task may find lost.
    stored: Vec<BlobRef>,
}

impl OuterTask {
    /// The task for an order of the member `own`.
    pub fn new(
        files: OuterFiles,
        order: &OuterOrder,
        own: &Member,
        ledger: &Ledger,
        inventory: &Inventory,
    ) -> Self {
        let applied = match order {
            OuterOrder::Load(_) => 0..0,
            OuterOrder::Apply(rounds) => rounds.clone(),
        };
        let end = applied.end;
        let rounds = Vec::from_iter(applied.map_while(|n| ledger.rounds().closed(n).cloned()));
        let lacks_step =
            |last: &ClosedRound| last.has_step() && !inventory.steps.contains_key(&last.plan.round);
        Self {
            files,
            order: order.clone(),
            snapshots: inventory.snapshots.clone(),
            steps: inventory.steps.clone(),
            working_state: inventory.working_state,
            keeps_step: own.grant.places > 0 && rounds.last().is_some_and(lacks_step),
            rounds,
            is_snapshot_due: ledger.rounds().is_snapshot_due(end),
            agreed_state: ledger.agreed_state(end),
            // Audits need the older files too, and nothing else would notice their damage.
            stored: inventory.blobs().collect(),
        }
    }

    pub fn run(&self) -> Result<OuterProgress, Error> {
        let blobs = &self.files.blobs;
        let members = self.rounds.iter().map(|closed| closed.updates.len()).max().unwrap_or(1);
        let threads = if self.files.is_volunteer { 1 } else { NodeFootprint::threads(members) };
        let pool = rayon::ThreadPoolBuilder::new().num_threads(threads);
        let pool = pool.build().map_err(|error| Error::Runtime(std::io::Error::other(error)))?;
        let work = || match &self.order {
            OuterOrder::Load(rounds) => self.load(rounds).map(OuterProgress::Loaded),
            OuterOrder::Apply(rounds) => self.apply(rounds.start).map(OuterProgress::Applied),
        };
        let why = match pool.install(|| files::retry(blobs.dir(), work)) {
            Err(why) => why,
            Ok(progress) => return Ok(progress),
        };
        if why.lost_file() == Some(&self.path(WORKING_STATE)) {
            return Ok(OuterProgress::Lost(None, why));
        }
        let is_lost = |blob: &BlobRef| why.lost_file() == Some(&blobs.path_of(blob.hash));
        match self.updates().chain(self.stored.iter().copied()).find(is_lost) {
            Some(blob) => Ok(OuterProgress::Lost(Some(blob), why)),
            None => Err(why.into()),
        }
    }

    fn load(&self, rounds: &[u64]) -> Result<BTreeMap<u64, Hash>, history::Error> {
        let OuterFiles { setup, blobs, .. } = &self.files;
        files::remove_file(&self.path(WORKING_STATE))?;
        // An update that is dropped meanwhile must not make the load start over.
        let _pins = Vec::from_iter(self.stored.iter().map(|blob| blobs.pin(blob.hash)));
        for blob in &self.stored {
            verify_blob(&blobs.path_of(blob.hash), *blob)?;
        }
        // The initial weights may still be on their way.
        let is_initial =
            |round| round == 0 || self.snapshots.get(&round) == Some(&SnapshotRef::initial_blob());
        let states = rounds.iter().map(|&round| match is_initial(round) {
            true => Ok((round, setup.format().initial_state())),
            false => Ok((round, self.stream(round, &[], None)?.hashes[0])),
        });
        states.collect()
    }

    /// Takes the outer steps of the rounds, the first of which is `first`.
    fn apply(&self, first: u64) -> Result<Applied, history::Error> {
        let OuterFiles { setup, blobs, is_volunteer, .. } = &self.files;
        let is_snapshot = self.is_snapshot_due || *is_volunteer;
        let out = self.path(if is_snapshot { SNAPSHOT_DRAFT } else { WORKING_STATE });
        let (earlier, coded) =
            self.rounds.split_at(self.rounds.len() - usize::from(self.keeps_step));
        let mut states = StreamedStates::default();
        let mut state = self.state_path(first);
        if !earlier.is_empty() {
            states = self.stream(first, earlier, Some(&out))?;
            state.clone_from(&out);
        }
        let mut step = None;
        if let [closed] = coded {
            let draft = self.path(STEP_DRAFT);
            let locate = &|blob: BlobRef| blobs.path_of(blob.hash);
            let files =
                RoundFiles { state: &state, closed, locate, step: &draft, next_state: &out };
            let last = setup.apply_round(files)?;
            states.hashes.extend(last.hashes);
            states.steps.extend(last.steps);
            step = Some(self.store(&draft)?);
        }
        let stored = if *is_volunteer && states.hashes.last().copied() != self.agreed_state {
            files::remove_file(&out)?;
            StoredState::Discarded
        } else if is_snapshot {
            let snapshot = self.store(&out)?;
            files::remove_file(&self.path(WORKING_STATE))?;
            StoredState::Snapshot(snapshot)
        } else {
            StoredState::Working
        };
        Ok(Applied { rounds: first..first + self.rounds.len() as u64, states, stored, step })
    }

    /// Computes the state after `rounds` from the one before round `first`, and writes it to `out`.
    fn stream(
        &self,
        first: u64,
        rounds: &[ClosedRound],
        out: Option<&Path>,
    ) -> Result<StreamedStates, history::Error> {
        let OuterFiles { setup, blobs, is_volunteer, .. } = &self.files;
        let snapshot = &self.state_path(first);
        let update = |blob: BlobRef| blobs.path_of(blob.hash);
        let step = |round: u64| self.steps.get(&round).copied().map(update).unwrap_or_default();
        let locator = if *is_volunteer { Locator::Steps(&step) } else { Locator::Updates(&update) };
        setup.stream(ReplayInputs { first, snapshot, rounds, locator }, out)
    }

    /// The file with the state before a round. The first round has none.
    fn state_path(&self, round: u64) -> PathBuf {
        match self.snapshots.get(&round) {
            _ if self.working_state == Some(round) => self.path(WORKING_STATE),
            Some(blob) => self.files.blobs.path_of(blob.hash),
            None => PathBuf::new(),
        }
    }

    fn store(&self, draft: &Path) -> Result<BlobPin, files::Error> {
        self.files.blobs.move_file(draft).inspect_err(|_| _ = std::fs::remove_file(draft))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.files.blobs.dir().join(name)
    }

    fn updates(&self) -> impl Iterator<Item = BlobRef> {
        self.rounds.iter().flat_map(|closed| &closed.updates).map(|it| it.receipt.result.update)
    }
}

// These files are in the directory of the blob store, which ignores them.
const SNAPSHOT_DRAFT: &str = "snapshot";
const STEP_DRAFT: &str = "step";
const WORKING_STATE: &str = "working-state";
