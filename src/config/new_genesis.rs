//! Derived defaults of a new federation. They are written to its genesis file, so they never change
//! later.

use std::collections::BTreeSet;

use super::Error;
use super::genesis::GENESIS_SECTIONS;
use super::open_settings::{MAX_TOKENS, batch_sequences_near};
use super::scenario::ScenarioFile;
use crate::codec::CodecKind;
use crate::diloco::Settings;
use crate::genesis::{Genesis, MIN_OVERLAP_ROUND};
use crate::optim;
use crate::optim::{InnerOptimizer, Schedule, best_batch_tokens};

/// Like [`load_genesis`](super::load_genesis), for a new federation: unset keys are tuned to its
/// job.
pub fn load_new_genesis(file: &ScenarioFile, overrides: &[String]) -> Result<Genesis, Error> {
    let fit = |genesis: &mut Genesis, given: &BTreeSet<String>| {
        if let Ok(dims) = genesis.model.dims() {
            genesis.train.fit_to_model(&dims, |key| given.contains(key));
        }
        if !given.contains("train.batch_sequences") {
            let (batch, shards) = (genesis.train.batch_sequences, genesis.parallel.shards);
            genesis.train.batch_sequences = batch.checked_next_multiple_of(shards).unwrap_or(batch);
        }
        fit_length(genesis, given, DEFAULT_ROUNDS);
        fit_outer_loop(genesis, given);
        fit_optimizer(genesis, given);
    };
    file.load(overrides, GENESIS_SECTIONS, fit, Genesis::validate)
}

/// Like [`load_new_genesis`], but only the length of the run is derived: by default `rounds`.
pub fn load_untuned_genesis(
    file: &ScenarioFile,
    overrides: &[String],
    rounds: u64,
) -> Result<Genesis, Error> {
    let fit = |genesis: &mut Genesis, given: &BTreeSet<String>| fit_length(genesis, given, rounds);
    file.load(overrides, GENESIS_SECTIONS, fit, Genesis::validate)
}

/// Sets `train.steps` to `rounds`, or to `train.tokens` in whole rounds of the initial members. If
/// that key remains, validation rejects it.
fn fit_length(genesis: &mut Genesis, given: &BTreeSet<String>, mut rounds: u64) {
    if given.contains("train.steps") {
        return;
    }
    let (train, inner_steps) = (&mut genesis.train, genesis.outer.inner_steps);
    if let Some(tokens) = train.tokens.take_if(|tokens| (1.0..=MAX_TOKENS).contains(tokens)) {
        let members = genesis.members.len().max(1) as f64;
        if !given.contains("train.batch_sequences") {
            train.batch_sequences =
                batch_sequences_near(best_batch_tokens(tokens) / members, train);
        }
        let of_step = members * train.batch_sequences as f64 * train.seq_len as f64;
        rounds = (tokens / (of_step * inner_steps as f64).max(1.0)).ceil() as u64;
    }
    train.steps = inner_steps.saturating_mul(rounds);
}

/// The published settings are for many rounds.
fn fit_outer_loop(genesis: &mut Genesis, given: &BTreeSet<String>) {
    let rounds = genesis.train.steps / genesis.outer.inner_steps.max(1);
    // Only `top_k` reads `codec.k`.
    if given.contains("codec.k") && !given.contains("codec.kind") {
        genesis.codec.kind = CodecKind::TopK;
    }
    let has_momentum = genesis.outer_settings().is_ok_and(|published| published.momentum > 0.0);
    let span_steps = genesis.span_rounds().saturating_mul(genesis.outer.inner_steps);
    let (may_grow, outer) = (genesis.max_growths() > 0, &mut genesis.outer);
    if !given.contains("outer.overlap_steps") && !may_grow && outer.inner_steps >= MIN_OVERLAP_ROUND
    {
        outer.overlap_steps = outer.inner_steps / 10;
    }
    if !given.contains("outer.restart_ramp_steps") {
        // The default is a fifth of the default span (docs/results/diloco.md).
        outer.restart_ramp_steps = outer.restart_ramp_steps.min(span_steps.div_ceil(5));
    }
    if rounds < MOMENTUM_ROUNDS && has_momentum && outer.momentum.is_none() && outer.lr.is_none() {
        (outer.momentum, outer.lr) = (Some(0.5), Some(0.8));
    }
}

fn fit_optimizer(genesis: &mut Genesis, given: &BTreeSet<String>) {
    let Ok(dims) = genesis.model.dims() else { return };
    if genesis.privacy.is_on() {
        return;
    }
    let is_open = |key: &str| !given.contains(&format!("optim.{key}"));
    let grows_to =
        genesis.model_sizes().ok().and_then(|sizes| sizes.into_iter().skip(1).next_back());
    let mut extent = genesis.train.extent(&dims, grows_to);
    let mut optim = genesis.optim.fitted(extent, is_open);
    if optim.kind == InnerOptimizer::Muon && averages_often(genesis) {
        // They learn almost like one trainer on all their tokens. But their steps partly cancel in
        // the mean, so the outer step is longer. Their weight decay does not cancel
        // (docs/results/diloco.md).
        let members = genesis.members.len().clamp(1, MEASURED_MEMBERS);
        extent.batch_tokens = extent.batch_tokens.saturating_mul(members as u64);
        // Each member has its own moments.
        optim = optim::Config { betas: optim.betas, ..genesis.optim.fitted(extent, is_open) };
        if is_open("weight_decay") {
            optim.weight_decay /= members as f64;
        }
        let has_overlap = genesis.outer.overlap_steps > 0;
        let is_new = !optim::Config::is_resolved(is_open);
        if genesis.outer.lr.is_none() && is_new && !has_overlap && members > 1 {
            genesis.outer.lr = Some(OUTER_LR[members - 2]);
        }
    }
    if is_open("min_lr") {
        // Clusters that average their weights need some learning rate until the end
        // (docs/results/diloco.md).
        optim.min_lr = optim.lr / if optim.schedule == Schedule::Wsd { 4.0 } else { 10.0 };
    }
    genesis.optim = optim;
}

/// Whether the members average all their weights after a few steps, without outer momentum.
fn averages_often(genesis: &Genesis) -> bool {
    let is_short = |outer: Settings| outer.momentum == 0.0 && outer.inner_steps < SHORT_ROUND_STEPS;
    genesis.codec.kind != CodecKind::TopK && genesis.outer_settings().is_ok_and(is_short)
}

/// Short rounds have fewer steps.
const SHORT_ROUND_STEPS: u64 = 30;
/// Larger federations use the settings for this size, the largest one measured.
const MEASURED_MEMBERS: usize = 8;
/// For two members and more: the fourth root of their number (docs/results/diloco.md).
const OUTER_LR: [f64; MEASURED_MEMBERS - 1] = [1.2, 1.3, 1.4, 1.5, 1.6, 1.6, 1.7];
/// The number of rounds if the length of the run is not set.
const DEFAULT_ROUNDS: u64 = 1000;
/// An outer momentum of 0.9 costs 6% of the loss in 20 rounds, and 1% in 80
/// (docs/results/diloco.md).
const MOMENTUM_ROUNDS: u64 = 100;
