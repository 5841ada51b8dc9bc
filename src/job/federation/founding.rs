//! [`GenesisConfig`]: founds a federation.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::files;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::{Manifest, Options};
use neuroshard_diloco::genesis::{Genesis, GenesisMember, fit_rounds};
use neuroshard_diloco::spool::Spool;
use neuroshard_node::node::SPOOL;
use neuroshard_train::model::Dims;

use super::contribution::{DatasetEvent, DatasetObserver, PreparedText};
use super::names::check_name;
use super::{FederationError, InitialModel, NodeDir, node_history, set_dataset};
use crate::config::{RunConfig, ScenarioFile, load_new_genesis};
use crate::job::Error;

/// The members and settings of a new federation: the arguments of `neuroshard genesis new`.
/// docs/reference/configuration.md lists all settings.
///
/// A setting comes from `overrides`, else from `file`, else from a default that is fitted to the
/// model, the data and the members.
#[derive(Clone, Debug, Default)]
pub struct GenesisConfig {
    /// The founding members. Each gets its key from [`NodeDir::create_key`], on its own machine.
    pub members: Vec<GenesisMember>,
    /// The member on this machine, if its node should serve the dataset and the initial weights.
    pub founder: Option<Founder>,
    /// A config file in the format of a genesis file, without members.
    pub file: Option<PathBuf>,
    /// Settings as `section.key=value`.
    pub overrides: Vec<String>,
    /// The text to train on: a prepared dataset or, with a `founder`, anything that
    /// `neuroshard data prepare` reads. Default: synthetic stories.
    pub data: Option<PathBuf>,
    /// The training speed of every member by name, in any unit. Unless this is empty, stakes are
    /// proportional to it, and the slowest member gets 1 NEURO.
    pub speeds: Vec<(String, f64)>,
    /// If given, the lengths of rounds, spans and snapshots are fitted to it.
    pub slowest: Option<SlowestMember>,
}

/// The member that creates the genesis file.
#[derive(Clone, Debug)]
pub struct Founder {
    /// Its directory, which gets a key, the genesis file, the dataset and the initial weights.
    pub dir: NodeDir,
    /// Its name, unless [`GenesisConfig::members`] lists its key. Default: that of the directory.
    pub name: Option<String>,
    /// Where others reach it, as `HOST:PORT`, unless [`GenesisConfig::members`] lists its key.
    pub addresses: Vec<String>,
    /// A trained model to continue: a run, a checkpoint or a Hugging Face directory. It determines
    /// `[model]` and the tokenizer. Default: random weights.
    pub model: Option<PathBuf>,
}

/// The bandwidth and throughput that every member has at least.
#[derive(Clone, Copy, Debug)]
pub struct SlowestMember {
    /// Bandwidth, in bit/s.
    pub bits_per_s: f64,
    /// Training throughput, in tokens per second.
    pub tokens_per_s: f64,
}

impl GenesisConfig {
    /// Adds a member with a stake of 1 NEURO, whose node the others reach at `HOST:PORT`.
    #[must_use]
    pub fn member(mut self, name: &str, key: PeerId, address: &str) -> Self {
        self.members.push(GenesisMember {
            name: name.to_owned(),
            key,
            addresses: vec![address.to_owned()],
            ..GenesisMember::default()
        });
        self
    }

    /// Overrides the setting `key`, such as `outer.inner_steps`. [`Self::create`] validates it.
    #[must_use]
    pub fn set(mut self, key: &str, value: impl Display) -> Self {
        self.overrides.push(format!("{key}={value}"));
        self
    }

    /// Writes the genesis file to `path`, and returns the federation's identity. Every member then
    /// starts its [`Node`](super::Node) with a copy of the file. `observer` sees the preparation of
    /// [`Self::data`].
    ///
    /// # Errors
    /// [`Error::Config`] or [`Error::InvalidSettings`] for invalid settings or stakes;
    /// [`FederationError::GenesisExists`]; [`FederationError::OtherFederation`] if the founder's
    /// directory is in use; others if the data or the model cannot be read.
    pub fn create(
        &self,
        path: &Path,
        observer: impl Fn(DatasetEvent<'_>) + Sync,
    ) -> Result<Hash, Error> {
        if path.exists() {
            return Err(FederationError::GenesisExists(path.to_owned()).into());
        }
        let members = self.all_members()?;
        let file = match &self.file {
            Some(path) => ScenarioFile::read(path)?,
            // Any error that no override caused depends on the members.
            None => ScenarioFile::from_text("the command line", ""),
        };
        let model = self.founder.as_ref().and_then(|founder| founder.model.as_deref());
        let model = model.map(InitialModel::open).transpose()?;
        let genesis = self.build(&with_members(file, members)?, model.as_ref(), &observer)?;
        files::write_new(path, &[genesis.to_toml().as_bytes()])?;
        if let Some(founder) = &self.founder {
            founder.dir.set_genesis(&genesis)?;
        }
        Ok(genesis.hash())
    }

    /// The members with their stakes. The founder comes first, unless it is listed.
    fn all_members(&self) -> Result<Vec<GenesisMember>, Error> {
        let mut members = self.members.clone();
        if let Some(founder) = &self.founder {
            let own = founder.enroll()?;
            if members.iter().all(|member| member.key != own.key) {
                members.insert(0, own);
            }
        }
        for member in &members {
            check_name(&member.name)?;
        }
        if !self.speeds.is_empty() {
            set_stakes(&mut members, &self.speeds)?;
        }
        Ok(members)
    }

    /// The genesis file with the dataset and the initial model, whose files the founder gets.
    fn build(
        &self,
        file: &ScenarioFile,
        model: Option<&InitialModel>,
        observer: DatasetObserver<'_>,
    ) -> Result<Genesis, Error> {
        let node = self.founder.as_ref().map(|founder| founder.dir.path());
        let mut genesis = self.settings(file, model, None)?;
        if let Some(model) = model
            && (Dims { cut_every: model.dims.cut_every, ..genesis.model.dims()? }) != model.dims
        {
            let reason = "--from determines the model; leave out the keys of [model]";
            return Err(Error::invalid("model", reason));
        }
        let options = Options {
            tokenizer: model.and_then(InitialModel::tokenizer),
            vocab_size: genesis.model.vocab.unwrap_or(Options::default().vocab_size),
            seq_len: genesis.train.seq_len as u64,
            ..Options::default()
        };
        let prepare = |text| PreparedText::new(text, node, &options, observer);
        let prepared = self.data.as_deref().map(prepare).transpose()?;
        let dataset = prepared.as_ref().map(|text| text.dir.clone()).or(genesis.data.dir.take());
        if let Some(dir) = &dataset {
            let manifest = Manifest::load(dir)?;
            if manifest.is_masked() {
                genesis = self.settings(file, model, Some(&manifest))?;
                if let Some(problem) = manifest.cut_chats(genesis.train.seq_len) {
                    return Err(ValidationErrors::single(dir.display(), problem).into());
                }
                warn_of_epochs(&genesis, manifest.tokens);
            }
        }
        genesis.data.dir = dataset;
        set_dataset(&mut genesis, model, node)?;
        genesis.validate()?;
        if let Some((model, node)) = model.zip(node) {
            model.add_to(&mut genesis, &node_history(node))?;
        }
        Ok(genesis)
    }

    /// Loads the settings, with the defaults that an initial model, a dataset of chats and the
    /// slowest member imply.
    fn settings(
        &self,
        file: &ScenarioFile,
        model: Option<&InitialModel>,
        chats: Option<&Manifest>,
    ) -> Result<Genesis, Error> {
        let given = |section, key| {
            RunConfig::given_text(self.file.as_deref(), &self.overrides, section, key)
        };
        let mut file = file.clone();
        if let Some(chats) = chats {
            file = file.with_defaults(&format!("train.seq_len = {}", chats.split.block_tokens - 1));
            if given("train", "steps")?.is_none() {
                let tokens = chats.fine_tuning_tokens();
                file = file.with_defaults(&format!("train.tokens = {tokens}"));
            }
        }
        if let Some(model) = model {
            let optimizer = given("optim", "kind")?;
            file = file.with_defaults(&model.defaults(optimizer.as_deref(), chats.is_some()));
        }
        let load = |derived: &[String]| {
            Ok::<_, Error>(load_new_genesis(&file, &[derived, &self.overrides].concat())?)
        };
        let Some(SlowestMember { bits_per_s, tokens_per_s }) = self.slowest else {
            return load(&[]);
        };
        let mut errors = ValidationErrors::new();
        errors.require_positive("slowest.bits_per_s", bits_per_s);
        errors.require_positive("slowest.tokens_per_s", tokens_per_s);
        errors.into_result()?;
        load(&fit_rounds(bits_per_s, tokens_per_s, load)?)
    }
}

impl Founder {
    /// Prepares its directory, and returns it as a member.
    fn enroll(&self) -> Result<GenesisMember, Error> {
        let path = self.dir.path();
        if self.dir.has_genesis() {
            return Err(FederationError::OtherFederation(path.to_owned()).into());
        }
        let key = self.dir.create_key()?;
        // The dataset goes into the spool, which needs the permissions that the node insists on.
        Spool::open(&path.join(SPOOL))?;
        let folder = path.file_name().unwrap_or_default().to_string_lossy();
        Ok(GenesisMember {
            name: self.name.clone().unwrap_or_else(|| folder.into_owned()),
            key,
            addresses: self.addresses.clone(),
            ..GenesisMember::default()
        })
    }
}

/// Adds the members to a config file, so that everything is validated together.
pub fn with_members(
    file: ScenarioFile,
    members: Vec<GenesisMember>,
) -> Result<ScenarioFile, Error> {
    #[derive(serde::Serialize)]
    struct Members {
        members: Vec<GenesisMember>,
    }
    let text = toml::to_string(&Members { members });
    Ok(file.with_appended(&text.map_err(|error| Error::invalid("members", error))?))
}

/// Sets stakes in proportion to `speeds`; the slowest member gets 1 NEURO.
fn set_stakes(members: &mut [GenesisMember], speeds: &[(String, f64)]) -> Result<(), Error> {
    let invalid = || Error::invalid("--compute", "give a speed above 0, once for each member");
    let is_valid = |(_, speed): &(String, f64)| speed.is_finite() && *speed > 0.0;
    if speeds.len() != members.len() || !speeds.iter().all(is_valid) {
        return Err(invalid());
    }
    let slowest = speeds.iter().map(|(_, speed)| *speed).fold(f64::INFINITY, f64::min);
    for member in members {
        let (_, speed) =
            speeds.iter().find(|(name, _)| *name == member.name).ok_or_else(invalid)?;
        member.stake = (speed / slowest).round().min(f64::from(u32::MAX)) as u64;
    }
    Ok(())
}

/// A single round may be too long for a few chats.
fn warn_of_epochs(genesis: &Genesis, chat_tokens: u64) {
    let train = &genesis.train;
    let per_step = (genesis.members.len() * train.batch_sequences * train.seq_len) as f64;
    let epochs = train.steps as f64 * per_step / chat_tokens as f64;
    if epochs > 10.0 {
        tracing::warn!(
            "this is {epochs:.0} epochs of the chats, so the model will memorize them; unless \
             members bring more, lower train.steps, train.batch_sequences or outer.inner_steps"
        );
    }
}
