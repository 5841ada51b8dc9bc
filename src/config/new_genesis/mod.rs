//! The settings of a new federation. Its defaults are written to its genesis file, so they never
//! change later.

mod rounds;

use std::cell::RefCell;
use std::collections::BTreeSet;

use neuroshard_base::validation::ValidationErrors;
use neuroshard_diloco::genesis::{Genesis, SlowestMember};
use neuroshard_train::defaults::OuterLoop;
use neuroshard_train::train;

use super::defaults::{Context, Federation, derive};
use super::genesis_file::GenesisFile;
use super::{Error, RunConfig};

/// Like [`load_genesis`](super::load_genesis), for a new federation: the keys that are not set are
/// derived, as for a run.
pub fn load_new_genesis(file: &GenesisFile, overrides: &[String]) -> Result<Genesis, Error> {
    load_new_genesis_for(file, overrides, Founding::default())
}

/// What the defaults of a federation depend on, besides its settings.
#[derive(Clone, Copy, Debug)]
pub struct Founding {
    /// The member that the rounds are fitted to.
    pub slowest: SlowestMember,
    /// The number of rounds if the length of the run is not set.
    pub rounds: u64,
}

impl Default for Founding {
    fn default() -> Self {
        Self { slowest: SlowestMember::default(), rounds: 1000 }
    }
}

/// Like [`load_new_genesis`], for other members or another default length.
pub fn load_new_genesis_for(
    file: &GenesisFile,
    overrides: &[String],
    founding: Founding,
) -> Result<Genesis, Error> {
    file.load(overrides, |table, _, given| {
        let mut genesis = table.try_into()?;
        complete(&mut genesis, given, founding);
        Ok(genesis)
    })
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
        grows_to: sizes.into_iter().skip(1).next_back(),
        outer_loop: &|train| outer_loop(&with_rounds.borrow(), train),
    };
    let config = RunConfig {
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
    let RunConfig { numerics, train, optim, privacy, .. } =
        derive(config, &context, &mut errors).config;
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
