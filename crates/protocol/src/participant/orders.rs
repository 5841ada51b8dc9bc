//! The input and the output of a [`Participant`](super::Participant).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use neuroshard_base::crypto::{Hash, PeerId};
use serde::{Deserialize, Serialize};

use super::Policy;
use crate::{
    AcceptedUpdate, BlobRef, DataShare, DisputeId, Grant, ModelHistory, Move, Payload, RoundPlan,
    SpanId, Testimony, Transcript, UpdateReceipt, UpdateScale,
};

/// What a node has. The node keeps this up to date as its background work finishes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventory {
    /// Whether others should wait for its trainer's updates. Not while that loads or audits.
    pub is_training: bool,
    /// How long its trainer takes for one batch of the current model, if that is known. The node
    /// posts no draw that it could not replay twice in an audit window.
    pub batch_time: Option<Duration>,
    /// Which amendments the node backs without asking its operator.
    pub policy: Policy,
    /// The false updates and the rollbacks that it knows of, up to the current ledger.
    pub model_history: ModelHistory,
    /// The volunteers whose updates have failed a check by this host; see
    /// [`Checks::failed_keys`](super::Checks::failed_keys).
    pub failed_checks: BTreeSet<PeerId>,
    /// The trainer's newest receipt, once its update is among `updates`.
    pub receipt: Option<UpdateReceipt>,
    /// The updates that have been downloaded completely, or read from the spool.
    pub updates: BTreeMap<UpdateKey, StoredUpdate>,
    /// The node's votes for the updates of the open round that should not count in full.
    pub scales: BTreeMap<UpdateKey, UpdateScale>,
    /// The snapshots on disk, by the round before which they were taken.
    pub snapshots: BTreeMap<u64, BlobRef>,
    /// The coded outer steps on disk, by round. A host computes them, and a volunteer fetches them.
    pub steps: BTreeMap<u64, BlobRef>,
    /// The last round whose step a volunteer's host has said that it does not have.
    pub lost_step: Option<u64>,
    /// The round before which a host has a working state on disk, between two snapshots.
    pub working_state: Option<u64>,
    /// Hashes of the node's own outer states, by the round before which it had them. The last
    /// is its current state. Loading a snapshot starts the list anew. The node keeps the entries
    /// from `Ledger::history_start` on, to state its snapshots and to compare them with the agreed
    /// ones. Empty if the node has no state yet.
    pub states: BTreeMap<u64, Hash>,
    /// The results of finished audits.
    pub testimonies: BTreeMap<SpanId, Testimony>,
    /// The newest move that a trainer has computed in each dispute. A proof's bytes are served.
    pub moves: BTreeMap<DisputeId, Move>,
    /// The fraud proofs that the node has checked, and whether each convicts the author.
    pub verdicts: BTreeMap<(DisputeId, BlobRef), bool>,
}

impl Inventory {
    /// The updates, snapshots and steps on disk.
    pub fn blobs(&self) -> impl Iterator<Item = BlobRef> {
        let states = self.snapshots.values().chain(self.steps.values()).copied();
        self.updates.keys().map(|key| key.blob).chain(states)
    }
}

/// Identifies an update. The same bytes are valid for only one round and author.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UpdateKey {
    pub round: u64,
    /// The author of the receipt.
    pub author: PeerId,
    /// The bytes that the receipt names.
    pub blob: BlobRef,
}

impl UpdateKey {
    /// The update that a member's receipt names.
    pub fn new(author: PeerId, receipt: &UpdateReceipt) -> Self {
        Self { round: receipt.round, author, blob: receipt.result.update }
    }

    /// The key of an update in a closed round.
    pub fn from_accepted(update: &AcceptedUpdate) -> Self {
        Self::new(update.member, &update.receipt)
    }
}

/// A downloaded update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredUpdate {
    /// It is well-formed.
    Valid,
    /// It is malformed, or its header names another round or author.
    Invalid,
}

/// What a node must do now. Orders describe the desired state, so they repeat until the inventory
/// shows them done, and a download or an audit that is no longer listed can be cancelled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Orders {
    /// Statements to sign and broadcast. These are not repeated while they are on their way.
    pub statements: Vec<Payload>,
    /// Updates to download from any member, most urgent first.
    pub fetch_updates: Vec<UpdateKey>,
    /// Snapshots to download, by round.
    pub fetch_snapshots: BTreeMap<u64, BlobRef>,
    /// The next step that a volunteer downloads.
    pub fetch_step: Option<StepOrder>,
    /// Until when a volunteer downloads nothing, because its host's steps keep proving false.
    pub paused_until: Option<Duration>,
    /// Updates to delete.
    pub drop_updates: Vec<UpdateKey>,
    /// Snapshots to delete.
    pub drop_snapshots: Vec<u64>,
    /// Steps to delete.
    pub drop_steps: Vec<u64>,
    /// The closed rounds whose updates are all here, or at a volunteer their steps, ascending:
    /// what the trainer may read.
    pub history: Vec<u64>,
    /// How to advance the node's own outer state.
    pub outer: Option<OuterOrder>,
    /// What the trainer should train, once the node has a snapshot for it.
    pub training: Option<TrainingOrder>,
    /// The spans to replay whose history is here, most urgent first.
    pub audits: Vec<AuditOrder>,
    /// The fraud proofs to download from any member and to check.
    pub proofs: Vec<ProofOrder>,
    /// When to ask again, unless the ledger or the inventory changes earlier.
    pub wake_at: Option<Duration>,
}

impl Orders {
    /// Whether a host lacks the step of a round for good, because it starts from a later snapshot.
    pub fn has_lost_step(&self, round: u64, inventory: &Inventory) -> bool {
        !inventory.steps.contains_key(&round)
            && self.training.as_ref().is_some_and(|order| round < order.snapshot)
    }

    /// The first round from `first` on that is not in the [history](Self::history).
    pub fn first_incomplete(&self, first: u64) -> u64 {
        (first..).find(|n| self.history.binary_search(n).is_err()).unwrap_or(first)
    }
}

/// A round whose coded step a volunteer lacks, and the host that tells its hash and serves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StepOrder {
    pub round: u64,
    pub host: PeerId,
}

/// Background work on the node's outer state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OuterOrder {
    /// Start anew with the states of the snapshots before these rounds, ascending; 0 is the initial
    /// state. The node continues from the last, and the others still lack votes. Without any
    /// round, it only forgets its states.
    Load(Vec<u64>),
    /// From the snapshot or the working state before these rounds, take their outer steps. Write
    /// the result as a snapshot if one is due, and else as the working state. A host also keeps the
    /// step of the last round. A volunteer keeps the snapshot only if it has the agreed state hash.
    Apply(Range<u64>),
}

/// What a trainer needs to take part in the open round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrainingOrder {
    /// The open round.
    pub open: u64,
    /// Whether the run is over, so that only audits remain.
    pub is_finished: bool,
    /// The snapshot from which a starting trainer replays the outer steps; 0: the initial state.
    pub snapshot: u64,
    /// [`Ledger::supported_states`](crate::Ledger::supported_states). If one of them is not its
    /// own, the trainer reloads its state, once per round. With f = 0 they may be wrong, so it then
    /// trains from whatever state the reload gives.
    pub supported_states: BTreeSet<Hash>,
    /// The member's receipt for `open`, if the ledger has one that cannot be replaced.
    pub published: Option<UpdateReceipt>,
    /// The member's grant, which says whether it trains on private text.
    pub grant: Grant,
    /// Why the ledger would refuse a receipt that starts a span now, if it would.
    pub span_refusal: Option<String>,
    /// Whether `open` accepts a late update: a span of one round, for the round before it.
    pub accepts_late: bool,
    /// The member's work in `open` and in the next round, unless it has none there.
    pub assignments: BTreeMap<u64, WorkAssignment>,
}

/// A member's work in a round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkAssignment {
    /// Steps, model size and learning rates.
    pub plan: RoundPlan,
    pub data: DataShare,
}

/// A span to replay. The closed rounds `snapshot..end` have everything else.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditOrder {
    pub span: SpanId,
    /// The round after the last one that has counted an update of it.
    pub end: u64,
    /// The snapshot from which to reach its start; 0: the initial state.
    pub snapshot: u64,
    /// A dispute about it in which this member is to move. Without one, it is to testify.
    pub dispute: Option<Transcript>,
}

/// A fraud proof to check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProofOrder {
    /// Its dispute, as the ledger has it.
    pub transcript: Transcript,
    /// Its bytes.
    pub proof: BlobRef,
}
