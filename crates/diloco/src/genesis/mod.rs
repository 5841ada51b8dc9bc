//! The genesis file: the founding members, training job and rules of a federation.

mod corpora;
mod corpus_hash;
mod datasets;
mod file;
mod forecast;
mod growth;
mod members;
mod privacy;
mod round_times;
mod rules;
mod update_format;
mod validate;

use std::collections::BTreeMap;

pub use corpora::GenesisCorpus;
pub use file::Encoding;
pub use forecast::{NodeFootprint, TrafficForecast, VolunteerForecast, frozen_file_bytes};
pub use members::GenesisMember;
use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data as data;
use neuroshard_model as model;
use neuroshard_model::optim;
use neuroshard_protocol::{Amount, BlobRef, Economy, VolunteerTotals};
use neuroshard_train::Plan;
use neuroshard_train::{self as train, parallel};
pub use privacy::PrivacySteps;
pub use round_times::{ENOUGH_ROUNDS, RoundTimes, SHORTEST_ROUND, SlowestMember};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use update_format::UpdateFormat;

use crate::{aggregate, codec, outer};

/// The contents of a genesis file. Its hash is the identity of the federation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Genesis {
    /// Name and rules.
    pub federation: FederationConfig,
    /// The model's extents, or a preset.
    pub model: model::Config,
    /// The text to train on.
    pub data: data::Config,
    /// The arithmetic in which every member trains and audits, which must be `grid`.
    pub numerics: train::Numerics,
    /// How a member's batch is divided. Only `shards` may be set here.
    pub parallel: parallel::Config,
    /// The length of training, and the batch of one member.
    pub train: train::Config,
    /// The inner optimizer.
    pub optim: optim::Config,
    /// What private members must keep to.
    #[serde(skip_serializing_if = "train::PrivacyConfig::is_empty")]
    pub privacy: train::PrivacyConfig,
    /// The outer loop.
    pub outer: outer::Config,
    /// The encoding of updates.
    pub codec: codec::Config,
    /// The rule that makes one aggregate from all updates.
    pub aggregate: aggregate::Config,
    /// What members are paid, at the beginning.
    pub economy: Economy,
    /// The first members.
    pub members: Vec<GenesisMember>,
    /// The first public corpora.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub corpora: Vec<GenesisCorpus>,
    /// The initial accounts of a federation that continues another.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub balances: BTreeMap<PeerId, Amount>,
    /// How its file is written and hashed. Only [`Self::parse`] reads that from a text.
    #[serde(skip)]
    pub encoding: Encoding,
}

/// `[federation]`: name and rules.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct FederationConfig {
    /// The name in dashboards and logs: 1 to 64 letters, digits, `-`, `_`, `.`.
    pub name: String,
    /// Seed of the first weights and of the order of the data; below 2^63.
    pub seed: u64,
    /// Hash of the data, as `neuroshard status` prints it. Every member checks its own copy.
    /// `federation create` sets it, and nodes need it. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub dataset: Option<Hash>,
    /// The bundle of that dataset's files, which nodes fetch from each other. `federation create`
    /// sets it. Default: every member needs its own copy, and none can contribute data.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<serde_json::Map<String, serde_json::Value>>")]
    pub data_bundle: Option<BlobRef>,
    /// The bundle of the weights with which training starts. `federation create --from` sets it.
    /// Default: random weights.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<serde_json::Map<String, serde_json::Value>>")]
    pub initial_weights: Option<BlobRef>,
    /// Whether that bundle has an adapter to continue. `federation create` sets it. Default: a new
    /// one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub initial_adapter: Option<bool>,
    /// The bundle of that model's other files, such as its license, which exports include. Default:
    /// none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<serde_json::Map<String, serde_json::Value>>")]
    pub model_files: Option<BlobRef>,
    /// The volunteers' updates that are already in the initial weights. `federation create
    /// --continue` sets it. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<serde_json::Map<String, serde_json::Value>>")]
    pub volunteer_totals: Option<VolunteerTotals>,
    /// Whether the ledger keeps what each member has trained, audited, supplied and earned, for the
    /// statement. `federation create` sets it to true. Default: it does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credits: Option<bool>,
    /// Whether the ledger keeps whose work is in the model, so that nodes can undo all of a
    /// cheater's. `federation create` sets it to true. Default: it does not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model_history: Option<bool>,
    /// The inner steps that the privacy budget covers (`total`), and those of them that earlier
    /// federations have taken (`spent`). `federation create --continue` sets it. Default: all
    /// of `train.steps` are left.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<serde_json::Map<String, serde_json::Value>>")]
    pub privacy_steps: Option<PrivacySteps>,
    /// The run ends when this many tokens have counted, from all members together. Default: what
    /// the founders read in `train.steps` steps with their shares.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tokens: Option<f64>,
    /// The fraction of all shares (f) whose updates may be adversarial, from 0 to 0.3333. A
    /// round waits for updates from more than 2f of them; with 0, one member alone advances the
    /// model. Default: a third from the fourth trainer on, and 0 until then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub byzantine_fraction: Option<f64>,
    /// Maximum number of members, up to 256.
    pub max_members: u32,
    /// Inner steps after which a trainer restarts from the outer weights with zero optimizer state,
    /// rounded up to whole rounds. An audit replays one such span. Longer spans learn
    /// faster, and make audits longer. `federation create` derives it from the budget and the link.
    pub span_steps: u64,
    /// Rounds between two snapshots of the outer state. They should last longer than the download
    /// of a snapshot; `federation create` sees to that. Nodes keep the updates of up to three such
    /// intervals.
    pub snapshot_rounds: u64,
    /// How many older snapshots every node keeps for a rollback, up to 32. With n of them, the
    /// oldest is 2^(n-1) to 2^n snapshots old.
    pub restore_points: u8,
    /// How many seconds the slowest member is expected to need for a round, including transfers.
    /// Nodes wait up to four times as long for a straggler. `federation create --tokens-per-s` sets
    /// it. Default: nodes rely on `round_s` and on their own measurements.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slowest_round_s: Option<u64>,
    /// How many seconds the trainers should compute in a round. One that is too slow for its
    /// shares trains fewer batches, and every trainer reports how many would fit this time.
    /// Default: all members train their whole grant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub round_s: Option<u64>,
    /// How often the model may grow, each time to about a third more (docs/train/grow-a-model.md).
    /// Each growth is an amendment. With `round_s`, nodes can back it automatically once enough
    /// trainers report that they could train the larger model in that time. Default: never.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_growths: Option<u8>,
    /// The rounds since the last amendment after which nodes may back a growth automatically.
    /// Default: 16.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub growth_rounds: Option<u64>,
    /// The base audit rate: the percentage of spans that other members draw at random and replay.
    /// Members with a small deposit are audited more often. 0: no audits and no rewards.
    pub audit_percent: u8,
    /// Seconds after the end of a span in which nodes post their draws. A span that nobody has
    /// drawn is then paid.
    pub draw_window_s: u64,
    /// Seconds that an auditor has for its replay, including its wait in a batch queue.
    pub audit_window_s: u64,
}

impl Default for FederationConfig {
    fn default() -> Self {
        Self {
            name: "federation".into(),
            seed: 1,
            dataset: None,
            data_bundle: None,
            initial_weights: None,
            initial_adapter: None,
            model_files: None,
            volunteer_totals: None,
            credits: None,
            model_history: None,
            privacy_steps: None,
            tokens: None,
            byzantine_fraction: None,
            max_members: 64,
            span_steps: 400,
            snapshot_rounds: 6,
            restore_points: 4,
            slowest_round_s: None,
            round_s: None,
            max_growths: None,
            growth_rounds: None,
            audit_percent: 2,
            draw_window_s: 60,
            audit_window_s: 3 * 86_400,
        }
    }
}

impl Genesis {
    /// The bundle with the frozen weights of a LoRA federation. Every trainer needs it in every
    /// round, and the outer state is only the adapter.
    pub fn frozen_weights(&self) -> Option<BlobRef> {
        self.federation.initial_weights.filter(|_| self.model.lora_rank.unwrap_or(0) > 0)
    }

    /// Whether it continues an adapter, which comes in the bundle of the frozen weights.
    pub fn has_initial_adapter(&self) -> bool {
        self.federation.initial_adapter == Some(true)
    }

    /// The inner training of a member.
    pub fn parts<'a>(&'a self, run: &'a train::Run) -> train::PlanSections<'a> {
        train::PlanSections {
            run,
            model: &self.model,
            data: &self.data,
            numerics: &self.numerics,
            parallel: &self.parallel,
            train: &self.train,
            optim: &self.optim,
            privacy: &train::PrivacyConfig::OFF,
        }
    }

    /// The inner training plan for the dataset with this hash.
    pub fn plan(&self, dataset: Hash) -> Result<Plan, ValidationErrors> {
        let run = train::Run {
            dir: "federation".into(),
            seed: self.federation.seed,
            ..Default::default()
        };
        Plan::new(&self.parts(&run), dataset)
    }

    /// The plan of a public member after `size` growths. A member's own differs only in settings
    /// that cannot affect results, and in the dataset that its hash covers.
    pub fn member_plan(&self, size: u8) -> Result<Plan, ValidationErrors> {
        let grown = Self { model: self.model_at(size)?, ..self.clone() };
        grown.plan(self.federation.dataset.unwrap_or(Hash([0; 32])))
    }

    /// Tokens in a batch. A member reads one or more of them in an inner step.
    pub fn tokens_per_batch(&self) -> u64 {
        (self.train.batch_sequences as u64).saturating_mul(self.train.seq_len as u64)
    }

    /// The validated settings of the outer loop.
    pub fn outer_settings(&self) -> Result<outer::Settings, ValidationErrors> {
        outer::Settings::new(&self.outer)
    }
}

/// Whether a text is a valid name: 1 to 64 letters, digits, `-`, `_`, `.`.
pub fn is_plain_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ['-', '_', '.'].contains(&c);
    (1..=64).contains(&name.len()) && name.chars().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn genesis() -> Genesis {
        let member = |index: u64| GenesisMember {
            name: format!("m{index}"),
            key: PeerId::from_index(index),
            addresses: vec![format!("127.0.0.1:{}", 4919 + index)],
            ..GenesisMember::default()
        };
        Genesis { members: (1..4).map(member).collect(), ..Genesis::default() }
    }

    #[test]
    fn only_names_and_addresses_may_change() {
        let first = genesis();
        let mut moved = genesis();
        let mut other = genesis();
        moved.members[0].addresses = vec!["10.0.0.1:1".into()];
        moved.federation.name = "renamed".into();
        assert_eq!(first.hash(), moved.hash());
        other.outer.inner_steps += 1;
        assert_ne!(first.hash(), other.hash());
        other = genesis();
        other.members[2].votes = 2;
        assert_ne!(first.hash(), other.hash());
        other = genesis();
        other.balances.insert(PeerId::from_index(1), Amount(1));
        assert_ne!(first.hash(), other.hash());
        assert_eq!(Genesis::parse(&other.to_toml()).unwrap(), other);
        assert!(!first.to_toml().contains("balances"));
    }
}
