//! How much a node stores, as a function of the rules.

use neuroshard_base::crypto::Hash;

use super::{
    Charter, MAX_ANSWER_HASHES, MAX_ANSWERS, MAX_BACKINGS, MAX_CHALLENGES, MAX_DISPUTES, Rules,
    SHARED_DISPUTES,
};

/// What one node stores. Multiply by the size of an update and of a snapshot to get its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorageBounds {
    /// Updates, of all members together.
    pub updates: u64,
    /// Snapshots of the outer state.
    pub snapshots: u64,
    /// The encoded ledger, apart from its accounts (48 bytes each), its convictions (170 bytes
    /// each), its rollbacks (12 bytes per member) and the amendments that members back (5 KiB each,
    /// and 100 bytes per member).
    pub ledger_bytes: u64,
}

impl StorageBounds {
    /// The peak, just before a snapshot is complete, while no audit is open and snapshots keep up
    /// with the rounds. The history reaches back two snapshots, or to the one before the oldest
    /// span that can be drawn. Without a planned round time, a draw window counts as one round. A
    /// member that has joined within the last tenth of the run can add one snapshot.
    pub fn usual(rules: &Rules, charter: &Charter, members: u64) -> Self {
        let round_ms = rules.planned_round_ms(charter);
        let window = (2_000 * rules.draw_window_s).checked_div(round_ms).unwrap_or(0);
        let drawable = (rules.span_rounds + window.max(1)).min(rules.max_history());
        let intervals = drawable.div_ceil(rules.snapshot_rounds).max(2);
        let bounds = Self::new(rules, charter, members, intervals * rules.snapshot_rounds, 1);
        Self { snapshots: intervals + 1 + u64::from(rules.restore_points), ..bounds }
    }

    /// Under any attack: the recent history at its limit, and as much again for every draw and
    /// dispute that the members can have open. Spans of one round allow the most draws.
    pub fn worst(rules: &Rules, charter: &Charter, members: u64) -> Self {
        let ranges = 1 + (rules.max_drawn_rounds() + MAX_CHALLENGES as u64) * members;
        let bounds = Self::new(rules, charter, members, rules.max_history(), ranges);
        // The snapshot before a fraud, those of the rollbacks that a third of the votes backs, and
        // that before each member's work.
        let before_members = if rules.flags.keeps_model_history { members } else { 0 };
        let pinned = 1 + 3 * MAX_BACKINGS as u64 + before_members;
        Self { snapshots: bounds.snapshots + u64::from(rules.restore_points) + pinned, ..bounds }
    }

    /// The largest ledger that state sync downloads, in bytes: the recent history at its limit with
    /// all seats taken, and 128 MiB for all else, but at most 1 GiB. The [worst case](Self::worst)
    /// would let any member fill a node's memory with a forged ledger.
    pub fn synced_ledger_bytes(rules: &Rules) -> u64 {
        let members = rules.max_members.into();
        let recent = Self::new(rules, &rules.first_charter, members, rules.max_history(), 1);
        (recent.ledger_bytes + (128 << 20)).min(1 << 30)
    }

    /// The most disputes that these members can have open.
    pub fn disputes(members: u64) -> u64 {
        let most = (MAX_CHALLENGES as u64 * members).min(SHARED_DISPUTES as u64 + members);
        most.min(MAX_DISPUTES as u64)
    }

    /// For `ranges` stretches of history, each of `length` closed rounds.
    fn new(rules: &Rules, charter: &Charter, members: u64, length: u64, ranges: u64) -> Self {
        // The open round and the next have records too.
        let rounds = ranges * length + 2;
        let receipt_bytes = RECORD_BYTES + 4 * charter.inner_steps;
        // Every update may be a span of its own, which every other member has attested.
        let update_bytes = receipt_bytes + RECORD_BYTES + ATTESTATION_BYTES * members;
        let disputes = (ranges - 1).min(Self::disputes(members));
        let answer_bytes = (MAX_ANSWERS * MAX_ANSWER_HASHES * size_of::<Hash>()) as u64;
        let dispute_bytes = answer_bytes + 2 * RECORD_BYTES + ATTESTATION_BYTES * members;
        // A round has its plan twice.
        let sources = charter.corpora.planned(rules).len() as u64;
        let plan_bytes = RECORD_BYTES * 3 / 2 + 2 * SOURCE_BYTES * sources;
        // The charter, and the first one in the rules.
        let named =
            [charter, &rules.first_charter].map(|it| it.corpora.named().map_or(0, <[_]>::len));
        Self {
            updates: rounds * members,
            snapshots: ranges * (length / rules.snapshot_rounds + 2),
            ledger_bytes: rounds.saturating_mul(plan_bytes + members * update_bytes)
                + disputes * dispute_bytes
                + named.iter().sum::<usize>() as u64 * CORPUS_BYTES
                + (members + 8 + u64::from(rules.restore_points)) * 2 * RECORD_BYTES,
        }
    }
}

/// More than the fixed part of a round, a receipt or a span, and than half a member's records.
const RECORD_BYTES: u64 = 256;
const ATTESTATION_BYTES: u64 = 16;
const SOURCE_BYTES: u64 = 48;
/// A corpus with the longest name and license.
const CORPUS_BYTES: u64 = 352;
