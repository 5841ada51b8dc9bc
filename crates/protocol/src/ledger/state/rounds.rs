//! The rounds that the ledger knows: their plans, their outcomes, and the agreed snapshots.

use std::collections::BTreeMap;
use std::ops::Range;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, PeerId, ResumableHasher};

use crate::{
    AcceptedUpdate, BlobRef, Charter, ClaimedRound, ClosedRound, DataShare, Member, Members,
    RoundPlan, Rules, SchedulePosition, Seat, SpanId,
};

/// A snapshot of the outer state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct SnapshotRef {
    /// Its file.
    pub blob: BlobRef,
    /// The hash of its outer state, as receipts name it.
    pub state: Hash,
}

impl SnapshotRef {
    /// The whole file of a snapshot that stands for the initial state. It has no weights, because
    /// they follow from the genesis file. So nobody has to compute, agree on or keep it.
    pub const INITIAL_FILE: &[u8] = b"NSI1";

    /// The blob of [`Self::INITIAL_FILE`].
    pub fn initial_blob() -> BlobRef {
        let hash = ResumableHasher::new(None).update(Self::INITIAL_FILE).finish();
        BlobRef { hash, size_bytes: Self::INITIAL_FILE.len() as u64 }
    }
}

/// A closed round, the open one, or the one after it.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct RoundRecord {
    pub plan: RoundPlan,
    /// Its outcome, once it has closed.
    pub closed: Option<ClosedRound>,
    /// Whether a rollback has cancelled it. It then never closes, and no replay crosses it.
    pub is_cancelled: bool,
    /// Whether nodes write a snapshot of the outer state before it.
    pub is_snapshot_due: bool,
    /// That snapshot, once more than a third of the votes have named it.
    pub snapshot: Option<SnapshotRef>,
    /// The snapshot that each validator has named.
    pub(crate) snapshot_votes: BTreeMap<Seat, SnapshotRef>,
    /// The batches that had counted when it opened.
    pub(crate) counted_before: u64,
    /// The loader steps that earlier rounds have used.
    first_batch: u64,
    /// The loader steps of each of its inner steps: the weight and the places of its charter.
    slots: u64,
}

/// Recent rounds, those that audits pin, the open one and the next.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Rounds {
    records: BTreeMap<u64, RoundRecord>,
    open: u64,
    counted_batches: u64,
}

impl Rounds {
    pub(crate) fn new(rules: &Rules) -> Self {
        let mut rounds = Self { records: BTreeMap::new(), open: 0, counted_batches: 0 };
        rounds.plan_charter(rules, &rules.first_charter);
        rounds
    }

    /// Keeps those for agreed snapshots, which have been paid.
    pub(crate) fn withdraw_snapshot_votes(&mut self, seat: Seat) {
        for record in self.records.values_mut().filter(|record| record.snapshot.is_none()) {
            record.snapshot_votes.remove(&seat);
        }
    }

    /// The round that accepts updates. All earlier ones are closed or cancelled.
    pub fn open(&self) -> u64 {
        self.open
    }

    /// The batches that have counted toward the schedule.
    pub fn counted_batches(&self) -> u64 {
        self.counted_batches
    }

    pub fn get(&self, round: u64) -> Option<&RoundRecord> {
        self.records.get(&round)
    }

    /// The known rounds, ascending.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (u64, &RoundRecord)> + Clone {
        self.records.iter().map(|(round, record)| (*round, record))
    }

    /// The record of a closed round, while the ledger knows it.
    pub fn closed(&self, round: u64) -> Option<&ClosedRound> {
        self.get(round)?.closed.as_ref()
    }

    /// Whether a rollback has cancelled this round, as far as the ledger still knows.
    pub fn is_cancelled(&self, round: u64) -> bool {
        self.get(round).is_some_and(|record| record.is_cancelled)
    }

    /// Whether nodes write a snapshot of the outer state before this round.
    pub fn is_snapshot_due(&self, round: u64) -> bool {
        self.get(round).is_some_and(|record| record.is_snapshot_due)
    }

    pub fn agreed_snapshot(&self, round: u64) -> Option<SnapshotRef> {
        self.get(round)?.snapshot
    }

    /// The newest agreed snapshot at or before a round. 0 stands for the initial state, which
    /// everyone derives from the genesis file.
    pub fn snapshot_before(&self, round: u64) -> u64 {
        let mut earlier = self.records.range(..=round).rev();
        earlier.find(|(_, record)| record.snapshot.is_some()).map_or(0, |(n, _)| *n)
    }

    /// The rounds that a replay of the rounds `first..end` needs.
    pub fn replay_range(&self, first: u64, end: u64) -> Range<u64> {
        self.snapshot_before(first)..end
    }

    /// A trainer's data in a round of the current charter, which has these `members`.
    pub fn data_share(&self, round: u64, members: &Members, member: &Member) -> Option<DataShare> {
        let record = self.get(round).filter(|_| member.is_trainer())?;
        Some(DataShare {
            slot: members.slot(member),
            batches: member.grant.shares,
            slots: record.slots,
            first: record.first_batch,
        })
    }

    /// The update that `author` has computed for `round`, with the round that has counted it: that
    /// one, or the next if it was late.
    pub fn counted(&self, author: &PeerId, round: u64) -> Option<(u64, &AcceptedUpdate)> {
        (round..=round.saturating_add(1))
            .find_map(|n| Some((n, self.closed(n)?.update_for(author, round)?)))
    }

    /// A round of a span: what its author was assigned, and what it claims.
    pub fn claimed_round(&self, span: &SpanId, round: u64) -> Option<ClaimedRound> {
        let (_, AcceptedUpdate { data, receipt, .. }) = self.counted(&span.author, round)?;
        let plan = self.get(round).filter(|_| receipt.span_start == span.first)?.plan.clone();
        Some(ClaimedRound { plan, data: *data, receipt: receipt.clone() })
    }

    /// The rounds of a span up to `last`.
    pub fn claimed_rounds(&self, span: &SpanId, last: u64) -> Option<Vec<ClaimedRound>> {
        (span.first..=last).map(|round| self.claimed_round(span, round)).collect()
    }

    pub(crate) fn get_mut(&mut self, round: u64) -> Option<&mut RoundRecord> {
        self.records.get_mut(&round)
    }

    /// Closes the open round, in which `batches_per_step` have counted, and plans the one after the
    /// next.
    pub(crate) fn close(
        &mut self,
        rules: &Rules,
        charter: &Charter,
        closed: ClosedRound,
        batches_per_step: u64,
    ) {
        let batches = batches_per_step.saturating_mul(closed.plan.steps);
        self.records.entry(self.open).and_modify(|record| record.closed = Some(closed));
        self.open = self.open.saturating_add(1);
        self.counted_batches = self.counted_batches.saturating_add(batches);
        self.records.entry(self.open).and_modify(|it| it.counted_before = self.counted_batches);
        self.plan(rules, charter, self.open.saturating_add(1), batches_per_step);
    }

    /// Closes the open round without updates, and plans the next two for the new `charter`.
    pub(crate) fn close_empty(&mut self, rules: &Rules, charter: &Charter) {
        self.records.entry(self.open).and_modify(|record| {
            let plan = record.plan.clone();
            let grows = charter.model_size > plan.size;
            record.closed = Some(ClosedRound::empty(plan, grows));
        });
        self.open = self.open.saturating_add(1);
        self.plan_charter(rules, charter);
    }

    /// Cancels the open round, and declares an old file the agreed snapshot before the next. The
    /// schedule goes back to `batches`. The data does not, so batches that caused a spike are
    /// skipped.
    pub(crate) fn roll_back(
        &mut self,
        rules: &Rules,
        charter: &Charter,
        snapshot: SnapshotRef,
        batches: u64,
    ) {
        self.records.entry(self.open).and_modify(|record| record.is_cancelled = true);
        self.open = self.open.saturating_add(1);
        self.counted_batches = batches;
        self.plan_charter(rules, charter);
        self.records.entry(self.open).and_modify(|record| record.snapshot = Some(snapshot));
    }

    /// Marks the snapshots that more than a third of the votes have now named. Returns their
    /// rounds.
    pub(crate) fn agree_on_snapshots(&mut self, members: &Members) -> Vec<u64> {
        let mut agreed = Vec::new();
        for (round, record) in self.records.iter_mut().filter(|(_, it)| it.snapshot.is_none()) {
            let votes = &record.snapshot_votes;
            record.snapshot = votes.values().copied().find(|snapshot| {
                members.includes_honest(|member| votes.get(&member.seat) == Some(snapshot))
            });
            agreed.extend(record.snapshot.map(|_| *round));
        }
        agreed
    }

    /// Forgets the rounds before `start` that none of the `pinned` ranges contains.
    pub(crate) fn prune(&mut self, start: u64, pinned: &[Range<u64>]) {
        self.records.retain(|n, _| *n >= start || pinned.iter().any(|range| range.contains(n)));
    }

    /// Plans the open round and the next, expecting every member to train its whole grant.
    fn plan_charter(&mut self, rules: &Rules, charter: &Charter) {
        for round in [self.open, self.open.saturating_add(1)] {
            self.plan(rules, charter, round, charter.members.total_shares());
        }
    }

    /// Fixes the parameters of a round, expecting `batches_per_step` in it and the one before.
    fn plan(&mut self, rules: &Rules, charter: &Charter, round: u64, batches_per_step: u64) {
        let before = round.checked_sub(1).and_then(|before| self.get(before));
        let batches_before = match before.filter(|_| round > self.open) {
            Some(RoundRecord { plan, .. }) => {
                let estimate = batches_per_step.saturating_mul(plan.steps);
                self.counted_batches.saturating_add(estimate).max(plan.schedule.batches_before)
            }
            None => self.counted_batches,
        };
        let total_batches = charter.total_batches;
        let lr = charter.lr;
        let plan = RoundPlan {
            round,
            first_step: before.map_or(0, |it| it.plan.first_step.saturating_add(it.plan.steps)),
            steps: charter.inner_steps,
            size: charter.model_size,
            schedule: SchedulePosition { batches_before, batches_per_step, total_batches, lr },
            sources: charter.corpora.planned(rules),
            is_step_coded: charter.members.total_places() > 0,
        };
        let is_regular = round > 0 && round.is_multiple_of(rules.snapshot_rounds);
        // Volunteers follow only coded steps, so they need a snapshot after the last other one.
        let is_snapshot_due = is_regular || plan.is_step_coded && self.has_uncoded_step(round);
        let record = RoundRecord {
            plan,
            closed: None,
            is_cancelled: false,
            is_snapshot_due,
            snapshot: None,
            snapshot_votes: BTreeMap::new(),
            counted_before: self.counted_batches,
            first_batch: before.map_or(0, |before| {
                before.first_batch.saturating_add(before.slots.saturating_mul(before.plan.steps))
            }),
            slots: charter.members.total_shares() + charter.members.total_places(),
        };
        self.records.insert(round, record);
    }

    /// Whether an outer step that is not coded lies between the last snapshot and `round`.
    fn has_uncoded_step(&self, round: u64) -> bool {
        for (_, record) in self.records.range(..round).rev() {
            if record.closed.as_ref().is_some_and(|it| it.has_aggregate() && !it.has_step()) {
                return true;
            }
            if record.is_snapshot_due || record.snapshot.is_some() {
                break;
            }
        }
        false
    }
}
