//! Training as a hash function of public data, and the ground truth about what was computed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use borsh::BorshSerialize;
use neuroshard_base::crypto::{Domain, Hash, PeerId, SigningKey};
use neuroshard_protocol::participant::{UpdateKey, WorkAssignment};
use neuroshard_protocol::{
    AcceptedUpdate, AuditFinding, BlobRef, ClosedRound, RoundPlan, Rules, SnapshotRef, SpanId,
    Testimony, Transcript, UpdateReceipt, WorkResult,
};

use super::scenario::Scenario;

pub fn digest(value: &impl BorshSerialize) -> Hash {
    Hash::digest(Domain::Ledger, &borsh::to_vec(value).unwrap())
}

/// A trainer's weights and optimizer state within a span. Only a party that computed it knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InnerState(pub Hash);

impl InnerState {
    pub fn start(span: SpanId) -> Self {
        Self(digest(&span))
    }

    /// The state after the steps that `receipt` describes. Its result is ignored.
    pub fn train(self, work: &WorkAssignment, receipt: &UpdateReceipt) -> Self {
        let inputs = (receipt.outer_state, receipt.batches);
        Self(digest(&(self.0, &work.plan, work.data, inputs)))
    }

    pub fn execution_key(self) -> SigningKey {
        SigningKey::from_secret(&digest(&("key", self.0)).0)
    }
}

/// What an honest replay of a span finds.
#[derive(Clone, Debug)]
pub struct Replay {
    pub finding: AuditFinding,
    /// Where the replay ends.
    pub state: InnerState,
    /// The batches that it takes, and the size of their model.
    pub batches: u64,
    pub size: u8,
    /// Whether it ends at a receipt that names a wrong outer state, and so gives no testimony.
    pub has_wrong_state: bool,
}

impl Replay {
    pub fn is_correct(&self) -> bool {
        self.finding == AuditFinding::Correct && !self.has_wrong_state
    }
}

/// The ground truth. Unlike the ledger, it is never pruned.
pub struct Truth {
    rules: Rules,
    pub closed: Vec<ClosedRound>,
    /// The rounds that rollbacks have cancelled.
    pub cancelled: BTreeSet<u64>,
    /// From the round that each of them has restored to the one that it has cancelled.
    pub rollbacks: Vec<Range<u64>>,
    /// The outer state before each round, and the size of its model.
    pub states: Vec<Hash>,
    sizes: Vec<u8>,
    pub replays: BTreeMap<SpanId, Replay>,
    /// The round and author in the header of every well-formed update.
    headers: BTreeMap<BlobRef, (u64, PeerId)>,
    /// The private half of every execution key that anybody has computed.
    secrets: BTreeMap<PeerId, InnerState>,
    execution_keys: BTreeMap<InnerState, PeerId>,
}

impl Truth {
    pub fn new(rules: &Rules) -> Self {
        Self {
            rules: rules.clone(),
            closed: Vec::new(),
            cancelled: BTreeSet::new(),
            rollbacks: Vec::new(),
            states: vec![rules.outer_state],
            sizes: vec![0],
            replays: BTreeMap::new(),
            headers: BTreeMap::new(),
            secrets: BTreeMap::new(),
            execution_keys: BTreeMap::new(),
        }
    }

    /// What a trainer publishes when it has reached `state`. This creates the update.
    pub fn result(
        &mut self,
        author: PeerId,
        work: &WorkAssignment,
        state: InnerState,
        is_private: bool,
    ) -> WorkResult {
        let size_bytes = self.rules.max_update_bytes(work.plan.size);
        let update = BlobRef { hash: digest(&("update", state.0)), size_bytes };
        self.headers.insert(update, (work.plan.round, author));
        if is_private {
            let epsilon_millionths = Some(work.plan.round);
            return WorkResult { update, losses: vec![], execution_key: None, epsilon_millionths };
        }
        let derive = || state.execution_key().public_key();
        let key = *self.execution_keys.entry(state).or_insert_with(derive);
        self.secrets.insert(key, state);
        let losses = vec![u32::from(update.hash.0[0]); work.plan.steps as usize];
        WorkResult { update, losses, execution_key: Some(key), epsilon_millionths: None }
    }

    pub fn is_well_formed(&self, key: &UpdateKey) -> bool {
        self.headers.get(&key.blob) == Some(&(key.round, key.author))
    }

    /// The state behind an execution key. Only the coalition asks: it may replay any honest span,
    /// and it shares the secrets of its false ones.
    pub fn secret(&self, key: &PeerId) -> Option<InnerState> {
        self.secrets.get(key).copied()
    }

    pub fn testimony(
        &self,
        auditor: PeerId,
        span: SpanId,
        finding: AuditFinding,
        state: InnerState,
    ) -> Testimony {
        Testimony::new(self.rules.federation, auditor, span, finding, &state.execution_key())
    }

    /// Whether the claim of a dispute is false.
    pub fn is_false(&self, transcript: &Transcript) -> bool {
        let last = transcript.rounds.last().unwrap().plan.round;
        let finding = &self.replays[&transcript.id.span].finding;
        matches!(finding, AuditFinding::Differs { round, .. } if *round <= last)
    }

    /// Whether a counted span has missed the round for which it was computed.
    pub fn is_late(&self, span: &SpanId) -> bool {
        self.closed[span.first as usize].update_for(&span.author, span.first).is_none()
    }

    /// The model's size before a round.
    pub fn size(&self, round: u64) -> u8 {
        self.sizes[round as usize]
    }

    pub fn snapshot(&self, scenario: &Scenario, round: u64) -> BlobRef {
        if self.states[round as usize] == self.states[0] {
            return SnapshotRef::initial_blob();
        }
        let hash = digest(&("snapshot", self.states[round as usize]));
        BlobRef { hash, size_bytes: scenario.snapshot_bytes(self.size(round)) }
    }

    /// The coded step of a closed round, which has twice the size of an update.
    pub fn step(&self, round: u64) -> BlobRef {
        let hash = digest(&("step", self.states[round as usize + 1]));
        BlobRef { hash, size_bytes: 2 * self.rules.max_update_bytes(self.size(round)) }
    }

    /// Takes the outer step of a round, and replays its updates.
    pub fn close(&mut self, closed: &ClosedRound) {
        let before = self.states[self.closed.len()];
        for update in &closed.updates {
            let round = update.receipt.round as usize;
            let plan = self.closed.get(round).unwrap_or(closed).plan.clone();
            self.replay(&plan, update, self.states[round]);
        }
        let counted: Vec<_> =
            closed.updates.iter().map(|it| (it.weight, it.receipt.result.update)).collect();
        // Even an empty round ends the initial state, whose hash does not cover its weights.
        self.states.push(match counted.is_empty() && !closed.grows && before != self.states[0] {
            true => before,
            false => digest(&(before, counted, closed.byzantine_weight, closed.grows)),
        });
        self.sizes.push(self.size(closed.plan.round) + u8::from(closed.grows));
        self.closed.push(closed.clone());
    }

    /// Records a cancelled round as one without updates, which leads to an earlier state.
    pub fn roll_back(&mut self, plan: &RoundPlan, to: u64) {
        self.cancelled.insert(plan.round);
        self.rollbacks.push(to..plan.round);
        self.states.push(self.states[to as usize]);
        self.sizes.push(self.size(to));
        let plan = plan.clone();
        let updates = Vec::new();
        self.closed.push(ClosedRound {
            plan,
            grows: false,
            byzantine_weight: 0,
            updates,
            exempts_private: false,
        });
    }

    /// The rounds that have led to the outer state before round `end`.
    pub fn rounds_in_weights(&self, mut end: u64) -> BTreeSet<u64> {
        let mut rounds = BTreeSet::new();
        while let Some(last) = end.checked_sub(1) {
            let rollback = self.rollbacks.iter().find(|undone| undone.end == last);
            rounds.extend(rollback.is_none().then_some(last));
            end = rollback.map_or(last, |undone| undone.start);
        }
        rounds
    }

    fn replay(&mut self, plan: &RoundPlan, update: &AcceptedUpdate, outer_state: Hash) {
        let receipt = &update.receipt;
        let span = SpanId { first: receipt.span_start, author: update.member };
        let mut replay = self.replays.remove(&span).unwrap_or(Replay {
            finding: AuditFinding::Correct,
            state: InnerState::start(span),
            batches: 0,
            size: plan.size,
            has_wrong_state: false,
        });
        replay.has_wrong_state |= replay.is_correct() && receipt.outer_state != outer_state;
        if replay.is_correct() {
            let work = WorkAssignment { plan: plan.clone(), data: update.data };
            replay.state = replay.state.train(&work, receipt);
            replay.batches += u64::from(receipt.batches) * plan.steps;
            let is_private = receipt.result.execution_key.is_none();
            let result = self.result(update.member, &work, replay.state, is_private);
            if result != receipt.result {
                replay.finding = AuditFinding::Differs { round: plan.round, result };
            }
        }
        self.replays.insert(span, replay);
    }
}
