//! The parameters of the genesis file that the ledger enforces.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, PeerId};
use thiserror::Error;

use super::economy::share;
use super::transaction::{pack_flags, read_flags};
use super::{Charter, DataSource, MAX_ACCOUNTS, MAX_SUPPLY, Seat, VolunteerTotals};

/// The maximum number of members that any federation can have.
pub const MAX_MEMBERS: u32 = 1024;
/// The maximum number of inner steps in a round. A receipt has the loss of each.
pub const MAX_ROUND_STEPS: u64 = 8192;
/// The maximum number of rounds in a span, and between two snapshots.
pub const MAX_SPAN_ROUNDS: u64 = 2048;
/// The maximum number of sizes that the model of a federation can have.
pub const MAX_MODEL_SIZES: u64 = 64;
/// The maximum number of batches that any member may read in an inner step.
pub const MAX_BATCHES: u16 = 4096;

/// How the model of a federation may grow.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct GrowthRules {
    /// The successive model sizes, starting with the initial one. Empty: the model never grows.
    pub sizes: Vec<ModelSize>,
    /// The rounds of a charter after which nodes may back a growth without their operators.
    pub rounds: u64,
    /// They back none after this many batches of the first charter's budget, where learning-rate
    /// decay begins.
    pub last_batches: u64,
}

/// What the ledger must know of a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ModelSize {
    /// Training FLOPs per token.
    pub flops_per_token: u64,
    /// The largest update, in bytes.
    pub max_update_bytes: u64,
}

/// The rules of a federation, from its genesis file. They never change.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Rules {
    /// Hash of the genesis file. Every signature covers it, so none is valid in another federation.
    pub federation: Hash,
    /// The founders and the initial settings. [`Ledger::charter`](super::Ledger::charter) has the
    /// current ones.
    pub first_charter: Charter,
    /// The initial accounts of a federation that continues another, in atoms. A ledger moves them
    /// out of its copy of the rules.
    pub balances: BTreeMap<PeerId, u64>,
    /// The volunteers' updates in the model of the federation that this one continues.
    pub volunteer_totals: VolunteerTotals,
    /// Whether the ledger keeps [`Credits`](super::Credits). Its copy of the rules has this off.
    #[borsh(skip)]
    pub keeps_credits: bool,
    /// Hash of the outer state before the first round.
    pub outer_state: Hash,
    /// Tokens in a batch.
    pub batch_tokens: u64,
    /// The genesis dataset; `None` if nodes do not share it.
    pub data: Option<DataSource>,
    /// The run also ends after this many rounds, if its quorum needs private members, whose
    /// privacy budgets then run out.
    pub max_rounds: Option<u64>,
    /// The maximum length of a span (K), in rounds.
    pub span_rounds: u64,
    /// Rounds between two snapshots of the outer state (C).
    pub snapshot_rounds: u64,
    /// How many older snapshots nodes keep for a rollback.
    pub restore_points: u8,
    /// The rules that are either on or off.
    pub flags: RuleFlags,
    /// The planned duration of a round of the first charter with its transfers, in milliseconds; 0
    /// if unknown. Only a hint for how long nodes wait for stragglers.
    pub round_ms: u64,
    /// The largest update, in bytes, unless the model grows.
    pub max_update_bytes: u64,
    /// How the model may grow.
    pub growth: GrowthRules,
    /// The maximum number of members.
    pub max_members: u32,
    /// The least time for posting a draw after a span has ended, in seconds.
    pub draw_window_s: u64,
    /// The least time for finishing an audit after its draw, in seconds.
    pub audit_window_s: u64,
}

/// The rules that are either on or off. They share one byte, so a new one that is off leaves the
/// encoding of the [`Rules`] as it was.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RuleFlags {
    /// Whether the founders have chosen f. If not, an invitation proposes a third from the fourth
    /// trainer on.
    pub has_explicit_fraction: bool,
    /// Whether the updates of private members skip the filter for agreement, as long as the charter
    /// [tolerates](Charter::tolerates_private_members) them.
    pub exempts_private: bool,
    /// Whether the ledger keeps the [`ModelHistory`](super::ModelHistory), and the restore points
    /// that undo all work of a cheater.
    pub keeps_model_history: bool,
}

impl BorshSerialize for RuleFlags {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        let Self { has_explicit_fraction, exempts_private, keeps_model_history } = *self;
        pack_flags([has_explicit_fraction, exempts_private, keeps_model_history]).serialize(writer)
    }
}

impl BorshDeserialize for RuleFlags {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        let [has_explicit_fraction, exempts_private, keeps_model_history] = read_flags(reader)?;
        Ok(Self { has_explicit_fraction, exempts_private, keeps_model_history })
    }
}

/// Why a genesis file or an amendment is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum RulesError {
    /// A value is outside its range.
    #[error("{name} is {value}; it must be from {min} to {max}")]
    OutOfRange {
        name: &'static str,
        value: u64,
        /// The smallest allowed value.
        min: u64,
        /// The largest allowed value.
        max: u64,
    },
    /// Two members have the same key.
    #[error("two members would have the key {0}; each needs its own")]
    MemberTwice(PeerId),
    /// No signature is valid for a new member's key.
    #[error("{0} is not a public key; `neuroshard key` prints that of a node")]
    NoKey(PeerId),
    /// The seat does not exist, or its member was removed.
    #[error("{0} has no member, or its member was removed")]
    UnknownSeat(Seat),
    /// Any other reason, with its remedy.
    #[error("{0}")]
    Invalid(&'static str),
}

impl Rules {
    /// Checks that every value is in its range, and that the founders differ.
    pub fn check(&self) -> Result<(), RulesError> {
        let supply = self.balances.values().fold(0, |sum: u64, atoms| sum.saturating_add(*atoms));
        require_range("max_members", self.max_members.into(), 1..=MAX_MEMBERS.into())?;
        require_range("max_rounds", self.max_rounds.unwrap_or(1), 1..=u64::MAX)?;
        require_range("span_rounds", self.span_rounds, 1..=MAX_SPAN_ROUNDS)?;
        require_range("snapshot_rounds", self.snapshot_rounds, 1..=MAX_SPAN_ROUNDS)?;
        require_range("restore_points", self.restore_points.into(), 0..=32)?;
        require_range("draw_window_s", self.draw_window_s, 1..=MAX_WINDOW_S)?;
        require_range("audit_window_s", self.audit_window_s, self.draw_window_s..=MAX_WINDOW_S)?;
        require_range(
            "the number of balances",
            self.balances.len() as u64,
            0..=MAX_ACCOUNTS as u64,
        )?;
        require_range("the sum of the balances in atoms", supply, 0..=MAX_SUPPLY)?;
        self.growth.check()?;
        self.first_charter.check(self)
    }

    /// The maximum number of recent rounds that nodes keep. No round with updates closes beyond
    /// it, until a snapshot is agreed or a draw window ends.
    pub fn max_history(&self) -> u64 {
        self.max_snapshot_lag() + self.snapshot_rounds + self.span_rounds
    }

    /// The most rounds with updates after the newest agreed snapshot.
    pub fn max_snapshot_lag(&self) -> u64 {
        2 * self.snapshot_rounds + DRAW_WINDOW_ROUNDS
    }

    /// The most rounds that an auditor's open draws may cover, apart from those in a dispute.
    pub fn max_drawn_rounds(&self) -> u64 {
        2 * self.span_rounds
    }

    /// The largest update for a model size, in bytes.
    pub fn max_update_bytes(&self, size: u8) -> u64 {
        let size = self.growth.sizes.get(usize::from(size));
        size.map_or(self.max_update_bytes, |size| size.max_update_bytes)
    }

    /// The batches of model size `to` that are as much work as `batches` of size `from`.
    pub fn scale_work(&self, batches: u64, from: u8, to: u8) -> u64 {
        let flops = |size: u8| {
            self.growth.sizes.get(usize::from(size)).map_or(1, |size| size.flops_per_token)
        };
        share(batches, flops(from), flops(to))
    }

    /// [`Self::round_ms`] for the H of `charter`, and at most a year, which overflows no timer.
    pub fn planned_round_ms(&self, charter: &Charter) -> u64 {
        let scaled = share(self.round_ms, charter.inner_steps, self.first_charter.inner_steps);
        scaled.min(1000 * MAX_WINDOW_S)
    }

    /// These rules as a ledger keeps them.
    pub(crate) fn without_balances(&self) -> Self {
        Self { balances: BTreeMap::new(), keeps_credits: false, ..self.clone() }
    }
}

impl GrowthRules {
    fn check(&self) -> Result<(), RulesError> {
        if self.sizes.is_empty() {
            return Ok(());
        }
        require_range("the number of sizes", self.sizes.len() as u64, 2..=MAX_MODEL_SIZES)?;
        require_range("growth.rounds", self.rounds, 1..=u64::MAX)?;
        let mut smaller = 0;
        for size in &self.sizes {
            require_range("flops_per_token", size.flops_per_token, smaller + 1..=MAX_FLOPS)?;
            smaller = size.flops_per_token;
        }
        Ok(())
    }
}

pub(crate) fn require_range(
    name: &'static str,
    value: u64,
    range: RangeInclusive<u64>,
) -> Result<(), RulesError> {
    match range.contains(&value) {
        true => Ok(()),
        false => {
            Err(RulesError::OutOfRange { name, value, min: *range.start(), max: *range.end() })
        }
    }
}

/// How many rounds may close during one draw window.
const DRAW_WINDOW_ROUNDS: u64 = 256;
/// A year.
const MAX_WINDOW_S: u64 = 365 * 86_400;
/// Larger than any model, and small enough that sums cannot overflow.
const MAX_FLOPS: u64 = 1 << 60;
