//! What the members of a federation train, as defined by its genesis file.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use neuroshard_base::crypto::Hash;
use neuroshard_base::naming::named;
use neuroshard_data::{Dataset, Loader, Manifest, WeightedDir};
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::History;
use neuroshard_model as model;
use neuroshard_protocol::DataSource;
use neuroshard_run::config::RunConfig;
use neuroshard_run::job::{Error, FederationError, check_vocab, federation_settings, plan_for};
use neuroshard_train::{Plan, PrivateTraining};

use super::datasets::check_tokens_are_provable;

/// What the members of a federation train, on one dataset.
pub struct FederatedJob {
    config: RunConfig,
    plan: Plan,
    pub dataset: Arc<Dataset>,
    pub loader: Loader,
    /// DP-SGD, for a private member.
    pub private: Option<PrivateTraining>,
}

impl FederatedJob {
    /// Opens the dataset and checks that it is the federation's.
    pub fn open(genesis: &Genesis) -> Result<Self, Error> {
        Self::with_settings(genesis, &federation_settings(genesis, Path::new("federation")))
    }

    /// Like [`Self::open`], with a member's own settings, which must not affect results.
    pub fn with_settings(genesis: &Genesis, config: &RunConfig) -> Result<Self, Error> {
        genesis.require_stored_text()?;
        let dims = genesis.model.dims()?;
        let dataset = Arc::new(Dataset::open(&config.data)?);
        if let Some(expected) = genesis.federation.dataset.filter(|hash| *hash != dataset.hash()) {
            return Err(FederationError::OtherDataset { found: dataset.hash(), expected }.into());
        }
        check_vocab(dims.vocab, &dataset)?;
        let plan = Self::check_settings(genesis, config, dataset.hash())?;
        let loader = plan.loader(dataset.clone())?;
        // Nodes refuse a genesis file without a hash, and in a pool only the leader has the shards.
        if genesis.federation.dataset.is_some() && !config.data.storage.is_remote() {
            check_tokens_are_provable(genesis, &loader)?;
        }
        Ok(Self { config: config.clone(), plan, dataset, loader, private: None })
    }

    /// A member's plan for a dataset. Fails if its settings change the federation's results.
    pub fn check_settings(genesis: &Genesis, own: &RunConfig, data: Hash) -> Result<Plan, Error> {
        let agreed = genesis.plan(data)?;
        let plan = Plan::new(&own.parts(), data)?;
        match plan.differences(&agreed.hashed_settings, agreed.hash) {
            differences if differences.is_empty() => Ok(plan),
            differences => Err(FederationError::OtherSettings(differences).into()),
        }
    }

    /// The same job on the private dataset in `dir`. The caller adds the secret.
    pub fn on_private_text(&self, genesis: &Genesis, dir: &Path) -> Result<Self, Error> {
        let mut config = self.config.clone();
        config.data.dir = Some(dir.to_owned());
        if genesis.privacy.is_on() {
            config.train = config.train.without_losses();
            config.privacy = genesis.privacy;
        }
        let dataset = Arc::new(Dataset::open(&config.data)?);
        if genesis.privacy.is_on()
            && let Some(problem) = dataset.corpus().manifest().split_chats()
        {
            return Err(Error::invalid(&named("private_text"), problem));
        }
        if dataset.tokenizer().hash() != self.dataset.tokenizer().hash() {
            let file = self.dataset.corpus().dir().join(Manifest::TOKENIZER_FILE);
            return Err(FederationError::OtherTokenizer(dir.to_owned(), file).into());
        }
        let seq_len = self.plan.train.seq_len;
        if let Some(problem) = dataset.corpus().manifest().cut_chats(seq_len) {
            return Err(Error::invalid(&named("private_text"), problem));
        }
        let loader = self.plan.loader(dataset.clone())?;
        if genesis.privacy.is_on() {
            // A successor has the noise of the federation that began the budget.
            let steps = std::mem::replace(&mut config.train.steps, genesis.privacy_steps().total);
            config
                .calibrate_noise(dataset.num_privacy_units(config.privacy.unit(), seq_len)?, 0)?;
            config.train.steps = steps;
        }
        let plan = plan_for(&config, &dataset)?;
        Ok(Self { config, plan, dataset, loader, private: None })
    }

    /// The number of privacy units in its dataset. 0 without differential privacy.
    pub fn privacy_units(&self) -> Result<u64, Error> {
        let count =
            || self.dataset.num_privacy_units(self.plan.privacy.unit(), self.plan.train.seq_len);
        Ok(self.plan.privacy.is_on().then(count).transpose()?.unwrap_or(0))
    }

    /// The same job on a mixture of datasets from `history`.
    pub fn on_mixture(&self, history: &History, sources: &[DataSource]) -> Result<Self, Error> {
        let mut config = self.config.clone();
        let open = |&DataSource { bundle, weight, .. }: &DataSource| {
            // This verifies the manifest, against which the tokens are verified when they are read.
            if !self.config.data.storage.is_remote() {
                history.open_bundle(bundle)?;
            }
            Ok(WeightedDir { dir: history.bundle_dir(bundle), weight })
        };
        config.data.mixture = sources.iter().map(open).collect::<Result<_, Error>>()?;
        config.data.dir = None;
        let dataset = Arc::new(Dataset::open(&config.data)?);
        let plan = plan_for(&config, &dataset)?;
        let loader = plan.loader(dataset.clone())?;
        Ok(Self { config, plan, dataset, loader, private: None })
    }

    /// Its loader, without the held-out passages that `seen` leaves out.
    pub fn loader_with(&self, seen: BTreeSet<String>) -> Result<Loader, Error> {
        let data = neuroshard_data::Config { seen, ..self.config.data.clone() };
        Ok(self.plan.loader(Arc::new(Dataset::open(&data)?))?)
    }

    /// The plan of the inner training, for the initial model.
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The plan for a model that has grown `size` times.
    pub fn plan_at(&self, genesis: &Genesis, size: u8) -> Result<Plan, Error> {
        plan_for(&self.config_at(genesis, size)?, &self.dataset)
    }

    /// Like [`Self::plan_at`], with the default micro-batch of GPUs.
    pub fn gpu_plan_at(&self, genesis: &Genesis, size: u8) -> Result<Plan, Error> {
        plan_for(&self.config_at(genesis, size)?.with_gpu_micro_batch(), &self.dataset)
    }

    fn config_at(&self, genesis: &Genesis, size: u8) -> Result<RunConfig, Error> {
        let mut config = self.config.clone();
        if size > 0 {
            let recompute = config.model.recompute;
            config.model = model::Config { recompute, ..genesis.model_at(size)? };
        }
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::PathBuf;

    use neuroshard_data::Options;
    use neuroshard_kernels::ops::Profile;

    use super::*;

    fn refusal(genesis: &Genesis, config: &RunConfig) -> String {
        FederatedJob::with_settings(genesis, config).err().unwrap().to_string()
    }

    /// Prepares some numbers, from `first` on.
    fn prepare(dir: &Path, first: u64, tokenizer: Option<PathBuf>) -> PathBuf {
        let text = dir.join(format!("{first}.txt"));
        let out = text.with_extension("");
        fs::write(&text, String::from_iter((first..20_000).map(|n| format!("{n}\n")))).unwrap();
        let options = Options { vocab_size: 270, tokenizer, ..Options::default() };
        neuroshard_data::prepare(&[text], &out, &options, &|_| {}).unwrap();
        out
    }

    #[test]
    fn data_that_a_fraud_proof_cannot_open_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        let text = prepare(temp.path(), 0, None);
        let other = prepare(temp.path(), 1, Some(text.join(Manifest::TOKENIZER_FILE)));
        let mut genesis = Genesis::default();
        genesis.model.vocab = Some(270);
        genesis.train.seq_len = 2;
        let hash = |config: &RunConfig| Some(Dataset::open(&config.data).unwrap().hash());

        let mut config = federation_settings(&genesis, Path::new("member"));
        config.data.dir = Some(other.clone());
        genesis.federation.dataset = hash(&config);
        config.data.dir = Some(text.clone());
        assert!(refusal(&genesis, &config).contains("but the federation trains on"));

        // A tile covers eight of these sequences, and each opening has the manifest.
        genesis.federation.dataset = hash(&config);
        FederatedJob::with_settings(&genesis, &config).unwrap();
        let path = text.join(Manifest::FILE);
        let manifest = fs::read_to_string(&path).unwrap();
        fs::write(&path, manifest.clone() + &" ".repeat(16 << 20)).unwrap();
        assert!(refusal(&genesis, &config).contains("too many for a fraud proof"));
        fs::write(&path, manifest).unwrap();

        // The judge learns of a mixture only from the ledger.
        config.data.dir = None;
        config.data.mixture = [text, other].map(|dir| WeightedDir { dir, weight: 1 }).into();
        genesis.federation.dataset = hash(&config);
        assert!(refusal(&genesis, &config).contains("no fraud proof about these tokens"));
    }

    /// Otherwise a fraud proof could convict an honest member.
    #[test]
    fn local_settings_do_not_change_the_genesis_plan() {
        let temp = tempfile::tempdir().unwrap();
        let mut genesis = Genesis::default();
        genesis.data.dir = Some(prepare(temp.path(), 0, None));
        genesis.federation.max_growths = Some(1);
        genesis.train.batch_sequences = 192;
        let mut config = federation_settings(&genesis, Path::new("member"));
        config.train.micro_batch_sequences = 1;
        let job = FederatedJob::with_settings(&genesis, &config).unwrap();
        genesis.federation.dataset = Some(job.dataset.hash());
        for size in [0, 1] {
            let own = job.plan_at(&genesis, size).unwrap();
            assert_eq!(genesis.member_plan(size).unwrap().hashed_settings, own.hashed_settings);
        }
        assert!(genesis.member_plan(2).is_err());
        let job = FederatedJob::open(&genesis).unwrap();
        let on_gpus = job.gpu_plan_at(&genesis, 0).unwrap();
        assert!(on_gpus.train.micro_batch_sequences > job.plan().train.micro_batch_sequences);
        assert_eq!(on_gpus.hash, job.plan().hash);

        config.numerics.profile = Profile::Bf16;
        assert!(refusal(&genesis, &config).contains("numerics.profile"));
    }
}
