//! The outer loop's settings, with defaults resolved.

use serde::Serialize;

use super::{Config, Optimizer};
use crate::codec::{CHUNK, Codec, Codes, Support};
use crate::protocol::{ExchangePlan, MAX_EXCHANGE_STEPS, SchedulePosition};
use crate::train::Plan;
use crate::validation::ValidationErrors;

/// Validated settings of the outer loop. All clusters of a job must have the same.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Settings {
    /// Inner steps of a round (H).
    pub inner_steps: u64,
    /// The outer optimizer.
    pub optimizer: Optimizer,
    /// Outer learning rate (eta).
    pub lr: f64,
    /// Outer momentum (mu); 0 without one.
    pub momentum: f64,
    /// Decay of residuals.
    pub residual_decay: f64,
    /// Fragments (P).
    pub fragments: usize,
    /// Inner steps between update and outer step (tau).
    pub overlap_steps: u64,
    /// Length of AdamW's learning-rate ramp at the start of a span.
    pub restart_ramp_steps: u64,
}

impl Settings {
    /// The factor of AdamW's learning rate after `done` inner steps, in a span that began after
    /// `first`. A span at the very start of the run has no ramp: the schedule's warm-up covers it.
    pub fn ramp(&self, first: u64, done: u64) -> f64 {
        let (step, length) = (done.saturating_sub(first) + 1, self.restart_ramp_steps);
        if first == 0 || step >= length { 1.0 } else { step as f64 / length as f64 }
    }

    /// The inner step (from 0) of an exchange of `steps` before which a member follows the previous
    /// outer step. An amendment may have made exchanges shorter than the overlap.
    pub fn follow_step(&self, steps: u64) -> u64 {
        self.overlap_steps.min(steps - 1)
    }

    /// Resolves and validates `config` for `peers` clusters that encode their updates with `codec`,
    /// and a model of `layers` blocks.
    ///
    /// Unset values take the published defaults:
    ///
    /// | updates | H | optimizer | lr | momentum | source |
    /// |---|---|---|---|---|---|
    /// | sparse | any | `sgd` | 1 | 0 | SparseLoCo (arXiv:2508.15706) |
    /// | dense | below 30 | `sgd` | 1 | 0 | momentum costs loss at short H (see below) |
    /// | dense | 30 to 299 | `nesterov` | see below | 0.9 | scaling laws (arXiv:2503.09799) |
    /// | dense | 300+ | `nesterov` | 0.7 | 0.9 | DiLoCo (arXiv:2311.08105) |
    /// | dense, P > 1 | 30+ | `nesterov` | 0.4 | 0.9 | Streaming DiLoCo (arXiv:2501.18512) |
    ///
    /// For H of 30 to 299, lr is 0.5 with one cluster, 0.6 with 2 to 7, and 0.8 with more.
    /// With momentum mu and correlation rho of successive aggregates, steps gain a factor
    /// 1 + mu / (1 - mu·rho): at short H aggregates are alike, and 0.9 overshoots.
    pub fn new(
        config: &Config,
        peers: u64,
        codec: &dyn Codec,
        layers: usize,
    ) -> Result<Self, ValidationErrors> {
        let published = published(config, peers, is_sparse(codec));
        let optimizer = match (config.optimizer, config.momentum) {
            (Some(optimizer), _) => optimizer,
            (None, Some(0.0)) => Optimizer::Sgd,
            (None, Some(_)) if published.0 == Optimizer::Sgd => Optimizer::Nesterov,
            (None, _) => published.0,
        };
        let momentum = match optimizer {
            Optimizer::Sgd => 0.0,
            _ if published.2 == 0.0 => 0.9,
            _ => published.2,
        };
        let settings = Self {
            inner_steps: config.inner_steps,
            optimizer,
            lr: config.lr.unwrap_or(published.1),
            momentum: config.momentum.unwrap_or(momentum),
            residual_decay: config.residual_decay,
            fragments: config.fragments,
            overlap_steps: config.overlap_steps,
            restart_ramp_steps: config.restart_ramp_steps,
        };
        settings.validate(layers)?;
        Ok(settings)
    }

    /// Whether the outer state has a momentum.
    pub fn has_momentum(&self) -> bool {
        self.optimizer != Optimizer::Sgd
    }

    /// The [`lr_sum`](crate::aggregate::RoundLimits::lr_sum) of the round that ends with an
    /// exchange. With several fragments it began in earlier exchanges; their rates are
    /// extrapolated, so that one record suffices.
    pub fn lr_sum(&self, plan: &Plan, exchange: &ExchangePlan) -> f64 {
        let earlier = exchange.round_steps.saturating_sub(exchange.steps).min(exchange.first_step);
        let SchedulePosition { batches_before, batches_per_step, .. } = exchange.schedule;
        let batches_before =
            batches_before.saturating_sub(earlier.saturating_mul(batches_per_step));
        let round = SchedulePosition { batches_before, ..exchange.schedule };
        // The ledger allows no more, but the record may come from a forged archive.
        let most = MAX_EXCHANGE_STEPS.saturating_mul(self.fragments as u64);
        let steps = (earlier + exchange.steps).min(exchange.round_steps).min(most);
        let sum: f64 = (0..steps).map(|step| scheduled_lr(plan, &round, step)).sum();
        sum * plan.optim.max_lr_factor()
    }

    /// Inner steps before an exchange. Fragment p of P is sent in exchange `round·P + p`, so the
    /// fragments are spread evenly over a round (arXiv:2501.18512, algorithm 2).
    pub fn first_step(&self, exchange: u64) -> u64 {
        let steps = u128::from(exchange) * u128::from(self.inner_steps);
        u64::try_from(steps / self.fragments as u128).unwrap_or(u64::MAX)
    }

    fn validate(&self, layers: usize) -> Result<(), ValidationErrors> {
        let mut errors = ValidationErrors::new();
        let (steps, parts, tau) = (self.inner_steps, self.fragments, self.overlap_steps);
        errors.require_within("outer.inner_steps", steps, 1..=MAX_INNER_STEPS);
        let most = layers.max(1).min(steps.clamp(1, MAX_INNER_STEPS) as usize);
        let why = format!(
            "{parts} is not within 1..={most}: each needs a layer, and an inner step of its own"
        );
        errors.require((1..=most).contains(&parts), "outer.fragments", why);
        // An update must be published after the previous exchange has been applied.
        let shortest = (steps / parts.max(1) as u64).max(1);
        let why = format!("{tau} is not below outer.inner_steps / outer.fragments = {shortest}");
        errors.require(tau < shortest, "outer.overlap_steps", why);
        errors.require_positive("outer.lr", self.lr);
        let Self { optimizer, momentum, residual_decay: decay, .. } = *self;
        let why = format!("{momentum} is not in [0, 1)");
        errors.require((0.0..1.0).contains(&momentum), "outer.momentum", why);
        let why = format!(
            "sgd has none, but {momentum} was asked for; set outer.optimizer = \"nesterov\" or \
             \"heavy_ball\""
        );
        errors.require(optimizer != Optimizer::Sgd || momentum == 0.0, "outer.momentum", why);
        let why = format!("{decay} is not in [0, 1]");
        errors.require((0.0..=1.0).contains(&decay), "outer.residual_decay", why);
        errors.into_result()
    }
}

/// The learning rate of inner step `step` (from 0) of an exchange at `position`. An amended peak
/// rate scales the whole schedule.
pub fn scheduled_lr(plan: &Plan, position: &SchedulePosition, step: u64) -> f64 {
    let (optim, steps) = (&plan.optim, plan.train.steps);
    let lr = optim.learning_rate(position.schedule_step(step, steps), steps);
    position.lr.map_or(lr, |peak| lr * (peak.get() / optim.lr))
}

fn published(config: &Config, peers: u64, is_sparse: bool) -> (Optimizer, f64, f64) {
    match (config.inner_steps, config.fragments) {
        _ if is_sparse => (Optimizer::Sgd, 1.0, 0.0),
        (..30, _) => (Optimizer::Sgd, 1.0, 0.0),
        (_, 2..) => (Optimizer::Nesterov, 0.4, 0.9),
        (30..300, _) => match peers {
            ..=1 => (Optimizer::Nesterov, 0.5, 0.9),
            2..8 => (Optimizer::Nesterov, 0.6, 0.9),
            8.. => (Optimizer::Nesterov, 0.8, 0.9),
        },
        (300.., _) => (Optimizer::Nesterov, 0.7, 0.9),
    }
}

/// Whether a codec is sparse, found by encoding a chunk of distinct values.
fn is_sparse(codec: &dyn Codec) -> bool {
    let probe: Vec<f32> = (1..=CHUNK).map(|i| i as f32).collect();
    let mut codes = Codes::default();
    codec.encode(&probe, &mut codes, &mut Vec::new());
    codes.chunks().any(|chunk| matches!(chunk.support, Support::Sparse(_)))
}

/// Anything larger must be a typo.
const MAX_INNER_STEPS: u64 = 1 << 32;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;
    use crate::crypto::Hash;
    use crate::train::PlanSections;

    fn settings(
        change: impl FnOnce(&mut Config),
        peers: u64,
    ) -> Result<Settings, ValidationErrors> {
        let mut config = Config::default();
        change(&mut config);
        let codec = codec::Config { kind: codec::CodecKind::F32, ..Default::default() };
        Settings::new(&config, peers, codec.codec().expect("a codec").as_ref(), 4)
    }

    #[test]
    fn what_is_left_open_is_as_published() {
        let of = |steps, peers| {
            let s = settings(|c| c.inner_steps = steps, peers).expect("valid");
            (s.optimizer, s.lr, s.momentum)
        };
        assert_eq!(of(1, 4), (Optimizer::Sgd, 1.0, 0.0));
        assert_eq!(of(50, 1), (Optimizer::Nesterov, 0.5, 0.9));
        assert_eq!(of(50, 4), (Optimizer::Nesterov, 0.6, 0.9));
        assert_eq!(of(50, 8), (Optimizer::Nesterov, 0.8, 0.9));
        assert_eq!(of(500, 8), (Optimizer::Nesterov, 0.7, 0.9));
        let streaming = settings(|c| c.fragments = 2, 4).expect("valid");
        assert_eq!((streaming.lr, streaming.momentum), (0.4, 0.9));
    }

    #[test]
    fn fragments_are_spread_over_the_round() {
        let s = settings(|c| (c.inner_steps, c.fragments) = (10, 3), 4).expect("valid");
        assert_eq!([0, 1, 2, 3, 14].map(|x| s.first_step(x)), [0, 3, 6, 10, 46]);
        assert_eq!(s.first_step(u64::MAX), u64::MAX);
    }

    #[test]
    fn a_forged_record_sums_no_more_rates_than_the_longest_round_has() {
        let (run, model, data, numerics, parallel, train, optim, privacy) = &Default::default();
        let sections = PlanSections { run, model, data, numerics, parallel, train, optim, privacy };
        let plan = Plan::new(&sections, Hash([0; 32])).expect("valid");
        let s = settings(|c| c.fragments = 2, 4).expect("valid");
        // Every step has the rate of the middle of the run.
        let schedule =
            SchedulePosition { batches_before: 1, batches_per_step: 0, total_batches: 2, lr: None };
        let sum = |first_step, steps, round_steps| {
            let (exchange, size, sources) = Default::default();
            let record =
                ExchangePlan { exchange, first_step, steps, size, schedule, round_steps, sources };
            s.lr_sum(&plan, &record)
        };
        let most = 2 * MAX_EXCHANGE_STEPS;
        assert!(sum(most, 1, most - 1) < sum(most, 1, most));
        // The small excess comes first, so that a missing cap fails instead of hanging.
        for forged in [most + 1, u64::MAX] {
            assert_eq!([sum(forged, 1, forged), sum(0, forged, forged)], [sum(most, 1, most); 2]);
        }
    }

    #[test]
    fn what_is_set_wins() {
        let s = settings(|c| c.momentum = Some(0.0), 4).expect("valid");
        assert_eq!((s.optimizer, s.lr), (Optimizer::Sgd, 0.6));
        let s = settings(|c| c.optimizer = Some(Optimizer::Sgd), 4).expect("valid");
        assert_eq!(s.momentum, 0.0);
        let momentum = |c: &mut Config| (c.inner_steps, c.momentum) = (5, Some(0.5));
        let s = settings(momentum, 4).expect("valid");
        assert_eq!((s.optimizer, s.momentum, s.lr), (Optimizer::Nesterov, 0.5, 1.0));
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        let wrong = settings(
            |c| {
                (c.inner_steps, c.lr, c.momentum) = (0, Some(f64::NAN), Some(1.0));
                (c.fragments, c.overlap_steps, c.residual_decay) = (5, 9, 1.5);
            },
            4,
        );
        let wrong = wrong.expect_err("all of it is wrong");
        assert_eq!(wrong.iter().len(), 6, "{wrong:?}");
        assert!(wrong.iter().all(|w| w.key.starts_with("outer.")), "{wrong:?}");
        let overlap = |tau| settings(|c| (c.fragments, c.overlap_steps) = (3, tau), 4);
        assert!(overlap(15).is_ok() && overlap(16).is_err());
        let both = |c: &mut Config| (c.optimizer, c.momentum) = (Some(Optimizer::Sgd), Some(0.5));
        assert!(settings(both, 4).is_err());
    }
}
