//! Estimates how long runs will take.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Point;
use super::worker::{Datasets, simulate};
use crate::ops::Kernels;
use crate::simulate::Error;
use crate::simulate::scenario::{ClusterGroup, ObjectiveKind, Scenario};
use crate::train::StopSignal;

/// The measured speed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Cost {
    /// Seconds for a unit of [`work`].
    unit_s: f64,
}

impl Cost {
    /// Measures the first round of one cluster of `point`, or only its first steps if the round is
    /// long.
    pub fn measure(point: &Point, kernels: &Arc<dyn Kernels>) -> Result<Self, Error> {
        let mut scenario = point.scenario.clone();
        scenario.outer.inner_steps = scenario.outer.inner_steps.min(STEPS);
        scenario.outer.fragments = 1;
        scenario.outer.overlap_steps = 0;
        scenario.train.stop_after = scenario.outer.inner_steps;
        scenario.train.steps = scenario.train.steps.max(scenario.train.stop_after);
        scenario.train.eval_sequences = scenario.train.eval_sequences.min(1);
        scenario.scenario.eval_every = 0;
        // The steps of all clusters take the same time.
        scenario.clusters = vec![ClusterGroup::default()];
        let dataset = Datasets::default().open(&scenario)?;
        let begun = Instant::now();
        simulate(&scenario, dataset, kernels, &StopSignal::new(), &mut |_| Ok(()))?;
        Ok(Self { unit_s: begun.elapsed().as_secs_f64() / work(&scenario) })
    }

    /// The time for `points` on `jobs` workers.
    pub fn estimate(&self, points: &[Point], jobs: usize) -> Duration {
        let work: f64 = points.iter().map(|point| work(&point.scenario)).sum();
        let seconds = work * self.unit_s / jobs.clamp(1, points.len().max(1)) as f64;
        Duration::from_secs_f64(seconds.min(1e12))
    }
}

/// FLOPs of a scenario, or an equivalent number for toys.
fn work(scenario: &Scenario) -> f64 {
    let clusters = scenario.members().count() as f64;
    let (steps, train) = (scenario.steps() as f64, &scenario.train);
    let exchanges = (steps / scenario.outer.inner_steps.max(1) as f64).max(1.0);
    if scenario.scenario.objective == ObjectiveKind::Toy {
        return (clusters * steps + clusters * exchanges) * scenario.toy.parameters as f64;
    }
    // A model that grows costs more from then on.
    let (first, last) = (scenario.flops_per_token(0), scenario.flops_per_token(scenario.steps()));
    let before = (scenario.growth.at_step as f64 / steps.max(1.0)).min(1.0);
    let per_token = before * first + (1.0 - before) * last;
    let every = scenario.scenario.eval_every as f64;
    let evaluations = 2.0 + if every > 0.0 { (exchanges / every).floor() } else { 0.0 };
    // Forward alone is a third of a training step.
    let held_out = evaluations * train.eval_sequences as f64 * train.seq_len as f64 / 3.0;
    let tokens = clusters * steps * scenario.tokens_per_step() as f64 + held_out;
    tokens * per_token
}

/// The most inner steps that are measured.
const STEPS: u64 = 4;
