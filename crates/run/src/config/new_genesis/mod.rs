//! The settings of a new federation. Its defaults are written to its genesis file, so they never
//! change later.

mod budget;
mod rounds;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;

use neuroshard_base::validation::ValidationErrors;
use neuroshard_data::{Manifest, WeightedDir};
use neuroshard_diloco::genesis::{Genesis, SlowestMember};
use neuroshard_train as train;
use neuroshard_train::defaults::OuterLoop;

pub use super::defaults::TrainedModel;
use super::defaults::{Context, Federation, derive, scarcest_corpus, size_for};
use super::genesis::validated;
use super::genesis_file::{GenesisFile, encoding_of};
use super::{Error, Layer, RunConfig, Settings, keys, shape_of};

/// Like [`load_genesis`](super::load_genesis), for a new federation: the keys that are not set are
/// derived, as for a run.
pub fn load_new_genesis(file: &GenesisFile, overrides: &[String]) -> Result<Genesis, Error> {
    NewGenesis::new(&file.settings(overrides)?, Some(Founding::default()))?.derive(None)
}

/// What the defaults of a federation depend on, besides its settings and its text.
#[derive(Clone, Copy, Debug)]
pub struct Founding {
    /// The member that the rounds are fitted to.
    pub slowest: SlowestMember,
    /// The number of rounds if nothing else says how long the run is.
    pub rounds: u64,
    /// The model that it starts from.
    pub model: Option<TrainedModel>,
}

impl Default for Founding {
    fn default() -> Self {
        Self { slowest: SlowestMember::default(), rounds: 1000, model: None }
    }
}

/// The dataset of a new federation.
#[derive(Clone, Copy, Debug)]
pub struct GenesisText<'a> {
    pub dir: &'a Path,
    pub manifest: &'a Manifest,
    /// All founding corpora, this one among them, if there are several.
    pub mixture: &'a [WeightedDir],
    /// Whether the size and the budget are fitted to it, unless they are given.
    pub is_fitted: bool,
    /// How often all members together read it, if that is given.
    pub epochs: Option<f64>,
}

/// The settings of a new federation, before anything is derived from them.
#[derive(Clone, Debug)]
pub struct NewGenesis {
    layer: Layer,
    /// Without it, a key that is not set means what it does in a stored file.
    founding: Option<Founding>,
}

impl NewGenesis {
    /// Fails if the file in `settings` is another release's.
    pub fn new(settings: &Settings, founding: Option<Founding>) -> Result<Self, Error> {
        // The new file is written anew, so the layout of this one does not matter.
        encoding_of(settings)?;
        Ok(Self { layer: settings.merged(), founding })
    }

    /// Adds `defaults` below all settings so far.
    pub fn add_defaults(&mut self, defaults: Layer) {
        self.layer.fill_from(defaults, |_| true);
    }

    /// The complete and valid settings, for `text` if that has been prepared.
    pub fn derive(&self, text: Option<GenesisText<'_>>) -> Result<Genesis, Error> {
        let mut all = Self { layer: self.layer.clone().with_size_expanded(), ..*self };
        let Some(GenesisText { dir, manifest, mixture, is_fitted, epochs }) = text else {
            return all.load();
        };
        let mut inputs = Layer::new(all.layer.place());
        inputs.insert("data.dir", dir);
        if let Some(epochs) = epochs {
            inputs.insert("train.tokens", budget::tokens_for_epochs(manifest, epochs));
        }
        all.layer = all.layer.under(&inputs);
        let usual = all.load()?;
        // Private founders read other texts.
        let is_fitted = is_fitted && usual.private_members().is_empty();
        let Some(founding) = self.founding.filter(|_| is_fitted) else {
            return Ok(usual);
        };
        if !all.layer.keys().iter().any(|key| keys::is_size(key)) {
            all.layer.insert_table("model", &shape_of(&size_for(dir, mixture)))?;
        }
        if !budget::LENGTH_KEYS.iter().any(|key| all.layer.has(key)) {
            let scarcest = scarcest_corpus(mixture);
            let text = scarcest.as_ref().unwrap_or(manifest);
            let budget = budget::fit(&all.load()?, text, founding.model.is_some());
            all.add_defaults(budget);
        }
        all.load()
    }

    fn load(&self) -> Result<Genesis, Error> {
        let Some(founding) = self.founding else {
            return validated(&self.layer, Genesis::from_table);
        };
        validated(&self.layer, |table| {
            let mut genesis = table.try_into()?;
            complete(&mut genesis, &self.layer.keys(), founding);
            Ok(genesis)
        })
    }
}

/// Derives the tables that a genesis file shares with a run, and its rounds.
fn complete(genesis: &mut Genesis, given: &BTreeSet<String>, founding: Founding) {
    let sizes = genesis.model_sizes().unwrap_or_default();
    // The optimizer's defaults depend on the rounds, which depend on the batch.
    let with_rounds = RefCell::new(genesis.clone());
    let federation = Federation {
        batches: genesis.total_shares(),
        derive_rounds: &|train, length, choices| {
            let genesis = &mut *with_rounds.borrow_mut();
            genesis.train = train.clone();
            rounds::derive_rounds(genesis, founding.slowest, length, choices);
            genesis.outer.inner_steps
        },
        rounds: founding.rounds,
        model: founding.model,
        grows_to: sizes.into_iter().skip(1).next_back(),
        outer_loop: &|train| outer_loop(&with_rounds.borrow(), train),
    };
    let mut config = RunConfig {
        model: genesis.model.clone(),
        data: genesis.data.clone(),
        numerics: genesis.numerics.clone(),
        parallel: genesis.parallel.clone(),
        train: genesis.train.clone(),
        optim: genesis.optim.clone(),
        privacy: genesis.privacy,
        given: given.clone(),
        ..RunConfig::default()
    };
    let context = Context { federation: Some(federation), ..Context::default() };
    let mut errors = ValidationErrors::new();
    // A privacy budget is for the private members, and must not change what the others train.
    let public = RunConfig { privacy: train::PrivacyConfig::OFF, ..config.clone() };
    let mut derived = derive(public, &context, &mut errors).config;
    if config.privacy.is_on() && errors.is_empty() {
        let train::Config { seq_len, batch_sequences, steps, .. } = derived.train;
        config.train =
            train::Config { seq_len, batch_sequences, steps, tokens: None, ..config.train };
        config.given.remove("train.tokens");
        config.given.extend(SETTLED_KEYS.map(str::to_owned));
        let inner_steps = with_rounds.borrow().outer.inner_steps;
        let federation = Federation { derive_rounds: &|_, _, _| inner_steps, ..federation };
        let context = Context { federation: Some(federation), ..Context::default() };
        derived = derive(config, &context, &mut errors).config;
    }
    let RunConfig { numerics, train, optim, privacy, .. } = derived;
    // A successor goes on with the mechanism that has begun the budget.
    let privacy = genesis.federation.privacy_steps.map_or(privacy, |_| genesis.privacy);
    // Only the token budget can fail here. If it stays in the file, validation rejects it.
    let tokens = genesis.train.tokens.filter(|_| !errors.is_empty());
    let train = train::Config { tokens, ..train };
    *genesis = Genesis { numerics, train, optim, privacy, ..with_rounds.into_inner() };
}

/// The outer loop of `genesis`, if its members trained as `train` says.
fn outer_loop(genesis: &Genesis, train: &train::Config) -> Option<OuterLoop> {
    let outer = genesis.outer_settings().ok()?;
    let rounds = Genesis { train: train.clone(), ..genesis.clone() }.rounds();
    Some(OuterLoop {
        inner_steps: outer.inner_steps,
        gain_alone: outer.gain(1, rounds),
        gain: outer.gain(genesis.trainers(), rounds).max(1.0),
        has_momentum: outer.has_momentum(),
        momentum_decays: genesis.outer.momentum.is_none(),
    })
}

/// With the rounds, these make the length of a run.
const SETTLED_KEYS: [&str; 3] = ["train.seq_len", "train.batch_sequences", "train.steps"];
