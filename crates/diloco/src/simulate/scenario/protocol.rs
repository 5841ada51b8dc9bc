//! The `[protocol]` table, and the ledger rules of a scenario.

use std::collections::BTreeMap;

use neuroshard_base::crypto::PeerId;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_protocol::{
    ByzantineFraction, DEFAULT_VOLUNTEER_PERCENT, Economy, Epoch, Grant, GrowthRules, MAX_MEMBERS,
    Members, Rules,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ClusterGroup, Scenario};
use crate::genesis::{FederationConfig, initial_fraction};

/// `[protocol]`: the keys of a genesis file's `[federation]` table that affect training.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ProtocolConfig {
    /// The share of all weight whose updates may be adversarial (f), 0 to 1/3. A round needs
    /// updates from more than 2f of all weight. Default: 1/3 with four clusters or more, else 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub byzantine_fraction: Option<f64>,
    /// Inner steps after which a cluster restarts from the outer weights with a fresh optimizer
    /// state, rounded up to whole rounds. A value above the length of the run means never.
    pub span_steps: u64,
}

impl Default for ProtocolConfig {
    fn default() -> Self {
        Self { byzantine_fraction: None, span_steps: FederationConfig::default().span_steps }
    }
}

impl ProtocolConfig {
    pub(super) fn validate(&self) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        if let Some(f) = self.byzantine_fraction {
            let is_valid = f >= 0.0 && initial_fraction(Some(f), 0) <= ByzantineFraction::THIRD;
            let why = format!("{f} is not from 0 to 1/3; write 0.3333 for a third");
            errors.require(is_valid, "protocol.byzantine_fraction", why);
        }
        errors.require_within("protocol.span_steps", self.span_steps, 1..=1 << 40);
        errors.into_result()
    }
}

impl Scenario {
    /// The ledger rules of a valid scenario: its clusters are the founders, and audits are off.
    pub(crate) fn rules(&self) -> Rules {
        let federation = self.hash();
        Rules {
            federation,
            first_epoch: self.epoch(),
            balances: BTreeMap::new(),
            outer_state: federation,
            batch_tokens: self.tokens_per_step(),
            data: None,
            max_rounds: None,
            span_rounds: self.protocol.span_steps.div_ceil(self.outer.inner_steps),
            snapshot_rounds: 8,
            restore_points: 0,
            has_explicit_fraction: true,
            round_ms: 0,
            max_update_bytes: u64::MAX,
            growth: GrowthRules::default(),
            max_members: MAX_MEMBERS,
            draw_window_s: 1,
            audit_window_s: 1,
        }
    }

    fn epoch(&self) -> Epoch {
        let members = Members::founders(self.members().map(|member| {
            let ClusterGroup { votes, batches, .. } = *member.config;
            let grant = Grant { votes, batches, ..Grant::FOUNDER };
            (PeerId::from_index(member.cluster as u64), grant)
        }));
        Epoch {
            number: 0,
            first_round: 0,
            byzantine_fraction: initial_fraction(self.protocol.byzantine_fraction, members.len()),
            model_size: 0,
            lr: None,
            total_batches: self.train.steps.saturating_mul(members.total_weight()),
            inner_steps: self.outer.inner_steps,
            audit_percent: 0,
            volunteer_percent: DEFAULT_VOLUNTEER_PERCENT,
            sources: Vec::new(),
            economy: Economy::default(),
            members,
        }
    }
}
