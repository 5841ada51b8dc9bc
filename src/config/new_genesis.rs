//! The settings of a new federation. Its defaults are written to its genesis file, so they never
//! change later.

use std::collections::BTreeSet;

use neuroshard_base::validation::ValidationErrors;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_train::defaults::OuterLoop;
use neuroshard_train::train;

use super::defaults::{Context, Federation, derive};
use super::genesis::GENESIS_SECTIONS;
use super::genesis_file::GenesisFile;
use super::{Error, RunConfig};

/// Like [`load_genesis`](super::load_genesis), for a new federation: the keys that are not set are
/// derived, as for a run.
pub fn load_new_genesis(file: &GenesisFile, overrides: &[String]) -> Result<Genesis, Error> {
    load_new_genesis_with_rounds(file, overrides, DEFAULT_ROUNDS)
}

/// Like [`load_new_genesis`], with another default length.
pub fn load_new_genesis_with_rounds(
    file: &GenesisFile,
    overrides: &[String],
    rounds: u64,
) -> Result<Genesis, Error> {
    let complete =
        |genesis: &mut Genesis, given: &BTreeSet<String>| complete(genesis, given, rounds);
    file.load(overrides, GENESIS_SECTIONS, complete, Genesis::validate)
}

/// Derives the tables that a genesis file shares with a run, and the overlap of its rounds.
fn complete(genesis: &mut Genesis, given: &BTreeSet<String>, rounds: u64) {
    if !given.contains("outer.overlap_steps") {
        genesis.outer.overlap_steps = genesis.outer.inner_steps / 10;
    }
    let sizes = genesis.model_sizes().unwrap_or_default();
    let federation = Federation {
        batches: genesis.total_shares(),
        inner_steps: genesis.outer.inner_steps,
        rounds,
        grows_to: sizes.into_iter().skip(1).next_back(),
        outer_loop: &|train| outer_loop(genesis, train),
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
    let RunConfig { numerics, train, optim, .. } = derive(config, &context, &mut errors).config;
    // Only the token budget can fail here. If it stays in the file, validation rejects it.
    let tokens = genesis.train.tokens.filter(|_| !errors.is_empty());
    genesis.numerics = numerics;
    genesis.train = train::Config { tokens, ..train };
    genesis.optim = optim;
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

/// The number of rounds if the length of the run is not set.
const DEFAULT_ROUNDS: u64 = 1000;
