//! Derived defaults of a new federation. They are written to its genesis file, so they never change
//! later.

use std::collections::BTreeSet;

use neuroshard_diloco::genesis::Genesis;
use neuroshard_train::optim::{InnerOptimizer, best_batch_tokens, two_digits};

use super::Error;
use super::genesis::GENESIS_SECTIONS;
use super::open_settings::{MAX_TOKENS, batch_sequences_near};
use super::scenario::ScenarioFile;

/// Like [`load_genesis`](super::load_genesis), for a new federation: unset keys are tuned to its
/// job.
pub fn load_new_genesis(file: &ScenarioFile, overrides: &[String]) -> Result<Genesis, Error> {
    let fit = |genesis: &mut Genesis, given: &BTreeSet<String>| {
        if let Ok(dims) = genesis.model.dims() {
            genesis.train.fit_to_model(&dims, |key| given.contains(key));
        }
        if !given.contains("train.batch_sequences") {
            let batch = genesis.train.batch_sequences;
            let shards = genesis.parallel.shards;
            genesis.train.batch_sequences = batch.checked_next_multiple_of(shards).unwrap_or(batch);
        }
        fit_length(genesis, given, DEFAULT_ROUNDS);
        fit_overlap(genesis, given);
        fit_optimizer(genesis, given);
    };
    file.load(overrides, GENESIS_SECTIONS, fit, Genesis::validate)
}

/// Like [`load_new_genesis`], but only the profile and the length are derived: by default
/// `rounds`.
pub fn load_untuned_genesis(
    file: &ScenarioFile,
    overrides: &[String],
    rounds: u64,
) -> Result<Genesis, Error> {
    let fit = |genesis: &mut Genesis, given: &BTreeSet<String>| {
        fit_length(genesis, given, rounds);
    };
    file.load(overrides, GENESIS_SECTIONS, fit, Genesis::validate)
}

/// Sets `train.steps` to `rounds`, or to `train.tokens` in whole rounds of the initial members. If
/// that key remains, validation rejects it.
fn fit_length(genesis: &mut Genesis, given: &BTreeSet<String>, mut rounds: u64) {
    if given.contains("train.steps") {
        return;
    }
    let batches = genesis.total_weight().max(1) as f64;
    let train = &mut genesis.train;
    let inner_steps = genesis.outer.inner_steps;
    if let Some(tokens) = train.tokens.take_if(|tokens| (1.0..=MAX_TOKENS).contains(tokens)) {
        if !given.contains("train.batch_sequences") {
            train.batch_sequences =
                batch_sequences_near(best_batch_tokens(tokens) / batches, train);
        }
        let of_step = batches * train.batch_sequences as f64 * train.seq_len as f64;
        rounds = (tokens / (of_step * inner_steps as f64).max(1.0)).ceil() as u64;
    }
    train.steps = inner_steps.saturating_mul(rounds);
}

fn fit_overlap(genesis: &mut Genesis, given: &BTreeSet<String>) {
    if !given.contains("outer.overlap_steps") {
        genesis.outer.overlap_steps = genesis.outer.inner_steps / 10;
    }
}

/// Starts from the defaults of one trainer with a member's batch, and adapts them to the outer
/// momentum (docs/results/speedup.md).
fn fit_optimizer(genesis: &mut Genesis, given: &BTreeSet<String>) {
    let (Ok(dims), Ok(outer)) = (genesis.model.dims(), genesis.outer_settings()) else { return };
    if genesis.privacy.is_on() && dims.lora.is_none() {
        return;
    }
    let is_open = |key: &str| !given.contains(&format!("optim.{key}"));
    let grows_to =
        genesis.model_sizes().ok().and_then(|sizes| sizes.into_iter().skip(1).next_back());
    let mut optim = genesis.optim.fitted(genesis.train.extent(&dims, grows_to), is_open);
    let is_muon = optim.kind == InnerOptimizer::Muon;
    if is_open("lr") && is_muon {
        // The gain of one member offsets the inner rate. More members then get longer outer steps,
        // as a synchronous trainer with more data gets a higher rate.
        let factor = (MUON_GAIN / outer.gain(1, genesis.rounds())).min(1.0);
        let factor = factor * long_round_factor(outer.inner_steps);
        optim.lr = two_digits(optim.lr * factor);
        if is_open("min_lr") {
            optim.min_lr *= factor;
        }
    }
    let gain = outer.gain(genesis.trainers(), genesis.rounds()).max(1.0);
    if is_open("min_lr") && genesis.outer.momentum.is_none() {
        // The default momentum decays, which does most of the annealing.
        optim.min_lr = two_digits(optim.lr * FINAL_LR_SHARE * (1.0 - 1.0 / gain));
    }
    if is_open("weight_decay") {
        // All members decay alike, so the outer step amplifies the decay in full.
        optim.weight_decay = two_digits(optim.weight_decay / gain);
    }
    if is_open("betas") && outer.has_momentum() {
        optim.betas[0] = BETA1;
    }
    if is_open("muon_momentum") && is_muon && outer.has_momentum() {
        optim.muon_momentum = Some(MUON_MOMENTUM);
    }
    genesis.optim = optim;
}

/// Lowers Muon's rate in rounds of more than 50 steps, so that members drift no further apart in
/// one. It is fitted at 200 steps (docs/results/speedup.md), and not extrapolated beyond 800.
fn long_round_factor(inner_steps: u64) -> f64 {
    (50.0 / inner_steps.clamp(50, 800) as f64).sqrt()
}

/// The number of rounds if the length of the run is not set.
const DEFAULT_ROUNDS: u64 = 1000;
/// The best product of a single member's peak gain and Muon's rate, in units of the default.
const MUON_GAIN: f64 = 2.0;
/// The final learning rate of a run with a high gain, relative to the peak.
const FINAL_LR_SHARE: f64 = 0.35;
/// The outer momentum already smooths the steps, and a second long delay makes them oscillate.
const BETA1: f64 = 0.5;
const MUON_MOMENTUM: f64 = 0.92;
