//! Amendments: the changes to a running federation that its members can vote for.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};

use super::transaction::encode;
use super::{
    Amount, BlobRef, ByzantineFraction, Economy, GrowthRules, Ledger, MAX_REPLAY_FACTOR, Member,
    Rules,
};
use crate::crypto::{Domain, Hash, PeerId};

/// The maximum number of datasets in a mixture.
pub const MAX_SOURCES: usize = 64;

/// A dataset in the training mixture.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
pub struct DataSource {
    /// The index of its files.
    pub bundle: BlobRef,
    /// Its share of the sequences, relative to the other sources; at least 1.
    pub weight: u32,
    /// The first key of the member that is paid when it is trained on.
    pub contributor: PeerId,
}

/// A peak learning rate, as the bits of an `f64`. Positive floats are ordered like their bits.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
pub struct LearningRate(pub u64);

impl LearningRate {
    /// The rates that an amendment may set.
    pub const RANGE: RangeInclusive<f64> = 1e-12..=10.0;

    /// The rate with this value.
    pub fn new(rate: f64) -> Self {
        Self(rate.to_bits())
    }

    /// Its value.
    pub fn get(self) -> f64 {
        f64::from_bits(self.0)
    }

    pub(super) fn is_valid(self) -> bool {
        (Self::RANGE.start().to_bits()..=Self::RANGE.end().to_bits()).contains(&self.0)
    }
}

/// Changes that take effect together, once more than two thirds of all stake back them. The
/// default changes nothing, and withdraws a member's vote. Members are named by their first keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Amendment {
    /// Rewards and fees. Applies at once, like the next five.
    pub economy: Option<Economy>,
    /// f.
    pub byzantine_fraction: Option<ByzantineFraction>,
    /// The granted stake of these validators, ordered by key.
    pub stakes: Vec<Member>,
    /// A member that must leave. It is not slashed.
    pub remove: Option<PeerId>,
    /// A member that has defaulted in a dispute: its funds are unlocked, and its updates count.
    pub reinstate: Option<PeerId>,
    /// A validator that trains on private text from now on, and its auditors.
    pub private_member: Option<(PeerId, BTreeSet<PeerId>)>,
    /// What changes for the rounds that have no plan yet.
    pub training: TrainingChanges,
    /// Cancels the open round, and continues from the snapshot before this earlier one.
    /// `training` then applies at once.
    pub rollback: Option<u64>,
}

/// The part of an amendment that waits for the open round to close.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct TrainingChanges {
    /// The peak learning rate. The whole schedule scales with it.
    pub lr: Option<LearningRate>,
    /// The run's budget of batches. The schedule stretches with it.
    pub total_batches: Option<u64>,
    /// Inner steps of a round (H).
    pub inner_steps: Option<u64>,
    /// Percentage of all work that is audited.
    pub audit_percent: Option<u8>,
    /// The data mixture.
    pub sources: Option<Vec<DataSource>>,
}

impl Amendment {
    /// Its identity, which members name when they vote.
    pub fn id(&self) -> Hash {
        Hash::digest(Domain::Transaction, &encode(&("amendment", self)))
    }

    /// [`Self::id`] for people to copy. At 128 bits, nobody can find two amendments that share it.
    pub fn short_id(&self) -> String {
        format!("{:.32}", self.id().to_string())
    }

    /// What it changes in `ledger`, one line each, with the keys of the genesis file.
    pub fn describe(&self, ledger: &Ledger, name: &dyn Fn(&PeerId) -> String) -> Vec<String> {
        let rules = ledger.rules();
        let name = &|id: &PeerId| match ledger.current_key(id) {
            Ok(key) if key != *id => format!("{}, formerly {}", name(&key), name(id)),
            _ => name(id),
        };
        let mut lines = Vec::from_iter(self.rollback.map(|to| format!("roll back to round {to}")));
        self.training.describe(rules, name, &mut lines);
        lines.extend(self.byzantine_fraction.map(|ByzantineFraction(units)| {
            let fraction = f64::from(units) / f64::from(ByzantineFraction::ONE);
            format!("federation.byzantine_fraction = {fraction:.4}")
        }));
        let stake = |it: &Member| format!("stake of {} = {}", name(&it.id), Amount(it.stake));
        lines.extend(self.stakes.iter().map(stake));
        lines.extend(self.remove.map(|member| format!("remove {}", name(&member))));
        lines.extend(self.reinstate.map(|member| format!("reinstate {}", name(&member))));
        lines.extend(self.private_member.iter().map(|(member, auditors)| {
            let auditors = Vec::from_iter(auditors.iter().map(name)).join(", ");
            let auditors = if auditors.is_empty() { "nobody" } else { &auditors };
            format!("{} trains on private text, audited by {auditors}", name(member))
        }));
        let values = self.economy.iter().flat_map(Economy::values);
        let changed = values.zip(rules.economy.values()).filter(|(new, old)| new != old);
        lines.extend(changed.map(|((key, value), _)| format!("economy.{key} = {value}")));
        lines
    }
}

impl TrainingChanges {
    /// These changes, and those of `earlier` that they do not replace.
    pub(super) fn or(self, earlier: Self) -> Self {
        Self {
            lr: self.lr.or(earlier.lr),
            total_batches: self.total_batches.or(earlier.total_batches),
            inner_steps: self.inner_steps.or(earlier.inner_steps),
            audit_percent: self.audit_percent.or(earlier.audit_percent),
            sources: self.sources.or(earlier.sources),
        }
    }

    fn describe(&self, rules: &Rules, name: &dyn Fn(&PeerId) -> String, lines: &mut Vec<String>) {
        lines.extend(self.lr.map(|lr| format!("optim.lr = {:?}", lr.get())));
        let tokens = self.total_batches.map(|batches| batches.saturating_mul(rules.batch_tokens));
        lines.extend(tokens.map(|tokens| format!("federation.tokens = {tokens}")));
        lines.extend(self.inner_steps.map(|steps| format!("outer.inner_steps = {steps}")));
        lines.extend(self.audit_percent.map(|it| format!("federation.audit_percent = {it}")));
        let sources = self.sources.as_deref().unwrap_or_default();
        let all: u64 = sources.iter().map(|source| u64::from(source.weight)).sum();
        lines.extend(sources.iter().map(|DataSource { bundle, weight, contributor }| {
            let (hash, contributor) = (bundle.hash.to_string(), name(contributor));
            format!("{weight}/{all} of the data: {hash:.32} from {contributor}")
        }));
    }
}

impl Rules {
    /// Applies `changes`, and scales the rules that were derived from the old values.
    pub(super) fn amend(&mut self, changes: TrainingChanges) {
        let scale = |value: u64, new: u64, old: u64| {
            let scaled = u128::from(value) * u128::from(new) / u128::from(old.max(1));
            u64::try_from(scaled).unwrap_or(u64::MAX)
        };
        if let Some(total) = changes.total_batches {
            self.growth.last_batches = scale(self.growth.last_batches, total, self.total_batches);
            self.total_batches = total;
        }
        if let Some(steps) = changes.inner_steps {
            self.round_ms = scale(self.round_ms, steps, self.inner_steps).min(MAX_ROUND_MS);
            // Spans get longer, so fewer of them fit the audit window.
            let factor = scale(self.replay_factor.into(), self.inner_steps, steps);
            self.replay_factor = factor.clamp(1, self.replay_factor.max(1).into()) as u16;
            self.inner_steps = steps;
        }
        self.lr = changes.lr.or(self.lr);
        self.audit_percent = changes.audit_percent.unwrap_or(self.audit_percent);
        if let Some(sources) = changes.sources {
            self.sources = sources;
        }
    }

    /// Fixes f, with the limit on claimed work that distrust requires.
    pub(super) fn set_byzantine_fraction(&mut self, fraction: ByzantineFraction) {
        self.byzantine_fraction = Some(fraction);
        if fraction > ByzantineFraction::ZERO {
            self.replay_factor = self.replay_factor.min(MAX_REPLAY_FACTOR);
        }
    }

    /// Whether these rules and `other` differ only in what amendments can change.
    pub fn has_same_genesis(&self, other: &Self) -> bool {
        let fixed = |rules: &Self| Self {
            private_members: BTreeMap::new(),
            inner_steps: 0,
            total_batches: 0,
            lr: None,
            sources: Vec::new(),
            byzantine_fraction: None,
            replay_factor: 0,
            round_ms: 0,
            growth: GrowthRules { last_batches: 0, ..rules.growth.clone() },
            audit_percent: 0,
            economy: Economy::default(),
            ..rules.clone()
        };
        fixed(self) == fixed(other)
    }
}

/// A year, which no timer overflows with.
const MAX_ROUND_MS: u64 = 365 * 86_400_000;
