//! The baselines of a federation, and the search for their hyperparameters.

use neuroshard_train::defaults::{Choices, OptimizerRules, Weights};
use neuroshard_train::{optim, train};

use super::runs::{RunKind, Runs};
use crate::genesis::{FederationConfig, Genesis};
use crate::simulate::scenario::equal_members;
use crate::simulate::{Error, Scenario};

/// A baseline: one trainer with the batches of `members` members of `federation`, for `steps`.
#[derive(Clone, Copy)]
pub(super) struct Search<'a> {
    pub federation: &'a Scenario,
    pub members: usize,
    pub steps: u64,
    pub seed: u64,
}

/// How a baseline departs from the defaults of `neuroshard train`.
#[derive(Clone, Copy)]
pub(super) struct Recipe {
    /// The learning rate is the default times 2 to this power.
    lr_exponent: i32,
    /// Whether the weight decay and the betas are tuned as for a federation.
    has_low_decay: bool,
    /// Whether the rate stays at its peak for half of the run. A federation's outer momentum peaks
    /// there, which has a similar effect.
    has_plateau: bool,
}

impl Recipe {
    /// The learning rate in units of the default.
    pub fn lr_factor(self) -> f64 {
        libm::ldexp(1.0, self.lr_exponent)
    }
}

impl Search<'_> {
    pub fn kind(&self) -> RunKind {
        if self.members == 1 { RunKind::Alone } else { RunKind::Synchronous }
    }

    /// The baseline with `recipe`. It has the federation's model, data and optimizer, and a
    /// learning rate that decays to zero. The outer loop does not enter, so that its variants share
    /// their baselines.
    pub fn scenario(&self, recipe: Recipe) -> Result<Scenario, Error> {
        let federation = &self.federation.genesis;
        let train = train::Config { steps: self.steps, stop_after: 0, ..federation.train.clone() };
        let rules = OptimizerRules {
            dims: federation.model.dims()?,
            grows_to: None,
            batch_tokens: train.batch_tokens().saturating_mul(self.members as u64),
            steps: self.steps,
            shortness: 0.0,
            is_private: false,
            weights: Weights::Loaded,
            outer: None,
        };
        let weight_decay = optim::Config::default().weight_decay;
        let mut optim = optim::Config {
            weight_decay,
            decay_steps: 0,
            muon_momentum: None,
            ..federation.optim.clone()
        };
        rules.apply(&mut optim, &mut Choices::new(KEPT_KEYS.map(String::from).into()));
        optim.lr *= recipe.lr_factor();
        if recipe.has_plateau {
            optim.schedule = optim::Schedule::Wsd;
            optim.decay_steps = self.steps / 2;
        }
        if recipe.has_low_decay {
            optim.weight_decay = LOW_WEIGHT_DECAY;
            optim.betas[0] = LOW_BETA1;
        }
        let genesis = Genesis {
            federation: FederationConfig { seed: self.seed, ..FederationConfig::default() },
            model: federation.model.clone(),
            data: federation.data.clone(),
            numerics: federation.numerics.clone(),
            parallel: federation.parallel.clone(),
            train,
            optim,
            members: equal_members(self.members),
            ..Genesis::default()
        };
        Ok(Scenario {
            genesis,
            faulty: None,
            has_places: false,
            is_synchronous: true,
            eval_every: 0,
            audit_overhead: 0.0,
        })
    }

    /// The best recipe of a coordinate search: weight decay and betas, learning rate, schedule.
    pub fn best_recipe(&self, runs: &mut Runs<'_>) -> Result<Recipe, Error> {
        let default = Recipe { lr_exponent: 0, has_low_decay: false, has_plateau: false };
        let start = self.better(runs, default, Recipe { has_low_decay: true, ..default })?;
        self.retune(runs, start)
    }

    /// `start`, with the best learning rate and then the better schedule for this baseline.
    pub fn retune(&self, runs: &mut Runs<'_>, start: Recipe) -> Result<Recipe, Error> {
        let tuned = self.best_lr(runs, start)?;
        self.better(runs, tuned, Recipe { has_plateau: !tuned.has_plateau, ..tuned })
    }

    fn better(&self, runs: &mut Runs<'_>, first: Recipe, second: Recipe) -> Result<Recipe, Error> {
        Ok(if self.loss(runs, second)? < self.loss(runs, first)? { second } else { first })
    }

    /// `start`, with a learning rate that neither halving nor doubling improves.
    fn best_lr(&self, runs: &mut Runs<'_>, start: Recipe) -> Result<Recipe, Error> {
        let lower = self.lower_lr(runs, start)?;
        if lower.lr_exponent < start.lr_exponent { Ok(lower) } else { self.descend(runs, start, 1) }
    }

    /// `start`, with a learning rate that halving does not improve. That is enough after a shorter
    /// run was tuned, because the best rate falls with the length.
    pub fn lower_lr(&self, runs: &mut Runs<'_>, start: Recipe) -> Result<Recipe, Error> {
        self.descend(runs, start, -1)
    }

    /// Adds `direction` to the exponent of the learning rate while that lowers the loss.
    fn descend(&self, runs: &mut Runs<'_>, start: Recipe, direction: i32) -> Result<Recipe, Error> {
        let mut best = start;
        let mut lowest = self.loss(runs, best)?;
        for _ in 0..MAX_LR_CHANGES {
            let next = Recipe { lr_exponent: best.lr_exponent + direction, ..best };
            let loss = self.loss(runs, next)?;
            if loss >= lowest && lowest.is_finite() {
                break;
            }
            best = next;
            lowest = loss;
        }
        Ok(best)
    }

    /// The final loss, which is infinite if the run diverges.
    fn loss(&self, runs: &mut Runs<'_>, recipe: Recipe) -> Result<f64, Error> {
        match runs.run(self.kind(), &self.scenario(recipe)?) {
            Ok(curve) => Ok(curve.final_loss()),
            Err(Error::Train(train::Error::NonFinite { .. })) => Ok(f64::INFINITY),
            Err(error) => Err(error),
        }
    }
}

/// The federation's choices that a baseline keeps. It derives the others from its own batch size
/// and length.
const KEPT_KEYS: [&str; 3] =
    ["optim.kind", "optim.query_key_lr_factor", "optim.newton_schulz_steps"];
/// A federation's defaults have a lower weight decay and beta1 than one trainer's. Small models
/// gain from both even alone, so the baselines may have them too.
const LOW_WEIGHT_DECAY: f64 = 0.025;
const LOW_BETA1: f64 = 0.5;
const MAX_LR_CHANGES: usize = 6;
