//! Scenarios: the clusters, objective, network and faults of a simulation.

mod clusters;
mod network;
mod protocol;
mod toy;
mod validate;

pub use clusters::{ClusterGroup, Faults};
pub use network::{NetworkConfig, Topology};
pub use protocol::ProtocolConfig;
pub use toy::{Toy, ToyKind};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::crypto::{Domain, Hash};
use crate::model::Dims;
use crate::validation::ValidationErrors;
use crate::{aggregate, checkpoint, codec, data, diloco, model, optim, parallel, train};

/// The contents of a scenario file. docs/CONFIG.md has every field; docs/SIMULATE.md is the guide.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Scenario {
    /// Name, seed, and what is simulated.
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
    /// A larger model from the end of some round on.
    #[serde(skip_serializing_if = "is_default")]
    pub growth: train::GrowthConfig,
    /// The toy objective.
    pub toy: Toy,
    /// The outer loop.
    pub outer: diloco::Config,
    /// The encoding of updates.
    pub codec: codec::Config,
    /// The rule that makes one aggregate from all updates.
    pub aggregate: aggregate::Config,
    /// How updates travel.
    pub network: NetworkConfig,
    /// The quorum and the length of spans.
    pub protocol: ProtocolConfig,
    /// The clusters that take part.
    pub clusters: Vec<ClusterGroup>,
}

/// `[scenario]`: name, seed, and what is simulated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ScenarioInfo {
    /// Prefix of the result directory's name: 1 to 64 letters, digits, `-`, `_`, `.`.
    pub name: String,
    /// Seed for all randomness; below 2^63.
    pub seed: u64,
    /// The training objective.
    pub objective: ObjectiveKind,
    /// Whether to run the synchronous baseline instead: one data-parallel job with the same
    /// batches, tokens and links, which all-reduces gradients after every step. Tune its `optim.lr`
    /// separately.
    pub control: bool,
    /// Whether honest clusters also average their inner optimizer moments after each exchange. This
    /// traffic is not counted, so it shows what free bandwidth would gain. Real federations do not
    /// do this.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(extend("default" = false))]
    pub average_moments: bool,
    /// Number of exchanges between evaluations; 0: only at the end.
    pub eval_every: u64,
}

/// The training objective.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ObjectiveKind {
    /// A NeuroLLM, described by `[model]`, `[data]`, `[train]` and `[optim]`.
    #[default]
    NeuroLlm,
    /// A function with a few hundred parameters, described by `[toy]`.
    Toy,
}

impl Default for ScenarioInfo {
    fn default() -> Self {
        Self {
            name: "scenario".into(),
            seed: 1,
            objective: ObjectiveKind::default(),
            control: false,
            average_moments: false,
            eval_every: 1,
        }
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
        train::Run { dir: "simulation".into(), seed: self.scenario.seed }
    }

    /// Number of inner steps of every cluster, if all updates count.
    pub fn steps(&self) -> u64 {
        match self.train.stop_after {
            0 => self.train.steps,
            steps => steps.min(self.train.steps),
        }
    }

    /// Number of tokens in an inner step of one cluster.
    pub fn tokens_per_step(&self) -> u64 {
        (self.train.batch_sequences as u64).saturating_mul(self.train.seq_len as u64)
    }

    /// The model's dimensions at inner step `step`, from 0.
    pub fn dims(&self, step: u64) -> Result<Dims, ValidationErrors> {
        let dims = self.model.dims()?;
        let has_grown = self.growth.at_step > 0 && step >= self.growth.at_step;
        Ok(if has_grown { self.growth.dims(&dims) } else { dims })
    }

    /// FLOPs for training on a token in the inner step `step`. 1 if the model is not valid.
    pub fn flops_per_token(&self, step: u64) -> f64 {
        self.dims(step).map_or(1.0, |dims| dims.flops_per_token_strict(self.train.seq_len) as f64)
    }

    /// All settings, as the text of a scenario file.
    pub fn to_toml(&self) -> String {
        // The tables contain only numbers and strings, so this cannot fail.
        toml::to_string(self).unwrap_or_default()
    }

    /// Identity of all settings that change the results.
    pub fn hash(&self) -> Hash {
        // The name does not change results.
        let about = ScenarioInfo { name: String::new(), ..self.scenario.clone() };
        let text = Self { scenario: about, ..self.clone() }.to_toml();
        Hash::digest(Domain::Scenario, format!("{VERSION}\n{text}").as_bytes())
    }
}

/// The default is not written, so older scenarios keep their identity.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Results differ between versions. Add 1 for each change to the simulation: the arithmetic version
/// also only increases, so no sum occurs twice.
const VERSION: u32 = checkpoint::ARITHMETIC + 1;
