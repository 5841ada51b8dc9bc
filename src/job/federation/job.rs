//! What the members of a federation train, as defined by its genesis file.

use std::path::Path;
use std::sync::Arc;

use super::FederationError;
use crate::config::RunConfig;
use crate::data::{Dataset, Loader, Manifest};
use crate::genesis::Genesis;
use crate::job::{Error, check_vocab, open_device};
use crate::parallel::Mesh;
use crate::train::{Plan, PrivateTraining, Trainer};
use crate::{backend, train};

/// What the members of a federation train: the same on every member.
pub struct FederatedJob {
    /// The plan of the inner training for each size that the model has had, the current one last.
    pub plans: Vec<Plan>,
    pub dataset: Arc<Dataset>,
    pub loader: Loader,
    /// DP-SGD, for a private member.
    pub private: Option<PrivateTraining>,
}

impl FederatedJob {
    /// Opens the dataset and checks that it is the federation's.
    pub fn open(genesis: &Genesis) -> Result<Self, Error> {
        Self::with_settings(genesis, &federation_settings(genesis, Path::new("federation")), &[])
    }

    /// Like [`Self::open`], with a member's own settings, which must not affect results. The model
    /// has grown after the exchanges `growths`.
    pub fn with_settings(
        genesis: &Genesis,
        config: &RunConfig,
        growths: &[u64],
    ) -> Result<Self, Error> {
        let dims = genesis.model.dims()?;
        let dataset = Arc::new(Dataset::open(&config.data, dims.vocab)?);
        if let Some(expected) = genesis.federation.dataset.filter(|hash| *hash != dataset.hash()) {
            return Err(FederationError::OtherDataset { found: dataset.hash(), expected }.into());
        }
        check_vocab(dims.vocab, &dataset)?;
        let agreed = genesis.plan(dataset.hash())?;
        let plans = genesis.plans(&config.parts(), dataset.hash(), growths)?;
        let plan = &plans[0];
        let differences = plan.differences(&agreed.hashed_settings, agreed.hash);
        if !differences.is_empty() {
            return Err(FederationError::OtherSettings(differences).into());
        }
        let (seq_len, batch) = (plan.train.seq_len, plan.train.batch_sequences);
        let loader = Loader::new(dataset.clone(), plan.seed, seq_len, batch)?;
        Ok(Self { plans, dataset, loader, private: None })
    }

    /// The same job on the private dataset in `dir`. The caller adds the secret.
    pub fn on_private_text(
        &self,
        genesis: &Genesis,
        config: &RunConfig,
        growths: &[u64],
        dir: &Path,
    ) -> Result<Self, Error> {
        let mut config = config.clone();
        config.data.dir = Some(dir.to_owned());
        config.train = config.train.without_losses();
        config.privacy = genesis.privacy;
        let dataset = Arc::new(Dataset::open(&config.data, self.plans[0].dims.vocab)?);
        let tokenizer = |data: &Dataset| data.corpus().map(|corpus| corpus.manifest().tokenizer);
        if tokenizer(&dataset) != tokenizer(&self.dataset) {
            let public = self.dataset.corpus().ok_or(FederationError::SyntheticData)?;
            let file = public.dir().join(Manifest::TOKENIZER_FILE);
            return Err(FederationError::OtherTokenizer(dir.to_owned(), file).into());
        }
        let (seq_len, batch) = (config.train.seq_len, config.train.batch_sequences);
        let loader = Loader::new(dataset.clone(), self.plans[0].seed, seq_len, batch)?;
        config.fit_noise(loader.num_train(), 0)?;
        let plans = genesis.plans(&config.parts(), dataset.hash(), growths)?;
        Ok(Self { plans, dataset, loader, private: None })
    }

    /// The plan of the inner training, for the current model.
    pub fn plan(&self) -> &Plan {
        &self.plans[self.plans.len() - 1]
    }

    /// A new single-rank trainer.
    pub fn trainer(&self, device: &backend::Config) -> Result<Trainer, Error> {
        let kernels = open_device(device)?;
        let plan = self.plan();
        let mesh = Mesh::single(plan.parallel.shards);
        Ok(Trainer::new(kernels, plan, &mesh, 0..plan.dims.layers)?)
    }
}

/// The settings of a federation as the config of a run in `dir`.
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
