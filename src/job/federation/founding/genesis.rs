//! [`GenesisConfig`]: founds a federation.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::{fs, io};

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::files::{self, ScratchDir};
use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::{Manifest, Options};
use neuroshard_diloco::genesis::{Genesis, GenesisMember, SlowestMember};
use neuroshard_diloco::spool::Spool;
use neuroshard_node::node::{self, SPOOL};
use neuroshard_protocol::{MAX_BATCHES, MAX_ROUND_STEPS};

use super::fit::{budget_settings, epochs_setting, size_settings, skip_seen_text, warn_of_epochs};
use super::predecessor::Predecessor;
use crate::config::{
    Founding, GenesisFile, RunConfig, SIZE_KEYS, load_genesis, load_new_genesis_for,
};
use crate::job::data::{options_for_text, prepare_stories, prepare_stories_for_model};
use crate::job::federation::agreed::{InitialModel, node_history, set_dataset};
use crate::job::federation::archiving::{ARCHIVE_MARKER, Archiving, AskArchiving};
use crate::job::federation::error::FederationError;
use crate::job::federation::governance::{DatasetEvent, DatasetObserver, PreparedText, check_name};
use crate::job::federation::node_dir::{GENESIS_FILE, NodeDir};
use crate::job::{DirectoryKind, Error, HubSelection, LocatedText, MemberWeights, TextOptions};

/// The members and settings of a new federation: the arguments of `neuroshard federation create`.
/// docs/reference/configuration.md lists all settings.
///
/// A setting comes from `overrides`, else from `file`, else from the `predecessor`, else from a
/// default that is fitted to the model, the data and the members.
#[derive(Clone, Debug, Default)]
pub struct GenesisConfig {
    /// The founding members. Each gets its key from [`NodeDir::create_key`], on its own machine.
    pub members: Vec<GenesisMember>,
    /// The member on this machine, if its node should serve the dataset and the initial weights.
    pub founder: Option<Founder>,
    /// The federation that this one continues. It needs a `founder` with a new directory, which
    /// gets the key of the old node unless it has one. Members keep the grants of their keys,
    /// unless `overrides` or `speeds` set others.
    pub predecessor: Option<Predecessor>,
    /// Which weights it starts from, if the founder's model is another federation's member.
    pub member_weights: MemberWeights,
    /// A config file in the format of a genesis file, without members.
    pub file: Option<PathBuf>,
    /// Settings as `section.key=value`.
    pub overrides: Vec<String>,
    /// The text to train on: a prepared dataset or, with a `founder`, anything that
    /// `neuroshard prepare` reads. Default: the built-in stories, which the founder gets, or else
    /// `.datasets` beside the genesis file.
    pub data: Vec<PathBuf>,
    /// The subset and the split, if `data` is a dataset on the Hub.
    pub hub: HubSelection,
    /// How the raw files in `data` are read.
    pub text: TextOptions,
    /// How often all members together read `data`, in place of the setting `train.tokens`.
    pub epochs: Option<f64>,
    /// The training speed of every member by name, in any unit. Unless this is empty, the grants of
    /// shares are proportional to it, and the slowest member gets one.
    pub speeds: Vec<(String, f64)>,
    /// The lengths of rounds, spans and snapshots are fitted to it, unless they are inherited from
    /// a `predecessor`.
    pub slowest: SlowestMember,
    /// Whether the `founder` keeps the whole history. Default: it does, and the founding fails if
    /// that cannot fit on its disk.
    pub archiving: Option<Archiving>,
}

/// The member that creates the genesis file.
#[derive(Clone, Debug)]
pub struct Founder {
    /// Its directory, which gets a key, the genesis file, the dataset and the initial weights.
    pub dir: NodeDir,
    /// Its name, unless [`GenesisConfig::members`] lists its key. Default: its name in the
    /// predecessor, or that of the directory.
    pub name: Option<String>,
    /// Where others reach it, as `HOST:PORT`, unless [`GenesisConfig::members`] lists its key.
    pub addresses: Vec<String>,
    /// A trained model to continue: a run, a checkpoint or a Hugging Face directory. It determines
    /// `[model]` and the tokenizer. Default: random weights.
    pub model: Option<PathBuf>,
}

impl GenesisConfig {
    /// Adds a member with one vote and one share, whose node the others reach at `HOST:PORT`.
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
    /// starts its [`Node`](crate::job::federation::Node) with a copy of the file. `observer` sees
    /// the preparation of [`Self::data`]. After an error, neither the file nor a new directory is
    /// left.
    ///
    /// # Errors
    /// [`Error::Config`] or [`Error::InvalidSettings`] for invalid settings or grants;
    /// [`FederationError::GenesisExists`]; [`FederationError::OtherFederation`] if the founder's
    /// directory is in use; others if the data or the model cannot be read, or the founder's
    /// archive cannot fit.
    pub fn create(
        &self,
        path: &Path,
        observer: impl Fn(DatasetEvent<'_>) + Sync,
    ) -> Result<Hash, Error> {
        self.create_or_ask(path, &observer, &|space| Err(space.refusal().into()))
    }

    /// Like [`Self::create`], but `ask` decides if the archive cannot fit.
    pub(crate) fn create_or_ask(
        &self,
        path: &Path,
        observer: DatasetObserver<'_>,
        ask: AskArchiving<'_>,
    ) -> Result<Hash, Error> {
        if path.exists() {
            return Err(FederationError::GenesisExists(path.to_owned()).into());
        }
        let new_files = self.founder.as_ref().map(|founder| NewFiles::before(&founder.dir));
        let written = self.write(path, observer, ask);
        if let (Err(_), Some(new_files)) = (&written, new_files) {
            new_files.remove();
        }
        written
    }

    fn write(
        &self,
        path: &Path,
        observer: DatasetObserver<'_>,
        ask: AskArchiving<'_>,
    ) -> Result<Hash, Error> {
        let mut file = match &self.file {
            Some(path) => GenesisFile::read(path)?,
            // Any error that no override caused depends on the members.
            None => GenesisFile::from_text("the command line", ""),
        };
        let model = self.initial_model(self.resolve_inputs(path)?.as_deref())?;
        if let Some(predecessor) = &self.predecessor {
            file = file.with_defaults(&self.inherited_settings(predecessor)?);
        }
        let file = with_members(file, self.all_members()?)?;
        let genesis = self.build(path, &file, model.as_ref(), observer)?;
        if let Some(Founder { dir, .. }) = &self.founder {
            dir.choose_archiving(self.archiving, &genesis, ask)?;
        }
        // A founder's directory gets its own copy, which marks it as ready.
        if self.founder.as_ref().is_some_and(|it| it.dir.path().join(GENESIS_FILE) == path) {
            self.install(&genesis)?;
        } else {
            files::write_new(path, &[genesis.to_toml().as_bytes()])?;
            self.install(&genesis).inspect_err(|_| _ = fs::remove_file(path))?;
        }
        Ok(genesis.hash())
    }

    /// Makes the founder's directory ready to start.
    fn install(&self, genesis: &Genesis) -> Result<(), Error> {
        let Some(Founder { dir, .. }) = &self.founder else { return Ok(()) };
        if let Some(predecessor) = &self.predecessor {
            predecessor.check_privacy(genesis, dir)?;
            dir.vote_at_once_in_successor(predecessor.dir(), genesis.hash())?;
        }
        dir.set_genesis(genesis)
    }

    fn initial_model(&self, trained: Option<&Path>) -> Result<Option<InitialModel>, Error> {
        let Some(predecessor) = &self.predecessor else {
            return trained.map(|it| InitialModel::open(it, self.member_weights)).transpose();
        };
        if self.founder.is_none() || trained.is_some() {
            let reason = "needs --dir with a new directory, and cannot be combined with --from";
            return Err(Error::invalid("--continue", reason));
        }
        predecessor.model().map(Some)
    }

    /// The predecessor's settings as TOML, fitted to a given budget and H. If one of these is
    /// invalid, loading the file reports it.
    fn inherited_settings(&self, predecessor: &Predecessor) -> Result<String, Error> {
        for key in ["steps", "tokens"] {
            if self.given("train", key)?.is_some() {
                let reason = "the length of a continued run is federation.tokens";
                return Err(Error::invalid(&format!("train.{key}"), reason));
            }
        }
        let tokens = self.given("federation", "tokens")?.and_then(|text| text.parse().ok());
        let inner_steps = self.given("outer", "inner_steps")?.and_then(|text| text.parse().ok());
        let mut settings = predecessor.settings(
            tokens.filter(|tokens| (1.0..=1e18).contains(tokens)),
            inner_steps.filter(|steps| (1..=MAX_ROUND_STEPS).contains(steps)),
        )?;
        // The old adapter's rows are now part of the model.
        settings.model.lora_tokens = None;
        let was_lora = settings.model.lora_rank.unwrap_or(0) > 0;
        let is_lora = self.given("model", "lora_rank")?.map_or(was_lora, |rank| rank != "0");
        if !is_lora {
            settings.optim.lora_a_lr_factor = None;
        }
        if is_lora != was_lora && self.given("optim", "lr")?.is_none() {
            let reason = "LoRA takes about ten times the rate of full fine-tuning; set a new one";
            return Err(Error::invalid("optim.lr", reason));
        }
        let invalid = |error| Error::invalid("--continue", error);
        let mut tables = toml::Table::try_from(settings).map_err(invalid)?;
        tables.remove("members");
        Ok(tables.to_string())
    }

    /// The value of a setting in the overrides or the file, as text.
    fn given(&self, section: &str, key: &str) -> Result<Option<String>, Error> {
        Ok(RunConfig::given_text(self.file.as_deref(), &self.overrides, section, key)?)
    }

    /// The members with their grants. The founder comes first, unless it is listed.
    fn all_members(&self) -> Result<Vec<GenesisMember>, Error> {
        let mut members = self.members.clone();
        if let Some(founder) = &self.founder {
            let own = founder.enroll(self.predecessor.as_ref())?;
            if members.iter().all(|member| member.key != own.key) {
                members.insert(0, own);
            }
        }
        if let Some(predecessor) = &self.predecessor {
            for member in &mut members {
                predecessor.restore_grant(member);
            }
            // All validators may be gone.
            let has_validator = members.iter().any(|member| member.votes > 0);
            if let Some(first) = members.first_mut().filter(|_| !has_validator) {
                first.votes = 1;
            }
        }
        for member in &members {
            check_name(&member.name)?;
        }
        if !self.speeds.is_empty() {
            set_shares(&mut members, &self.speeds)?;
        }
        Ok(members)
    }

    /// The genesis file with the dataset and the initial model, whose files the founder gets.
    fn build(
        &self,
        path: &Path,
        file: &GenesisFile,
        model: Option<&InitialModel>,
        observer: DatasetObserver<'_>,
    ) -> Result<Genesis, Error> {
        let node = self.founder.as_ref().map(|founder| founder.dir.path());
        let mut genesis = self.settings(file, model, None)?;
        if let Some(model) = model
            && !model.is_model_of(&genesis)?
        {
            let flag = if self.predecessor.is_some() { "--continue" } else { "--from" };
            let reason = format!("{flag} determines the model; leave out the keys of [model]");
            return Err(Error::invalid("model", reason));
        }
        if model.is_none() && genesis.model.dims()?.lora.is_some() {
            return Err(neuroshard_diloco::history::Error::NoBaseModel.into());
        }
        let tokenizer = model.and_then(|model| model.tokenizer.clone());
        let options = options_for_text(tokenizer, genesis.model.vocab, Some(genesis.train.seq_len));
        let options = Options { text: self.text.clone(), ..options };
        let budget = self.given("train", "tokens")?.or(self.given("federation", "tokens")?);
        let tokens = budget.and_then(|text| text.parse::<f64>().ok()).map(|tokens| tokens as u64);
        let text = LocatedText::find(&self.data, &self.hub, &options.text, tokens)?;
        let prepare = || PreparedText::new(&text.paths, node, &text.options(options), observer);
        let prepared = (!text.paths.is_empty()).then(prepare).transpose()?;
        let dataset = prepared.as_ref().map(|text| text.dir.clone()).or(genesis.data.dir.take());
        if let Some(dir) = &dataset {
            let manifest = Manifest::load(dir)?;
            let chats = manifest.is_masked().then_some(dir.as_path());
            let mut sized = self.clone();
            sized.overrides.extend(self.epochs.map(|epochs| epochs_setting(&manifest, epochs)));
            if model.is_none() && prepared.is_some() && !genesis.privacy.is_on() {
                genesis = sized.fitted_to(dir, &manifest, file, chats)?;
            } else if chats.is_some() || self.epochs.is_some() {
                genesis = sized.settings(file, model, chats)?;
            }
            if let Some(problem) = chats.and_then(|_| manifest.cut_chats(genesis.train.seq_len)) {
                return Err(ValidationErrors::single(dir.display(), problem).into());
            }
            warn_of_epochs(&genesis, manifest.tokens, self.epochs);
        }
        genesis.data.dir = dataset;
        // The founder's node gets a copy, so no other is kept.
        let needs_stories = genesis.data.first_dir().is_none();
        let scratch = (needs_stories && node.is_some()).then(ScratchDir::create).transpose()?;
        if needs_stories {
            let beside =
                scratch.as_ref().map_or(path.to_owned(), |it| it.path().join(GENESIS_FILE));
            use_stories(&mut genesis, model, &beside)?;
        }
        skip_seen_text(&mut genesis, model)?;
        set_dataset(&mut genesis, model, node)?;
        genesis.validate()?;
        if let Some((model, node)) = model.zip(node) {
            model.add_to(&mut genesis, &node_history(node))?;
        }
        Ok(genesis)
    }

    /// Loads the settings of a new model, with a size and a budget that suit its `dataset` unless
    /// they are given.
    fn fitted_to(
        &self,
        dataset: &Path,
        manifest: &Manifest,
        file: &GenesisFile,
        chats: Option<&Path>,
    ) -> Result<Genesis, Error> {
        let is_given = |setting: &str| {
            let mut names = setting.split(['.', '=']);
            let section = names.next().unwrap_or_default();
            self.given(section, names.next().unwrap_or_default()).is_ok_and(|it| it.is_some())
        };
        let mut fitted = self.clone();
        if !SIZE_KEYS.into_iter().any(is_given) {
            fitted.overrides.extend(size_settings(dataset)?);
        }
        if !["train.steps", "train.tokens", "federation.tokens"].into_iter().any(is_given) {
            let budget = budget_settings(&fitted.settings(file, None, chats)?, manifest);
            fitted.overrides.extend(budget.into_iter().filter(|setting| !is_given(setting)));
        }
        fitted.settings(file, None, chats)
    }

    /// Loads the settings, with the defaults that an initial model, the directory of a dataset of
    /// chats and the slowest member imply.
    fn settings(
        &self,
        file: &GenesisFile,
        model: Option<&InitialModel>,
        chats: Option<&Path>,
    ) -> Result<Genesis, Error> {
        let mut file = file.clone();
        let mut overrides = self.overrides.clone();
        if let Some(dir) = chats {
            overrides.push(format!("data.dir={}", toml::Value::from(dir.display().to_string())));
        }
        if let Some(model) = model {
            let optimizer = self.given("optim", "kind")?;
            let is_lora = self.given("model", "lora_rank")?.is_some_and(|rank| rank != "0");
            let defaults = model.defaults(optimizer.as_deref(), is_lora, chats.is_some());
            file = file.with_defaults(&defaults);
        }
        // Like a resumed run, a successor has all its settings already.
        if self.predecessor.is_some() {
            return Ok(load_genesis(&file, &overrides)?);
        }
        let mut errors = ValidationErrors::new();
        errors.require_positive("slowest.bits_per_s", self.slowest.bits_per_s);
        errors.require_positive("slowest.tokens_per_s", self.slowest.tokens_per_s.unwrap_or(1.0));
        errors.into_result()?;
        let founding = Founding { slowest: self.slowest, ..Founding::default() };
        Ok(load_new_genesis_for(&file, &overrides, founding)?)
    }
}

impl Founder {
    /// Prepares its directory, and returns it as a member.
    fn enroll(&self, predecessor: Option<&Predecessor>) -> Result<GenesisMember, Error> {
        let path = self.dir.path();
        if self.dir.has_genesis() {
            return Err(FederationError::OtherFederation(path.to_owned()).into());
        }
        if let Some(predecessor) = predecessor {
            self.dir.inherit_from(predecessor.dir())?;
        }
        let key = self.dir.create_key()?;
        // The dataset goes into the spool, which needs the permissions that the node insists on.
        Spool::open(&path.join(SPOOL))?;
        let folder = path.file_name().unwrap_or_default().to_string_lossy();
        let new = || GenesisMember { name: folder.into_owned(), key, ..GenesisMember::default() };
        let mut member = predecessor.and_then(|it| it.own_member(key)).unwrap_or_else(new);
        if let Some(name) = &self.name {
            member.name.clone_from(name);
        }
        if !self.addresses.is_empty() {
            member.addresses.clone_from(&self.addresses);
        }
        Ok(member)
    }
}

/// What a founding would create in and above the founder's directory.
struct NewFiles {
    entries: Vec<PathBuf>,
    /// Innermost first.
    dirs: Vec<PathBuf>,
}

impl NewFiles {
    fn before(founder: &NodeDir) -> Self {
        let dir = founder.path();
        let is_absent = |path: &Path| {
            path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        };
        // A directory that belongs to a federation is refused, and its node may be starting.
        let inherited = DirectoryKind::Member.lasting().iter().filter(|it| it.is_inherited());
        let inherited = inherited.flat_map(|it| Path::new(it.path).ancestors());
        let inherited = inherited.filter(|path| *path != Path::new("")).map(|it| dir.join(it));
        let entries =
            inherited.chain([dir.join(SPOOL), dir.join(ARCHIVE_MARKER), node::database(dir)]);
        Self {
            entries: entries.filter(|path| !founder.has_genesis() && is_absent(path)).collect(),
            dirs: dir.ancestors().take_while(|path| is_absent(path)).map(Path::to_owned).collect(),
        }
    }

    /// Ignores failures, because the founding's own error matters more.
    fn remove(self) {
        for path in self.entries {
            _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
        }
        for dir in self.dirs {
            _ = fs::remove_dir(dir);
        }
    }
}

/// Adds the members to a config file, so that everything is validated together.
pub fn with_members(file: GenesisFile, members: Vec<GenesisMember>) -> Result<GenesisFile, Error> {
    #[derive(serde::Serialize)]
    struct Members {
        members: Vec<GenesisMember>,
    }
    let text = toml::to_string(&Members { members });
    Ok(file.with_appended(&text.map_err(|error| Error::invalid("members", error))?))
}

/// Makes the built-in stories the dataset of a federation that is given none.
fn use_stories(
    genesis: &mut Genesis,
    model: Option<&InitialModel>,
    beside: &Path,
) -> Result<(), Error> {
    let vocab = genesis.model.dims()?.vocab;
    let seq_len = genesis.train.seq_len;
    let stories = match model {
        Some(model) => {
            prepare_stories_for_model(model.tokenizer.as_deref(), beside, vocab, seq_len)?
        }
        None => Some(prepare_stories(beside, vocab, seq_len)?),
    };
    let reason = "the model has its own tokenizer, and the built-in stories would destroy what it \
                  knows; name the text to train on";
    genesis.data.dir = Some(stories.ok_or_else(|| Error::invalid("DATA", reason))?);
    genesis.model.vocab = Some(vocab);
    crate::progress::note(
        "no text was named, so this trains on the built-in stories, for trials only",
    );
    Ok(())
}

/// Grants shares in proportion to `speeds`; the slowest member gets one.
fn set_shares(members: &mut [GenesisMember], speeds: &[(String, f64)]) -> Result<(), Error> {
    let invalid = || Error::invalid("--member", "give a speed above 0, once for each member");
    let is_valid = |(_, speed): &(String, f64)| speed.is_finite() && *speed > 0.0;
    if speeds.len() != members.len() || !speeds.iter().all(is_valid) {
        return Err(invalid());
    }
    let slowest = speeds.iter().map(|(_, speed)| *speed).fold(f64::INFINITY, f64::min);
    for member in members {
        let (_, speed) =
            speeds.iter().find(|(name, _)| *name == member.name).ok_or_else(invalid)?;
        member.shares = (speed / slowest).round().min(f64::from(MAX_BATCHES)) as u16;
    }
    Ok(())
}
