//! The parameters of the genesis file that the ledger enforces.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use thiserror::Error;

use super::{Economy, MAX_REWARD_PERCENT, Quorum};
use crate::crypto::{Hash, PeerId};

/// The maximum number of members that any federation can have.
pub const MAX_MEMBERS: u32 = 1024;
/// The stake of all members together is less than this.
pub const MAX_STAKE: u64 = 1 << 62;
/// The maximum number of exchanges that may be open at a time.
pub const MAX_OPEN_EXCHANGES: u64 = 16;
/// The maximum number of exchanges that may be kept after they are done.
pub const MAX_KEPT_EXCHANGES: u64 = 64;

/// The maximum number of sizes that the model of a federation can have.
pub const MAX_MODEL_SIZES: u64 = 64;
/// The maximum number of batches that any member may read in an inner step.
pub const MAX_BATCHES: u8 = 16;

/// A member with its stake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Member {
    /// Its identity: the public key of its node.
    pub id: PeerId,
    /// Its stake, in atoms.
    pub stake: u64,
}

/// How the model of a federation may grow. L38, L39
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct GrowthRules {
    /// The successive model sizes, starting with the initial one. Empty: the model never grows.
    pub sizes: Vec<ModelSize>,
    /// Consecutive rounds that must show that enough members can train the next size.
    pub rounds: u64,
    /// The model does not grow after this exchange, where learning-rate decay begins.
    pub last_exchange: u64,
}

/// What the ledger must know of a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ModelSize {
    /// Training FLOPs per token.
    pub flops_per_token: u64,
    /// The largest update, in bytes.
    pub max_update_bytes: u64,
}

/// The rules of the ledger. They come from the genesis file, and are the same on every node.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Rules {
    /// Hash of the genesis file. Every signature covers it, so none is valid in another federation.
    pub federation: Hash,
    /// The founding members.
    pub members: Vec<Member>,
    /// The private members, and the auditors of each. L40
    pub private_members: BTreeMap<PeerId, BTreeSet<PeerId>>,
    /// Hash of the outer state before the first exchange.
    pub outer_state: Hash,
    /// How many exchanges may be open at a time: those that are in flight while members train on.
    pub open_exchanges: u64,
    /// How many exchanges a round has: one for each fragment of the model.
    pub fragments: u64,
    /// The maximum number of batches that a member may read in an inner step.
    pub max_batches: u8,
    /// Blocks after the round timeout in which a straggler's update still counts.
    pub grace_blocks: u64,
    /// Blocks after an exchange has closed until it passes without an outer step, if the members do
    /// not agree on the next state.
    pub settle_blocks: u64,
    /// The largest update, in bytes, unless the model grows.
    pub max_update_bytes: u64,
    /// How the model may grow. L38, L39
    pub growth: GrowthRules,
    /// Whether a member may invite others, and the stake that these get.
    pub invited_stake: Option<u64>,
    /// Whether anybody may join without an invitation, and earn its first stake by work. L34
    pub is_open: bool,
    /// The maximum number of members.
    pub max_members: u32,
    /// How many completed exchanges the ledger keeps. Their receipts are accepted, but do not
    /// count.
    pub kept_exchanges: u64,
    /// A validator that is silent for this many exchanges is away and leaves the quorum; 0: never.
    /// Otherwise at least `kept_exchanges` + `open_exchanges`, so replaying a statement cannot
    /// revive it.
    pub away_exchanges: u64,
    /// An exchange makes an outer step only if the members whose updates count have at least this
    /// share of the validators' stake, in percent. 0: one update is enough.
    pub min_stake_percent: u8,
    /// Percentage of updates that another member samples at random and replays. 0: no audits.
    pub audit_percent: u8,
    /// The quorum.
    pub quorum: Quorum,
    /// Tokens of one batch in every inner step of a round. L27
    pub round_tokens: u64,
    /// The initial rewards and fees.
    pub economy: Economy,
}

/// Why rules cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum RulesError {
    /// A value is outside its range.
    #[error("{name} is {value}; it must be from {min} to {max}")]
    OutOfRange {
        /// The rule.
        name: &'static str,
        /// Its value.
        value: u64,
        /// The smallest allowed value.
        min: u64,
        /// The largest allowed value.
        max: u64,
    },
    /// Two members have the same key.
    #[error("{0} is a member twice; each needs a key of its own")]
    MemberTwice(PeerId),
}

impl Rules {
    /// Checks that every value is in its range, and that the members differ.
    pub fn check(&self) -> Result<(), RulesError> {
        let members = self.members.len() as u64;
        // Newcomers are paid for audited work, and lose their places when they do none. L35, L36
        let open = u64::from(self.is_open);
        let away = match self.away_exchanges {
            0 if !self.is_open => 0,
            _ => self.kept_exchanges.saturating_add(self.open_exchanges),
        };
        let stake = self.members.iter().fold(0, |sum: u64, m| sum.saturating_add(m.stake));
        for (name, value, min, max) in [
            ("max_members", u64::from(self.max_members), 1, u64::from(MAX_MEMBERS)),
            ("the number of members", members, 1, u64::from(self.max_members)),
            ("the stake of all members", stake, 1, MAX_STAKE - 1),
            ("open_exchanges", self.open_exchanges, 1, MAX_OPEN_EXCHANGES),
            ("fragments", self.fragments, 1, MAX_OPEN_EXCHANGES),
            ("max_batches", u64::from(self.max_batches), 1, u64::from(MAX_BATCHES)),
            ("kept_exchanges", self.kept_exchanges, 0, MAX_KEPT_EXCHANGES),
            ("away_exchanges", self.away_exchanges, away, u64::MAX),
            ("settle_blocks", self.settle_blocks, 1, u64::MAX),
            ("min_stake_percent", u64::from(self.min_stake_percent), 0, 100),
            ("audit_percent", u64::from(self.audit_percent), open, 100),
            ("round_pay", self.economy.round_pay.0, open, u64::MAX),
            (
                "reward_percent",
                u64::from(self.economy.reward_percent),
                0,
                u64::from(MAX_REWARD_PERCENT),
            ),
        ] {
            if !(min..=max).contains(&value) {
                return Err(RulesError::OutOfRange { name, value, min, max });
            }
        }
        self.growth.check(self.fragments)?;
        let mut seen = BTreeSet::new();
        match self.members.iter().find(|member| !seen.insert(member.id)) {
            Some(member) => Err(RulesError::MemberTwice(member.id)),
            None => Ok(()),
        }
    }
}

impl GrowthRules {
    fn check(&self, fragments: u64) -> Result<(), RulesError> {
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
            ("fragments", fragments, 1, 1),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_rules_are_named() {
        let member = |index, stake| Member { id: PeerId::from_index(index), stake };
        let good = Rules {
            federation: Hash([1; 32]),
            members: vec![member(1, 5), member(2, 0)],
            private_members: BTreeMap::new(),
            outer_state: Hash([2; 32]),
            open_exchanges: 1,
            fragments: 1,
            max_batches: 16,
            grace_blocks: 0,
            settle_blocks: 1,
            max_update_bytes: 0,
            growth: GrowthRules::default(),
            invited_stake: None,
            is_open: false,
            max_members: 2,
            kept_exchanges: 0,
            away_exchanges: 0,
            min_stake_percent: 0,
            audit_percent: 0,
            quorum: Quorum::TwoThirds,
            round_tokens: 1,
            economy: Economy::default(),
        };
        assert_eq!(good.check(), Ok(()));
        type Change = fn(&mut Rules);
        let changes: [(&str, Change); 12] = [
            ("max_members is 1025", |r| r.max_members = 1025),
            ("number of members is 0", |r| r.members.clear()),
            ("stake of all", |r| r.members.iter_mut().for_each(|m| m.stake = MAX_STAKE / 2)),
            ("open_exchanges is 0", |r| r.open_exchanges = 0),
            ("fragments is 0", |r| r.fragments = 0),
            ("max_batches is 17", |r| r.max_batches = 17),
            ("kept_exchanges is 65", |r| r.kept_exchanges = 65),
            ("away_exchanges is 3; it must be from 4", |r| {
                (r.kept_exchanges, r.away_exchanges) = (3, 3)
            }),
            ("min_stake_percent", |r| r.min_stake_percent = 101),
            ("is a member twice", |r| r.members[1] = r.members[0]),
            ("away_exchanges is 0; it must be from 1", |r| r.is_open = true),
            ("audit_percent is 0; it must be from 1", |r| {
                (r.is_open, r.away_exchanges) = (true, 1)
            }),
        ];
        for (message, change) in changes {
            let mut rules = good.clone();
            change(&mut rules);
            let error = rules.check().unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
    }
}
