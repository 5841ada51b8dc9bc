//! Tells which runs differ only in their seeds.

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_train::is_part_of_job;

use super::trained_text::open_parent;
use super::{Model, RunConfig};

/// One of the runs that repeat an experiment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replicate {
    /// Covers all that decides the results of the run and of its ancestors, except their seeds.
    pub experiment: Hash,
    /// Its own first.
    pub seeds: Vec<u64>,
}

impl Replicate {
    /// That of a run with the settings `config`, whose data has this `identity`.
    pub fn new(config: &RunConfig, identity: &str) -> Option<Self> {
        let mut hasher = Hasher::new(Domain::Evaluation);
        hasher.update(identity.as_bytes());
        let mut seeds = Vec::new();
        let mut next = Some(config.clone());
        while let Some(config) = next.take().filter(|_| seeds.len() < MAX_STAGES) {
            seeds.push(config.run.seed);
            for (section, table) in config.to_toml().ok()?.parse::<toml::Table>().ok()? {
                for (name, value) in table.as_table().into_iter().flatten() {
                    let key = format!("{section}.{name}");
                    let is_of_parent =
                        seeds.len() > 1 && ["data.dir", "data.mixture"].contains(&&key[..]);
                    let is_own =
                        ["run.seed", "model.lora_base"].contains(&&key[..]) || section == "data";
                    if is_of_parent || is_part_of_job(&key) && !is_own && key != "run.parent" {
                        hasher.update(format!("{key}={value}\n").as_bytes());
                    }
                }
            }
            if let Some(origin) = &config.run.parent {
                let (path, parent) = open_parent(origin);
                // The name of a checkpoint is its step.
                let step = path.file_name().filter(|_| parent.is_some());
                hasher.update(step.map_or(origin.as_bytes(), |step| step.as_encoded_bytes()));
                next = parent;
            }
        }
        Some(Self { experiment: hasher.finish(), seeds })
    }
}

impl Model {
    /// `None` unless it is a checkpoint of a run.
    #[doc(hidden)]
    pub fn replicate(&self) -> Option<Replicate> {
        let data = self.checkpoint()?.manifest().plan.get("data")?;
        Replicate::new(&self.config, &format!("{data} {}", self.step()))
    }
}

const MAX_STAGES: usize = 1000;
