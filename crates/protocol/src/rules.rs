//! The parameters of the genesis file that the ledger enforces.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::{Hash, PeerId};
use thiserror::Error;

use super::{ArithmeticId, DataSource, Economy, LearningRate, MAX_REWARD_PERCENT, Quorum};

/// The maximum number of members that any federation can have.
pub const MAX_MEMBERS: u32 = 1024;
/// The stake of all members together is less than this.
pub const MAX_STAKE: u64 = 1 << 62;
/// The maximum number of inner steps in a round. A receipt has the loss of each.
pub const MAX_ROUND_STEPS: u64 = 8192;
/// The maximum number of rounds in a span, and between two snapshots.
pub const MAX_SPAN_ROUNDS: u64 = 2048;
/// The maximum number of sizes that the model of a federation can have.
pub const MAX_MODEL_SIZES: u64 = 64;
/// The maximum number of batches that any member may read in an inner step.
pub const MAX_BATCHES: u16 = 4096;
/// The largest `replay_factor` if f > 0. It bounds how much of the token budget one Byzantine
/// member can use up with work that it only claims.
pub const MAX_REPLAY_FACTOR: u16 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Member {
    /// Its identity: the public key of its node.
    pub id: PeerId,
    /// Its stake, in atoms.
    pub stake: u64,
}

/// How the model of a federation may grow.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct GrowthRules {
    /// The successive model sizes, starting with the initial one. Empty: the model never grows.
    pub sizes: Vec<ModelSize>,
    /// Consecutive rounds that must show that enough members can train the next size.
    pub rounds: u64,
    /// The model does not grow after this many batches, where learning-rate decay begins.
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

/// The share of all stake whose updates may be adversarial (f), in units of 1/3000.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct ByzantineFraction(pub u16);

impl ByzantineFraction {
    /// Every update is trusted, and any one of them closes a round.
    pub const ZERO: Self = Self(0);
    /// The maximum, which consensus itself always tolerates.
    pub const THIRD: Self = Self(1000);
    /// The denominator.
    pub const ONE: u16 = 3000;

    /// f times `all`, rounded down.
    pub fn times(self, all: u64) -> u64 {
        (u128::from(all) * u128::from(self.0) / u128::from(Self::ONE)) as u64
    }

    /// Whether updates with `stake` out of `all` close a round: more than 2f of all stake.
    pub fn is_quorum(self, stake: u64, all: u64) -> bool {
        u128::from(stake) * u128::from(Self::ONE) > 2 * u128::from(self.0) * u128::from(all)
    }

    /// A member with half of all stake or more, unless f = 0. The others could not outvote its
    /// updates, so neither a genesis file nor an amendment may grant such stakes.
    pub fn dominant_member<M>(self, members: &[M], stake: impl Fn(&M) -> u64) -> Option<&M> {
        let all: u128 = members.iter().map(|member| u128::from(stake(member))).sum();
        if self == Self::ZERO || all == 0 {
            return None;
        }
        members.iter().find(|member| 2 * u128::from(stake(member)) >= all)
    }

    /// Whether the model may grow if members with `stake` out of `all` claim that they can train
    /// it: three quarters of all stake, and at least 2f + 1/3. Claims about memory cannot be
    /// verified, so a quorum must remain without any coalition below a third (I4).
    pub fn allows_growth(self, stake: u64, all: u64) -> bool {
        let one = u128::from(Self::ONE);
        let third = u128::from(Self::THIRD.0);
        let needed = (2 * u128::from(self.0) + third).max(one * 3 / 4);
        u128::from(stake) * one >= needed * u128::from(all)
    }
}

/// The rules of the ledger. They come from the genesis file, and amendments change some of them.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Rules {
    /// Hash of the genesis file. Every signature covers it, so none is valid in another federation.
    pub federation: Hash,
    /// The founding members.
    pub members: Vec<Member>,
    /// The private members, and the auditors of each.
    pub private_members: BTreeMap<PeerId, BTreeSet<PeerId>>,
    /// Hash of the outer state before the first round.
    pub outer_state: Hash,
    /// Inner steps of a round (H).
    pub inner_steps: u64,
    /// Tokens in a batch.
    pub batch_tokens: u64,
    /// The run ends when this many batches have counted.
    pub total_batches: u64,
    /// The peak learning rate, if it has been amended.
    pub lr: Option<LearningRate>,
    /// The genesis dataset; `None` for the synthetic language.
    pub data: Option<DataSource>,
    /// The data mixture, if it has been amended.
    pub sources: Vec<DataSource>,
    /// The run also ends after this many rounds, if its quorum needs private members, whose
    /// privacy budgets then run out.
    pub max_rounds: Option<u64>,
    /// The maximum length of a span (K), in rounds.
    pub span_rounds: u64,
    /// Rounds between two snapshots of the outer state (C).
    pub snapshot_rounds: u64,
    /// How many older snapshots nodes keep for a rollback.
    pub restore_points: u8,
    /// The share of all stake whose updates may be adversarial (f). `None`: a third once there have
    /// been four validators, and 0 until then.
    pub byzantine_fraction: Option<ByzantineFraction>,
    /// The maximum number of batches that a member may read in an inner step.
    pub max_batches: u16,
    /// How many times its own work in a span a member can replay within the audit window.
    pub replay_factor: u16,
    /// The planned duration of a round with its transfers, in milliseconds; 0 if unknown. Only
    /// a hint for how long nodes wait for stragglers.
    pub round_ms: u64,
    /// The largest update, in bytes, unless the model grows.
    pub max_update_bytes: u64,
    /// How the model may grow.
    pub growth: GrowthRules,
    /// Whether a member may invite others, and the stake that these get.
    pub invited_stake: Option<u64>,
    /// Whether anybody may join without an invitation, and pay vests into voting stake.
    pub is_open: bool,
    /// The maximum number of members.
    pub max_members: u32,
    /// Percentage of all work that is audited. 0: no audits and no rewards.
    pub audit_percent: u8,
    /// The arithmetic that every member can replay until it announces otherwise.
    pub arithmetic: ArithmeticId,
    /// Whether updates count, unpaid, although no other member can replay their arithmetic.
    pub allows_unaudited: bool,
    /// The least time for posting a draw after a span has ended, in seconds.
    pub draw_window_s: u64,
    /// The least time for finishing an audit after its draw, in seconds.
    pub audit_window_s: u64,
    /// The consensus quorum.
    pub quorum: Quorum,
    /// Rewards and fees.
    pub economy: Economy,
}

/// Why rules cannot be used.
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
    #[error("two members have the key {0}; each needs its own")]
    MemberTwice(PeerId),
}

impl Rules {
    /// Checks that every value is in its range, and that the members differ.
    pub fn check(&self) -> Result<(), RulesError> {
        let members = self.members.len() as u64;
        // Newcomers are paid for audited work only.
        let open = u64::from(self.is_open);
        let fraction = self.byzantine_fraction.map_or(0, |fraction| fraction.0.into());
        let stake = self.members.iter().fold(0, |sum: u64, m| sum.saturating_add(m.stake));
        for (name, value, min, max) in [
            ("max_members", u64::from(self.max_members), 1, u64::from(MAX_MEMBERS)),
            ("the number of members", members, 1, u64::from(self.max_members)),
            ("the stake of all members", stake, 1, MAX_STAKE - 1),
            ("inner_steps", self.inner_steps, 1, MAX_ROUND_STEPS),
            ("total_batches", self.total_batches, 1, u64::MAX),
            ("max_rounds", self.max_rounds.unwrap_or(1), 1, u64::MAX),
            ("span_rounds", self.span_rounds, 1, MAX_SPAN_ROUNDS),
            ("snapshot_rounds", self.snapshot_rounds, 1, MAX_SPAN_ROUNDS),
            ("restore_points", u64::from(self.restore_points), 0, 32),
            ("byzantine_fraction in 3000ths", fraction, 0, ByzantineFraction::THIRD.0.into()),
            ("max_batches", u64::from(self.max_batches), 1, u64::from(MAX_BATCHES)),
            ("replay_factor", u64::from(self.replay_factor), 1, u64::from(MAX_BATCHES)),
            ("draw_window_s", self.draw_window_s, 1, MAX_WINDOW_S),
            ("audit_window_s", self.audit_window_s, self.draw_window_s, MAX_WINDOW_S),
            ("audit_percent", u64::from(self.audit_percent), open, 100),
            ("round_pay", self.economy.round_pay.0, open, u64::MAX),
            ("reward_percent", self.economy.reward_percent.into(), 0, MAX_REWARD_PERCENT.into()),
            ("dataset_percent", self.economy.dataset_percent.into(), 0, MAX_REWARD_PERCENT.into()),
        ] {
            if !(min..=max).contains(&value) {
                return Err(RulesError::OutOfRange { name, value, min, max });
            }
        }
        self.growth.check()?;
        let mut seen = BTreeSet::new();
        match self.members.iter().find(|member| !seen.insert(member.id)) {
            Some(member) => Err(RulesError::MemberTwice(member.id)),
            None => Ok(()),
        }
    }

    /// The inner steps of the longest span.
    pub fn span_steps(&self) -> u64 {
        self.span_rounds.saturating_mul(self.inner_steps)
    }

    /// The maximum number of recent rounds that nodes keep. No round closes beyond it, until
    /// a snapshot is agreed or a draw window ends.
    pub fn max_history(&self) -> u64 {
        3 * self.snapshot_rounds + self.span_rounds + DRAW_WINDOW_ROUNDS
    }
}

/// How many rounds may close during one draw window.
const DRAW_WINDOW_ROUNDS: u64 = 256;
/// A year.
const MAX_WINDOW_S: u64 = 365 * 86_400;

impl GrowthRules {
    fn check(&self) -> Result<(), RulesError> {
        if self.sizes.is_empty() {
            return Ok(());
        }
        let mut smaller = 0;
        let sizes = self.sizes.iter().map(|size| {
            let before = std::mem::replace(&mut smaller, size.flops_per_token);
            ("flops_per_token", size.flops_per_token, before.saturating_add(1), MAX_FLOPS)
        });
        let all = [
            ("the number of sizes", self.sizes.len() as u64, 2, MAX_MODEL_SIZES),
            ("growth.rounds", self.rounds, 1, u64::MAX),
        ];
        for (name, value, min, max) in all.into_iter().chain(sizes) {
            if !(min..=max).contains(&value) {
                return Err(RulesError::OutOfRange { name, value, min, max });
            }
        }
        Ok(())
    }
}

/// Larger than any model, and small enough that sums cannot overflow.
const MAX_FLOPS: u64 = 1 << 60;
