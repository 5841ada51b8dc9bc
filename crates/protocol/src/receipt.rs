//! What a member is assigned in a round, what it claims to have computed, and the public record
//! of the outcome. Together with the dataset, this is all that a replay needs.

use std::io;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, PeerId};
use serde::{Deserialize, Serialize};

use super::transaction::{pack_flags, read_flags};
use super::{Amount, CodeKind, DataSource, LearningRate, MAX_ROUND_STEPS, PlaceId, Seat};

/// A reference to an update or a snapshot, whose bytes travel outside of blocks.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
pub struct BlobRef {
    /// Plain BLAKE3 of the bytes.
    pub hash: Hash,
    pub size_bytes: u64,
}

/// Where a round lies in the learning-rate schedule, which follows counted work.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
pub struct SchedulePosition {
    /// Batches that all members have trained on before the round. The previous round is
    /// still open when this is fixed, so its share is an estimate.
    pub batches_before: u64,
    /// The expected batches of all members in each inner step.
    pub batches_per_step: u64,
    /// The run's budget of batches.
    pub total_batches: u64,
    /// The peak learning rate, if it is not that of the genesis file.
    pub lr: Option<LearningRate>,
}

impl SchedulePosition {
    /// The step (from 0) of a schedule of `schedule_steps` whose learning rate applies to inner
    /// step `step` (from 0) of this round.
    pub fn schedule_step(&self, step: u64, schedule_steps: u64) -> u64 {
        let done = self.batches_before.saturating_add(step.saturating_mul(self.batches_per_step));
        let total = u128::from(self.total_batches.max(1));
        let scaled = u128::from(done) * u128::from(schedule_steps) / total;
        u64::try_from(scaled).unwrap_or(u64::MAX).min(schedule_steps.saturating_sub(1))
    }
}

/// The parameters of a round that are the same for all members. Fixed two closes earlier, or by the
/// amendment before it.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct RoundPlan {
    pub round: u64,
    /// Inner steps before it.
    pub first_step: u64,
    /// Its inner steps (H).
    pub steps: u64,
    /// How often the model has grown before it.
    pub size: u8,
    /// Its learning rates.
    pub schedule: SchedulePosition,
    /// Its data mixture. Empty: the genesis dataset alone.
    pub sources: Vec<DataSource>,
    /// Whether every member rounds its outer step to four bits per weight, so that volunteers can
    /// download that step instead of all updates. This is so in a charter with places.
    pub is_step_coded: bool,
}

impl RoundPlan {
    /// Whether a plan that was read from a file could be the ledger's.
    pub fn is_plausible(&self) -> bool {
        (1..=MAX_ROUND_STEPS).contains(&self.steps) && self.first_step < u64::MAX / 2
    }

    /// Whether a span can run on from `previous` into this round: with the same model and data.
    pub fn continues(&self, previous: &Self) -> bool {
        (self.size, &self.sources) == (previous.size, &previous.sources)
            && previous.first_step.checked_add(previous.steps) == Some(self.first_step)
    }
}

/// A member's data in a round: in inner step `t` (from 0) it reads loader steps from
/// `first + t·slots + slot` on, one per batch.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
pub struct DataShare {
    /// The member's first slot, from 0.
    pub slot: u64,
    /// Its consecutive slots: the most batches that it may read per inner step.
    pub batches: u16,
    /// The slots of all members.
    pub slots: u64,
    /// The loader steps that earlier rounds have used.
    pub first: u64,
}

/// The outcome of a member's inner steps in a round: everything that a replay must reproduce.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
pub struct WorkResult {
    pub update: BlobRef,
    /// The training loss of every step, as the bits of an `f32`. Empty for a private member.
    pub losses: Vec<u32>,
    /// The public half of the execution key, which the trainer derives from unpublished values of
    /// every step since the span began. `None` for a private member.
    pub execution_key: Option<PeerId>,
    /// With differential privacy: the budget spent so far, in millionths.
    pub epsilon_millionths: Option<u64>,
}

/// An update receipt: a member's claim that its update results from the assigned training.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct UpdateReceipt {
    pub round: u64,
    /// The round at which the member last restarted from the outer weights.
    pub span_start: u64,
    /// Hash of the outer state before `round`, as the trainer has computed it.
    pub outer_state: Hash,
    /// Batches per inner step: at least 1 and at most the granted number.
    pub batches: u16,
    /// The batches per inner step that its trainer could compute in the planned time of a round.
    /// Like `largest_size`, this is only advice to the voters.
    pub requested_batches: u16,
    /// The largest model size for which its trainer has memory; the initial one is 0.
    pub largest_size: u8,
    /// What it has computed.
    pub result: WorkResult,
}

/// The public record of a closed round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedRound {
    pub plan: RoundPlan,
    /// Whether the model grows right after its outer step.
    pub grows: bool,
    /// The weight that aggregation must tolerate as Byzantine: f times the weight of all invited
    /// members and of the accepted volunteers.
    pub byzantine_weight: u64,
    /// The accepted updates, ordered by their authors' keys. A round that an amendment has closed
    /// has none, and leaves the outer state as it is. A *late* update has a receipt for the
    /// previous round.
    pub updates: Vec<AcceptedUpdate>,
    /// Whether the updates of private members skip the filter for agreement
    /// (docs/internals/aggregation.md).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exempts_private: bool,
}

/// The two flags share a byte, so a round without exemptions has the bytes of stored ledgers.
impl BorshSerialize for ClosedRound {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        let Self { plan, grows, byzantine_weight, updates, exempts_private } = self;
        let flags = pack_flags([*grows, *exempts_private]);
        BorshSerialize::serialize(&(plan, flags, byzantine_weight, updates), writer)
    }
}

impl BorshDeserialize for ClosedRound {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        let plan = RoundPlan::deserialize_reader(reader)?;
        let [grows, exempts_private] = read_flags(reader)?;
        let (byzantine_weight, updates) = BorshDeserialize::deserialize_reader(reader)?;
        Ok(Self { plan, grows, byzantine_weight, updates, exempts_private })
    }
}

/// The aggregation weight of one batch. With this unit, f times a weight is a whole number.
pub const BATCH_WEIGHT: u64 = 3000;

/// An update of a closed round.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct AcceptedUpdate {
    /// Its author's key at that time.
    pub member: PeerId,
    /// Its author.
    pub seat: Seat,
    /// Its author's place, if that is a volunteer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<PlaceId>,
    /// The kind of its author's code, if that is a volunteer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<CodeKind>,
    /// What the account of a volunteer's host has received for it. Zero for an invited member.
    #[serde(default, skip_serializing_if = "Amount::is_zero")]
    pub pay: Amount,
    /// Its weight in aggregation, in units of [`BATCH_WEIGHT`] per batch: the granted batches, or
    /// the trained ones if f = 0. A volunteer's may be scaled down.
    pub weight: u64,
    /// What the outer step multiplies it by. This affects neither quorums nor pay.
    pub scale: UpdateScale,
    /// The data that the author was assigned.
    pub data: DataShare,
    /// The author's claim.
    pub receipt: UpdateReceipt,
}

/// A factor from 0 to 1, in units of 1/255, that limits a member's drift
/// (docs/internals/aggregation.md).
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
pub struct UpdateScale(pub u8);

impl UpdateScale {
    /// A factor of 1.
    pub const FULL: Self = Self(u8::MAX);
}

impl AcceptedUpdate {
    /// Whether its author has trained on its own text. The ledger accepts a receipt without an
    /// execution key from those members, and from no others.
    pub fn is_private(&self) -> bool {
        self.receipt.result.execution_key.is_none()
    }
}

impl ClosedRound {
    /// A round without updates, which leaves the outer state as it is unless the model `grows`.
    pub fn empty(plan: RoundPlan, grows: bool) -> Self {
        Self { plan, grows, byzantine_weight: 0, updates: Vec::new(), exempts_private: false }
    }

    /// Whether one of its updates skips the filter for agreement.
    pub fn exempts(&self, update: &AcceptedUpdate) -> bool {
        self.exempts_private && update.is_private()
    }

    /// Whether its updates move the outer state: they must weigh more than twice the Byzantine
    /// weight.
    pub fn has_aggregate(&self) -> bool {
        let total: u128 = self.updates.iter().map(|update| u128::from(update.weight)).sum();
        total > 2 * u128::from(self.byzantine_weight)
    }

    /// Whether it has a coded outer step, which hosts serve to their volunteers.
    pub fn has_step(&self) -> bool {
        self.plan.is_step_coded && self.has_aggregate()
    }

    /// The hash of the outer state that its timely updates name. `None` without updates.
    pub fn outer_state(&self) -> Option<Hash> {
        let timely = self.updates.iter().find(|update| update.receipt.round == self.plan.round);
        timely.map(|update| update.receipt.outer_state)
    }

    /// A member's update, if that was computed for `round`.
    pub fn update_for(&self, member: &PeerId, round: u64) -> Option<&AcceptedUpdate> {
        self.update_from(member).filter(|update| update.receipt.round == round)
    }

    /// A member's update, timely or late.
    pub fn update_from(&self, member: &PeerId) -> Option<&AcceptedUpdate> {
        self.updates.iter().find(|update| update.member == *member)
    }
}

impl WorkResult {
    /// The mean loss of the steps in nats, for display. `None` without losses.
    pub fn mean_loss(&self) -> Option<f64> {
        let sum: f64 = self.losses.iter().map(|bits| f64::from(f32::from_bits(*bits))).sum();
        (!self.losses.is_empty()).then(|| sum / self.losses.len() as f64)
    }
}
