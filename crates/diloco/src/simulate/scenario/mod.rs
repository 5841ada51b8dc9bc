//! Scenarios: the model, the clusters and the attackers of a simulation.

mod genesis;
mod protocol;
mod validate;

use neuroshard_base::crypto::{Domain, Hash};
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data as data;
use neuroshard_train::{model, optim, parallel, train};
pub use protocol::ProtocolConfig;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::attack;
use crate::{aggregate, codec, diloco};

/// The contents of a scenario file. docs/reference/configuration.md has every field;
/// docs/how-to/simulate-a-federation.md is the guide.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Scenario {
    /// The seed, and what is measured.
    pub scenario: ScenarioInfo,
    /// The model's extents, or a preset.
    pub model: model::Config,
    /// The text to train on.
    pub data: data::Config,
    /// The arithmetic.
    pub numerics: train::Numerics,
    /// How a cluster's batch is divided. Only `shards` may be set here.
    pub parallel: parallel::Config,
    /// The length of training, and the batch of one cluster.
    pub train: train::Config,
    /// The inner optimizer.
    pub optim: optim::Config,
    /// The outer loop.
    pub outer: diloco::Config,
    /// The encoding of updates.
    pub codec: codec::Config,
    /// The rule that makes one aggregate from all updates.
    pub aggregate: aggregate::Config,
    /// The quorum and the length of spans.
    pub protocol: ProtocolConfig,
    /// The clusters that take part.
    pub clusters: Vec<ClusterGroup>,
}

/// `[scenario]`: the seed, and what is measured.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ScenarioInfo {
    /// Seed for all randomness; below 2^63.
    pub seed: u64,
    /// Whether to run the synchronous baseline instead: one data-parallel job with the batches of
    /// all clusters. Tune its `optim.lr` separately.
    pub control: bool,
    /// Number of rounds between evaluations; 0: only at the end.
    pub eval_every: u64,
}

impl Default for ScenarioInfo {
    fn default() -> Self {
        Self { seed: 1, control: false, eval_every: 1 }
    }
}

/// `[[clusters]]`: a group of identical clusters. A file may have any number of these tables.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterGroup {
    /// Number of clusters in the group. 0 removes the group.
    pub count: usize,
    /// Votes of each cluster. They decide when an update is available, and its drift scale.
    pub votes: u32,
    /// Batches that each cluster trains per inner step, 1 to 4096. This is its weight in the quorum
    /// of a round and in aggregation.
    pub batches: u16,
    /// Counts each of the group's updates this many rounds after its own, up to 16. Each is a
    /// span of its own. Real nodes count an update that is one round late, and no older one.
    pub late_rounds: u64,
    /// Makes the group's clusters Byzantine. Default: they are honest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attack: Option<attack::Config>,
}

impl Default for ClusterGroup {
    fn default() -> Self {
        Self { count: 1, votes: 1, batches: 1, late_rounds: 0, attack: None }
    }
}

/// A cluster of the scenario.
#[derive(Clone, Copy, Debug)]
pub struct Member<'a> {
    /// Its number, from 0.
    pub cluster: usize,
    /// Its group's number.
    pub group: usize,
    /// The settings of its group.
    pub config: &'a ClusterGroup,
}

impl Scenario {
    /// Checks the whole scenario.
    pub fn validate(&self) -> Result<(), ValidationErrors> {
        validate::all(self)
    }

    /// All clusters, group by group.
    pub fn members(&self) -> impl Iterator<Item = Member<'_>> {
        let groups = self.clusters.iter().enumerate();
        let each =
            groups.flat_map(|(group, config)| std::iter::repeat_n((group, config), config.count));
        each.enumerate().map(|(cluster, (group, config))| Member { cluster, group, config })
    }

    /// The batches per inner step of all clusters together.
    pub fn total_weight(&self) -> usize {
        self.members().map(|member| usize::from(member.config.batches)).sum()
    }

    /// The inner run of a cluster, or of all clusters as one job.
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

    /// The `[run]` table for the inner training.
    pub fn run(&self) -> train::Run {
        train::Run { dir: "simulation".into(), seed: self.scenario.seed, parent: None }
    }

    /// Number of inner steps of every cluster, if all updates count.
    pub fn steps(&self) -> u64 {
        match self.train.stop_after {
            0 => self.train.steps,
            steps => steps.min(self.train.steps),
        }
    }

    /// Number of tokens in an inner step of a cluster with one batch.
    pub fn tokens_per_step(&self) -> u64 {
        (self.train.batch_sequences as u64).saturating_mul(self.train.seq_len as u64)
    }

    /// Whether a periodic evaluation follows this round.
    pub fn evaluates_after(&self, round: u64) -> bool {
        (round + 1).is_multiple_of(self.scenario.eval_every)
    }

    /// The federation's identity, in place of the hash of a genesis file.
    pub fn hash(&self) -> Hash {
        Hash::digest(Domain::Scenario, &self.scenario.seed.to_le_bytes())
    }
}
