//! What the members of a federation train, as their genesis file says.

use std::path::Path;
use std::sync::Arc;

use super::{Failure, device};
use crate::backend;
use crate::config::RunConfig;
use crate::data::Dataset;
use crate::data::Loader;
use crate::data::Manifest;
use crate::genesis::Genesis;
use crate::job::check_vocab;
use crate::parallel::Mesh;
use crate::train;
use crate::train::Plan;
use crate::train::PrivateTraining;
use crate::train::Trainer;

/// What the members of a federation train: the same on every member.
pub struct FederatedJob {
    /// The plans of the inner training: for each size that the model has had, the present one last.
    pub plans: Vec<Plan>,
    /// The data.
    pub dataset: Arc<Dataset>,
    /// The order in which it is read.
    pub loader: Loader,
    /// How a private member takes its steps.
    pub private: Option<PrivateTraining>,
}

impl FederatedJob {
    /// Opens the data, and checks that they are those of the federation.
    pub fn open(genesis: &Genesis) -> Result<Self, Failure> {
        Self::with_settings(genesis, &federation_settings(genesis, Path::new("federation")), &[])
    }

    /// As [`Self::open`], with the settings of a member. It may change only what changes no result. The model has grown
    /// with the results of the exchanges `growths`.
    pub fn with_settings(
        genesis: &Genesis,
        config: &RunConfig,
        growths: &[u64],
    ) -> Result<Self, Failure> {
        let dims = genesis.model.dims()?;
        let dataset = Arc::new(Dataset::open(&config.data, dims.vocab)?);
        if let Some(expected) = genesis.federation.dataset.filter(|hash| *hash != dataset.hash()) {
            return Err(format!(
                "the data here have the hash {}, but the federation trains on {expected}; get its \
                 data, and start the node with --data FOLDER",
                dataset.hash()
            )
            .into());
        }
        check_vocab(dims.vocab, &dataset)?;
        let agreed = genesis.plan(dataset.hash())?;
        let plans = genesis.plans(&config.parts(), dataset.hash(), growths)?;
        let plan = &plans[0];
        let differences = plan.differences(&agreed.hashed_settings, agreed.hash);
        if !differences.is_empty() {
            let differences = differences.join("; ");
            return Err(format!(
                "the federation decides all settings that change results: {differences}; leave them out"
            )
            .into());
        }
        let (seq_len, batch) = (plan.train.seq_len, plan.train.batch_sequences);
        let loader = Loader::new(dataset.clone(), plan.seed, seq_len, batch)?;
        Ok(Self { plans, dataset, loader, private: None })
    }

    /// The same for a private member, whose text is in `folder`. Its secret is still missing.
    pub fn on_private_text(
        &self,
        genesis: &Genesis,
        config: &RunConfig,
        growths: &[u64],
        folder: &Path,
    ) -> Result<Self, Failure> {
        let mut config = config.clone();
        config.data.dir = Some(folder.to_owned());
        config.train = config.train.without_losses();
        config.privacy = genesis.privacy;
        let dataset = Arc::new(Dataset::open(&config.data, self.plans[0].dims.vocab)?);
        let tokenizer = |data: &Dataset| data.corpus().map(|corpus| corpus.manifest().tokenizer);
        if tokenizer(&dataset) != tokenizer(&self.dataset) {
            return Err(match self.dataset.corpus() {
                Some(public) => format!(
                    "{}: prepared with another tokenizer than the text of the federation; prepare it again with \
                     --tokenizer {}",
                    folder.display(),
                    public.dir().join(Manifest::TOKENIZER_FILE).display()
                ),
                None => "the members of this federation learn the words of generated stories, and no other text has the \
                         same tokens; private members need a federation with a text (data.dir)"
                    .to_owned(),
            }
            .into());
        }
        let (seq_len, batch) = (config.train.seq_len, config.train.batch_sequences);
        let loader = Loader::new(dataset.clone(), self.plans[0].seed, seq_len, batch)?;
        config.fit_noise(loader.num_train(), 0)?;
        let plans = genesis.plans(&config.parts(), dataset.hash(), growths)?;
        Ok(Self { plans, dataset, loader, private: None })
    }

    /// The plan of the inner training, with the present model.
    pub fn plan(&self) -> &Plan {
        &self.plans[self.plans.len() - 1]
    }

    /// A new trainer with one rank.
    pub fn trainer(&self, device: &backend::Config) -> Result<Trainer, Failure> {
        let kernels = device::open(device)?;
        let plan = self.plan();
        let mesh = Mesh::single(plan.parallel.shards);
        Ok(Trainer::new(kernels, plan, &mesh, 0..plan.dims.layers)?)
    }
}

/// The settings of a federation as those of a run in the folder `dir`.
pub fn federation_settings(genesis: &Genesis, dir: &Path) -> RunConfig {
    RunConfig {
        run: train::Run { dir: dir.to_owned(), seed: genesis.federation.seed },
        model: genesis.model.clone(),
        data: genesis.data.clone(),
        numerics: genesis.numerics.clone(),
        parallel: genesis.parallel.clone(),
        train: genesis.train.clone(),
        optim: genesis.optim.clone(),
        ..RunConfig::default()
    }
}
