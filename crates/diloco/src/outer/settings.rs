//! The outer loop's settings, and the learning rates of a round.

use neuroshard_base::validation::ValidationErrors;
use neuroshard_protocol::{ClosedRound, MAX_ROUND_STEPS, RoundPlan, SchedulePosition};
use neuroshard_train::Plan;

use super::{Config, OuterRates};

/// Validated settings of the outer loop. All clusters of a job must have the same.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// Inner steps of a round (H).
    pub inner_steps: u64,
    /// Inner steps between update and outer step (tau).
    pub overlap_steps: u64,
    lr: f64,
    /// `None`: [`default_momentum`].
    momentum: Option<f64>,
}

impl Settings {
    /// Validates `config`.
    pub fn new(config: &Config) -> Result<Self, ValidationErrors> {
        let Config { inner_steps, lr, momentum, overlap_steps } = *config;
        let mut errors = ValidationErrors::new();
        errors.require_within("outer.inner_steps", inner_steps, 1..=MAX_INNER_STEPS);
        // An update must be published after the previous round has been applied.
        let why = format!("{overlap_steps} must be below outer.inner_steps = {inner_steps}");
        errors.require(overlap_steps < inner_steps.max(1), "outer.overlap_steps", why);
        errors.require_positive("outer.lr", lr);
        if let Some(momentum) = momentum.filter(|it| !(0.0..1.0).contains(it)) {
            errors.push("outer.momentum", format!("{momentum} is not in [0, 1)"));
        }
        errors.into_result()?;
        Ok(Self { inner_steps, overlap_steps, lr, momentum })
    }

    /// The inner step (from 0) of a round of `steps` before which a member follows the previous
    /// outer step. An amendment may have made rounds shorter than the overlap.
    pub fn follow_step(&self, steps: u64) -> u64 {
        self.overlap_steps.min(steps - 1)
    }

    /// Whether the outer state has a momentum.
    pub fn has_momentum(&self) -> bool {
        self.momentum != Some(0.0)
    }

    /// How many times as far as the aggregate the outer step moves at its peak, for `members`
    /// equal members and a run of `rounds`: `lr / (1 - momentum)`.
    pub fn gain(&self, members: usize, rounds: u64) -> f64 {
        let weights = std::iter::repeat_n(1, members);
        let OuterRates { lr, momentum, .. } = self.peak_rates(rounds, weights);
        f64::from(lr) / (1.0 - f64::from(momentum))
    }

    /// The rates in the middle of a run of `rounds`, where the default momentum is highest.
    pub fn peak_rates(&self, rounds: u64, weights: impl IntoIterator<Item = u64>) -> OuterRates {
        self.rates(rounds / 2, rounds, weights)
    }

    /// The rates of the outer step of a closed round.
    pub fn round_rates(&self, closed: &ClosedRound) -> OuterRates {
        let weights = closed.updates.iter().map(|update| update.weight);
        let rates = self.rates(closed.plan.round, planned_rounds(&closed.plan), weights);
        OuterRates { is_coded: closed.plan.is_step_coded, ..rates }
    }

    /// The rates of the outer step of `round` (from 0) of `rounds`, whose updates have these
    /// aggregation weights. The step is not coded.
    pub fn rates(
        &self,
        round: u64,
        rounds: u64,
        weights: impl IntoIterator<Item = u64>,
    ) -> OuterRates {
        let default = || default_momentum(effective_count(weights), round, rounds);
        let momentum = self.momentum.unwrap_or_else(default) as f32;
        OuterRates { lr: self.lr as f32, momentum, is_coded: false }
    }
}

/// The length of the whole run if it continues at the pace of `plan`. It follows joins, departures
/// and amendments.
fn planned_rounds(plan: &RoundPlan) -> u64 {
    let batches_per_round = plan.schedule.batches_per_step.saturating_mul(plan.steps);
    let batches_left = plan.schedule.total_batches.saturating_sub(plan.schedule.batches_before);
    plan.round.saturating_add(batches_left.div_ceil(batches_per_round.max(1)))
}

/// The outer momentum mu for `members` equal members, in `round` of a run of `rounds`.
///
/// The mean of more updates has less noise, and so allows a longer step. A learning rate much above
/// 1 is unstable along the directions in which members converge within a round. Momentum lengthens
/// the step only along the others, by 1 / (1 - mu), but delays it by as many rounds, which a short
/// run cannot afford. This gain rises linearly until the middle of the run, because the first
/// updates are large and alike, and would overshoot. Then it falls to 1, which anneals the noise
/// like a decay of the learning rate. The constants are fitted (docs/evidence/benchmarks.md).
fn default_momentum(members: f64, round: u64, rounds: u64) -> f64 {
    let peak = 0.75 * members.sqrt() * libm::cbrt(rounds as f64);
    let rounds_left = rounds.saturating_sub(round).saturating_sub(1);
    let half = rounds.max(1) as f64 / 2.0;
    let ramp = (round as f64 / half.min(MAX_RISE_ROUNDS)).min(rounds_left as f64 / half).min(1.0);
    1.0 - 1.0 / (1.0 + (peak.clamp(1.0, MAX_GAIN) - 1.0) * ramp)
}

/// The number of equal updates whose mean has as much noise as the mean with `weights`. Identities
/// with almost no weight cannot raise it.
fn effective_count(weights: impl IntoIterator<Item = u64>) -> f64 {
    let mut sum = 0.0;
    let mut squares = 0.0;
    for weight in weights {
        let weight = weight as f64;
        sum += weight;
        squares += weight * weight;
    }
    if squares > 0.0 { sum * sum / squares } else { 0.0 }
}

/// The learning rate of inner step `step` (from 0) of a round at `position`. An amended peak
/// rate scales the whole schedule.
pub fn scheduled_lr(plan: &Plan, position: &SchedulePosition, step: u64) -> f64 {
    let optim = &plan.optim;
    let steps = plan.train.steps;
    let lr = optim.learning_rate(position.schedule_step(step, steps), steps);
    position.lr.map_or(lr, |peak| lr * (peak.get() / optim.lr))
}

/// The [`lr_sum`](crate::aggregate::RoundLimits::lr_sum) of a round.
pub fn lr_sum(plan: &Plan, round: &RoundPlan) -> f64 {
    // The ledger allows no more, but the record may come from a forged archive.
    let steps = round.steps.min(MAX_ROUND_STEPS);
    let sum: f64 = (0..steps).map(|step| scheduled_lr(plan, &round.schedule, step)).sum();
    sum * plan.optim.max_lr_factor()
}

/// That of a momentum of 0.95, the largest that was measured.
const MAX_GAIN: f64 = 20.0;
/// An open-ended run plans far more rounds than it will have, and must not spend them warming up.
const MAX_RISE_ROUNDS: f64 = 500.0;
/// Anything larger must be a typo.
const MAX_INNER_STEPS: u64 = 1 << 32;

#[cfg(test)]
mod tests {
    use neuroshard_base::crypto::Hash;
    use neuroshard_train::PlanSections;

    use super::*;

    /// To one decimal.
    fn gain_of(rates: OuterRates) -> f32 {
        (10.0 / (1.0 - rates.momentum)).round() / 10.0
    }

    fn peak_gain(weights: &[u64], rounds: u64) -> f32 {
        let settings = Settings::new(&Config::default()).expect("valid");
        gain_of(settings.peak_rates(rounds, weights.iter().copied()))
    }

    #[test]
    fn the_default_momentum_grows_with_the_members_and_the_rounds() {
        assert_eq!(peak_gain(&[7], 1000), 7.5);
        assert_eq!(peak_gain(&[7; 4], 1000), 15.0);
        assert_eq!(peak_gain(&[1], 8000), 15.0);
        assert_eq!([peak_gain(&[1], 0), peak_gain(&[1], 2), peak_gain(&[], 100)], [1.0; 3]);
        assert_eq!(peak_gain(&[u64::MAX; 256], u64::MAX), 20.0);
    }

    #[test]
    fn only_the_default_momentum_ramps_up_and_down() {
        let gains = |momentum| {
            let settings = Settings::new(&Config { momentum, ..Config::default() }).unwrap();
            [0, 250, 500, 749, 999, 5000].map(|round| gain_of(settings.rates(round, 1000, [1; 4])))
        };
        assert_eq!(gains(None), [1.0, 8.0, 15.0, 8.0, 1.0, 1.0]);
        assert_eq!(gains(Some(0.5)), [2.0; 6]);
    }

    #[test]
    fn an_open_ended_run_reaches_its_peak_gain() {
        let settings = Settings::new(&Config::default()).unwrap();
        let gains = [250, 500, 5000].map(|round| gain_of(settings.rates(round, 1 << 30, [1; 4])));
        assert_eq!(gains, [10.5, 20.0, 20.0]);
    }

    #[test]
    fn members_that_join_shorten_the_run_unless_it_is_extended() {
        let rounds = |batches_per_step, total_batches| {
            let schedule =
                SchedulePosition { batches_before: 500, batches_per_step, total_batches, lr: None };
            let (first_step, size, sources, is_step_coded) = Default::default();
            planned_rounds(&RoundPlan {
                round: 50,
                first_step,
                steps: 10,
                size,
                schedule,
                sources,
                is_step_coded,
            })
        };
        assert_eq!([rounds(1, 4500), rounds(4, 4500), rounds(4, 8500)], [450, 150, 250]);
        assert_eq!([rounds(4, 501), rounds(0, 0)], [51, 50]);
    }

    #[test]
    fn identities_without_weight_do_not_raise_the_momentum() {
        let with_dust = [[1 << 40; 4].as_slice(), &[1; 60]].concat();
        assert_eq!(peak_gain(&with_dust, 1000), 15.0);
    }

    #[test]
    fn a_forged_record_sums_no_more_rates_than_the_longest_round_has() {
        let (run, model, data, numerics, parallel, train, optim, privacy) = &Default::default();
        let sections = PlanSections { run, model, data, numerics, parallel, train, optim, privacy };
        let plan = Plan::new(&sections, Hash([0; 32])).expect("valid");
        // Every step has the rate of the middle of the run.
        let schedule =
            SchedulePosition { batches_before: 1, batches_per_step: 0, total_batches: 2, lr: None };
        let sum = |steps| {
            let (round, first_step, size, sources, is_step_coded) = Default::default();
            lr_sum(
                &plan,
                &RoundPlan { round, first_step, steps, size, schedule, sources, is_step_coded },
            )
        };
        assert!(sum(MAX_ROUND_STEPS - 1) < sum(MAX_ROUND_STEPS));
        // The small excess comes first, so that a missing cap fails instead of hanging.
        for forged in [MAX_ROUND_STEPS + 1, u64::MAX] {
            assert_eq!(sum(forged), sum(MAX_ROUND_STEPS));
        }
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        let wrong = Config { inner_steps: 0, lr: f64::NAN, momentum: Some(1.0), overlap_steps: 9 };
        let wrong = Settings::new(&wrong).expect_err("every setting is invalid");
        assert_eq!(wrong.iter().len(), 4, "{wrong:?}");
        assert!(wrong.iter().all(|w| w.key.starts_with("outer.")), "{wrong:?}");
        let overlap = |overlap_steps| Config { overlap_steps, ..Config::default() };
        assert!(Settings::new(&overlap(49)).is_ok() && Settings::new(&overlap(50)).is_err());
    }
}
