//! [`GenesisConfig`]: founds a federation.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{Hash, PeerId};
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files::{ScratchDir, StagedFile};
use neuroshard_base::naming::named;
use neuroshard_data::TextOptions;
use neuroshard_diloco::genesis::{Genesis, GenesisMember, SlowestMember};
use neuroshard_diloco::spool::Spool;
use neuroshard_node::SPOOL;
use neuroshard_protocol::{MAX_BATCHES, MAX_ROUND_STEPS};
use neuroshard_run::config::{Founding, Layer};
use neuroshard_run::job::{
    Error, FederationError, GENESIS_FILE, HubSelection, JobConfig, Length, MemberWeights, Request,
    node_history, prepare_stories, prepare_stories_for_model, read_genesis,
};

use super::claim::FoundingClaim;
use super::corpora::{FoundingCorpus, set_corpora};
use super::fit::warn_of_epochs;
use super::model_settings::continues_adapter;
use super::predecessor::Predecessor;
use super::target::{FederationTarget, ResolvedFederation, TextStore, check_model, epochs_of};
use crate::agreed::InitialModel;
use crate::archiving::{Archiving, AskArchiving};
use crate::corpora::{CorpusLabels, DatasetEvent, DatasetObserver, RequestedCorpus};
use crate::governance::check_name;
use crate::node_dir::NodeDir;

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
    /// `.datasets` beside the genesis file. As for a run, `=WEIGHT` after each makes them corpora
    /// of their own, which share one tokenizer and need a `founder`.
    pub data: Vec<PathBuf>,
    /// The names and the licenses of those corpora.
    pub labels: CorpusLabels,
    /// The founders that own them, as `CORPUS=MEMBER`, or only `MEMBER` for all. Default: the
    /// `founder`, or else the first member.
    pub owners: Vec<String>,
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
    /// starts its `Node` with a copy of the file. `observer` sees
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
        let request = Request::new(&JobConfig {
            data: self.data.clone(),
            hub: self.hub.clone(),
            text: self.text.clone(),
            from: self.founder.as_ref().and_then(|founder| founder.model.clone()),
            member_weights: self.member_weights,
            epochs: self.epochs,
            file: self.file.clone(),
            overrides: self.overrides.clone(),
            ..JobConfig::default()
        })?;
        self.create_or_ask(request, path, &observer, &|space| Err(space.refusal().into()))
    }

    /// Like [`Self::create`], for the text, the model and the settings of `request`. `ask` decides
    /// if the archive cannot fit.
    #[doc(hidden)]
    pub fn create_or_ask(
        &self,
        request: Request,
        path: &Path,
        observer: DatasetObserver<'_>,
        ask: AskArchiving<'_>,
    ) -> Result<Hash, Error> {
        if path.exists() && !self.is_unfinished(path) {
            return Err(FederationError::GenesisExists(path.to_owned()).into());
        }
        let claim = self.founder.as_ref().map(|it| FoundingClaim::take(&it.dir)).transpose()?;
        let written = self.write(request, path, observer, ask);
        if let (Err(_), Some(claim)) = (&written, claim) {
            claim.undo();
        }
        written
    }

    /// Whether a founding was killed after it wrote the file `path`, but before the founder got it.
    fn is_unfinished(&self, path: &Path) -> bool {
        let founder = self.founder.as_ref().filter(|it| !it.dir.has_genesis());
        let Some(key) = founder.and_then(|it| it.dir.signing_key().ok()) else { return false };
        read_genesis(path).is_ok_and(|it| it.members.iter().any(|it| it.key == key.public_key()))
    }

    fn write(
        &self,
        request: Request,
        path: &Path,
        observer: DatasetObserver<'_>,
        ask: AskArchiving<'_>,
    ) -> Result<Hash, Error> {
        let genesis = self.build(request, path, observer)?;
        if let Some(Founder { dir, .. }) = &self.founder {
            dir.choose_archiving(self.archiving, &genesis, ask)?;
        }
        // A founder's directory gets its own copy, which marks it as ready.
        if self.founder.as_ref().is_some_and(|it| it.dir.path().join(GENESIS_FILE) == path) {
            self.install(&genesis)?;
        } else if path.exists() {
            if read_genesis(path)?.hash() != genesis.hash() {
                return Err(FederationError::GenesisExists(path.to_owned()).into());
            }
            self.install(&genesis)?;
        } else {
            StagedFile::create(path)?.write(genesis.to_toml().as_bytes())?;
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

    /// The corpora of `request`, or else those of the predecessor, with their datasets.
    fn founding_corpora(
        &self,
        request: &Request,
        members: &[GenesisMember],
    ) -> Result<(Vec<FoundingCorpus>, Vec<PathBuf>), Error> {
        let has_own = !request.data.is_empty() || request.settings.merged().has("data.dir");
        let predecessor = self.predecessor.as_ref().filter(|_| !has_own);
        let inherited = predecessor.map(|it| it.corpora(members)).transpose()?.unwrap_or_default();
        let (mut corpora, dirs): (Vec<_>, Vec<_>) = inherited.into_iter().unzip();
        // The owner of an inherited corpus may be gone, and the founder does not succeed it.
        let mut default_owner = None;
        if corpora.is_empty() {
            corpora = RequestedCorpus::from_arguments(&request.data);
            let own = self.founder.as_ref().map(|it| it.dir.signing_key()).transpose()?;
            let index =
                own.and_then(|own| members.iter().position(|it| it.key == own.public_key()));
            default_owner = Some(index.unwrap_or(0) as u32);
        }
        RequestedCorpus::label(&mut corpora, &self.labels, &self.owners)?;
        Ok((FoundingCorpus::resolve(corpora, members, default_owner)?, dirs))
    }

    /// The genesis file with the dataset and the initial model, whose files the founder gets.
    fn build(
        &self,
        mut request: Request,
        path: &Path,
        observer: DatasetObserver<'_>,
    ) -> Result<Genesis, Error> {
        let node = self.founder.as_ref().map(|founder| founder.dir.path());
        let (mut inherited, mut defaults) = (None, Vec::new());
        if let Some(predecessor) = &self.predecessor {
            if node.is_none() || request.from.is_some() {
                let reason = format!(
                    "needs {} with a new directory, and cannot be combined with {}",
                    named("dir"),
                    named("from")
                );
                return Err(Error::invalid(&named("predecessor"), reason));
            }
            inherited = Some(predecessor.model()?);
            defaults.push(inherited_settings(predecessor, &mut request)?);
        }
        let founding = Founding { slowest: self.slowest, ..Founding::default() };
        let members = self.all_members()?;
        let (corpora, inherited_dirs) = self.founding_corpora(&request, &members)?;
        let target = FederationTarget {
            members,
            defaults,
            // Like a resumed run, a successor has all its settings already.
            founding: inherited.is_none().then_some(founding),
            inherited: inherited.as_ref(),
            store: TextStore::Node(node, observer),
            place: "the command line",
        };
        let ResolvedFederation { mut genesis, from, text } = target.resolve(&request)?;
        let dirs = text.as_ref().map_or(inherited_dirs, |text| text.dirs.clone());
        let named_model = from.map(|it| InitialModel::open(&it, request.member_weights));
        let named_model = named_model.transpose()?;
        if let Some(model) = &named_model {
            // Its run may have grown while the text was prepared.
            check_model(&genesis, model.dims, &named("from"))?;
        }
        let model = named_model.as_ref().or(inherited.as_ref());
        // The founder's node gets a copy, so no other is kept.
        let needs_stories = genesis.data.first_dir().is_none();
        let scratch = (needs_stories && node.is_some()).then(ScratchDir::create).transpose()?;
        if needs_stories {
            let beside =
                scratch.as_ref().map_or(path.to_owned(), |it| it.path().join(GENESIS_FILE));
            use_stories(&mut genesis, model, &beside)?;
        }
        set_corpora(&mut genesis, &corpora, dirs, model, node)?;
        if !needs_stories {
            warn_of_epochs(&genesis, epochs_of(&request));
        }
        genesis.validate()?;
        if let Some((model, node)) = model.zip(node).filter(|_| !self.continues_random_weights()) {
            add_model(&mut genesis, model, node)?;
        }
        Ok(genesis)
    }

    /// Readers would take a copy of those for a trained model.
    fn continues_random_weights(&self) -> bool {
        self.predecessor.as_ref().is_some_and(Predecessor::has_random_weights)
    }
}

impl Founder {
    /// Prepares its directory, and returns it as a member.
    fn enroll(&self, predecessor: Option<&Predecessor>) -> Result<GenesisMember, Error> {
        let path = self.dir.path();
        if let Some(predecessor) = predecessor {
            self.dir.inherit_from(predecessor.dir())?;
        }
        let key = self.dir.load_or_create_key()?;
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

/// The settings of `predecessor`, fitted to the budget and the H of `request`, whose length
/// becomes a setting. If one of these is invalid, the validation of all settings reports it.
fn inherited_settings(predecessor: &Predecessor, request: &mut Request) -> Result<Layer, Error> {
    let budget = "federation.tokens";
    let other_length = format!("the length of a continued run is {budget}");
    match request.length.take() {
        Some(Length::Tokens(tokens)) => request.settings.command.insert(budget, tokens as f64),
        Some(length) => return Err(length.invalid(other_length)),
        None => {}
    }
    let given = request.settings.merged();
    if let Some(key) = ["train.steps", "train.tokens"].into_iter().find(|key| given.has(key)) {
        return Err(Error::invalid(key, other_length));
    }
    let mut settings = predecessor.settings(
        given.get(budget).filter(|tokens| (1.0..=1e18).contains(tokens)),
        given.get("outer.inner_steps").filter(|steps| (1..=MAX_ROUND_STEPS).contains(steps)),
    )?;
    if !continues_adapter(&given, settings.model.dims()?.lora) {
        // The old adapter's rows become part of the model.
        settings.model.lora_tokens = None;
    }
    let was_lora = settings.model.lora_rank.unwrap_or(0) > 0;
    let is_lora = given.get("model.lora_rank").map_or(was_lora, |rank: usize| rank > 0);
    if !is_lora {
        settings.optim.lora_a_lr_factor = None;
    }
    if is_lora != was_lora && !given.has("optim.lr") {
        let reason = "LoRA takes about ten times the rate of full fine-tuning; set a new one";
        return Err(Error::invalid("optim.lr", reason));
    }
    Ok(Layer::from_value("the old federation", &settings)?)
}

/// Gives the founder's `node` the initial `model`, with all that its adapter has learned.
fn add_model(genesis: &mut Genesis, model: &InitialModel, node: &Path) -> Result<(), Error> {
    genesis.federation.initial_adapter = model.has_adapter_of(genesis)?.then_some(true);
    let loss = model.add_to(genesis, &node_history(node))?;
    let Some(lost) = loss.percent_in_bf16() else { return Ok(()) };
    let problem = format!(
        "other LoRA settings than the model's would merge its adapter into the weights, whose \
         rounding loses {lost:.0}% of it"
    );
    let remedy = "leave them out to continue the adapter. To accept the loss, start from the \
                  result of `neuroshard export --format hf`";
    Err(Diagnostic::new(problem).with_remedy(remedy).into())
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
    let stories = stories.ok_or_else(|| Error::invalid("DATA", reason))?;
    // Others get the file. A node that does not find the stories there prepares them itself.
    let here = std::env::current_dir().unwrap_or_default();
    genesis.data.dir = Some(stories.strip_prefix(here).unwrap_or(&stories).to_owned());
    genesis.model.vocab = Some(vocab);
    neuroshard_run::progress::note(
        "no text was named, so this trains on the built-in stories, for trials only",
    );
    Ok(())
}

/// Grants shares in proportion to `speeds`; the slowest member gets one.
fn set_shares(members: &mut [GenesisMember], speeds: &[(String, f64)]) -> Result<(), Error> {
    let invalid = || Error::invalid(&named("speeds"), "give a speed above 0, once for each member");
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
