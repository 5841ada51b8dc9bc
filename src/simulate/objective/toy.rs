//! Toy objectives with a few hundred parameters: a quadratic, and logistic regression.

use std::ops::Range;

use super::Objective;
use crate::codec::Layout;
use crate::diloco::{Cluster, Fragment};
use crate::rng::fill_normal;
use crate::simulate::Error;
use crate::simulate::attack::Training;
use crate::simulate::network::{DrawPurpose, ExchangeRng};
use crate::simulate::scenario::{Scenario, Toy, ToyKind};
use crate::train::WeightRange;
use crate::{diloco, train};

/// The toy of a scenario.
///
/// Quadratic: `c` is the common optimum, and `c_i = c + spread·n_i` the optimum of cluster i. The
/// curvatures `a_j` decrease geometrically from 1 to 1 / condition. Cluster i follows the gradient
/// `a_j (w_j - c_ij)` plus noise, and the loss is `mean_j a_j (w_j - c_j)^2 / 2`.
///
/// Logistic: `c` and `c_i` are hidden weights. A step uses 8 random examples x, labelled by the
/// sign of `<c_i, x>`. The loss is that of 64 examples, labelled with c.
#[derive(Debug)]
pub struct ToyObjective {
    toy: Toy,
    seed: u64,
    optimum: Vec<f32>,
    curvatures: Vec<f32>,
}

/// A cluster's state.
#[derive(Clone, Debug)]
pub struct ToyTrainer {
    weights: Vec<f32>,
    tensors: Vec<Range<usize>>,
    done: u64,
    cluster: u64,
    /// Its optimum, or its hidden weights.
    target: Vec<f32>,
}

impl ToyObjective {
    /// The toy of `scenario`.
    pub fn new(scenario: &Scenario) -> Self {
        let (toy, seed) = (scenario.toy.clone(), scenario.scenario.seed);
        let count = toy.parameters;
        let mut optimum = vec![0.0; count];
        fill_normal(
            ExchangeRng { seed, exchange: 0 }.address(DrawPurpose::Toy, 0),
            1.0,
            &mut optimum,
        );
        let fall =
            |j: usize| libm::pow(toy.condition, -(j as f64) / (count.max(2) - 1) as f64) as f32;
        Self { curvatures: (0..count).map(fall).collect(), optimum, seed, toy }
    }

    /// The optimum, or the hidden weights, of a cluster.
    fn target(&self, cluster: u64) -> Vec<f32> {
        let mut target = vec![0.0; self.optimum.len()];
        let first =
            ExchangeRng { seed: self.seed, exchange: 1 }.address(DrawPurpose::Toy, cluster << 32);
        fill_normal(first, self.toy.spread, &mut target);
        target.iter_mut().zip(&self.optimum).for_each(|(t, c)| *t += c);
        target
    }

    /// One step of plain gradient descent. Returns the loss before the step.
    fn descend(&self, trainer: &mut ToyTrainer, target: &[f32]) -> f64 {
        let noise = &mut vec![0.0; target.len()][..];
        let rng = ExchangeRng { seed: self.seed, exchange: trainer.done };
        let lr = self.toy.lr as f32;
        match self.toy.kind {
            ToyKind::Quadratic => {
                if self.toy.noise > 0.0 {
                    fill_normal(
                        rng.address(DrawPurpose::Noise, trainer.cluster << 32),
                        self.toy.noise,
                        noise,
                    );
                }
                let loss = self.bowl(&trainer.weights, target);
                let terms = self.curvatures.iter().zip(target).zip(&*noise);
                for (w, ((a, c), n)) in trainer.weights.iter_mut().zip(terms) {
                    *w -= lr * (a * (*w - c) + n);
                }
                loss
            }
            ToyKind::Logistic => {
                let mut gradient = vec![0.0f32; target.len()];
                let mut loss = 0.0;
                for example in 0..EXAMPLES {
                    let first = trainer.cluster << 40 | example << 32;
                    fill_normal(rng.address(DrawPurpose::Noise, first), 1.0, noise);
                    let (l, slope) = logistic(&trainer.weights, target, noise);
                    loss += l / EXAMPLES as f64;
                    let slope = (slope / EXAMPLES as f64) as f32;
                    gradient.iter_mut().zip(&*noise).for_each(|(g, x)| *g += slope * x);
                }
                trainer.weights.iter_mut().zip(&gradient).for_each(|(w, g)| *w -= lr * g);
                loss
            }
        }
    }

    fn bowl(&self, weights: &[f32], target: &[f32]) -> f64 {
        let term = |((w, c), a): ((&f32, &f32), &f32)| {
            let distance = f64::from(*w) - f64::from(*c);
            0.5 * f64::from(*a) * distance * distance
        };
        let sum: f64 = weights.iter().zip(target).zip(&self.curvatures).map(term).sum();
        sum / weights.len() as f64
    }

    fn loss(&self, weights: &[f32]) -> f64 {
        if self.toy.kind == ToyKind::Quadratic {
            return self.bowl(weights, &self.optimum);
        }
        let mut example = vec![0.0; weights.len()];
        let losses = (0..HELD_OUT).map(|i| {
            let rng = ExchangeRng { seed: self.seed, exchange: 2 };
            fill_normal(rng.address(DrawPurpose::Toy, i << 32), 1.0, &mut example);
            logistic(weights, &self.optimum, &example).0
        });
        losses.sum::<f64>() / HELD_OUT as f64
    }
}

/// The loss of an example labelled by the sign of `<hidden, x>`, and its derivative with respect to
/// `<w, x>`.
fn logistic(weights: &[f32], hidden: &[f32], x: &[f32]) -> (f64, f64) {
    let product =
        |a: &[f32]| a.iter().zip(x).map(|(a, x)| f64::from(*a) * f64::from(*x)).sum::<f64>();
    let label = if product(hidden) >= 0.0 { 1.0 } else { -1.0 };
    let margin = label * product(weights);
    // log(1 + e^-m), without overflow for large or small m.
    let loss = (-margin).max(0.0) + libm::log1p(libm::exp(-margin.abs()));
    (loss, -label / (1.0 + libm::exp(margin)))
}

impl Objective for ToyObjective {
    type InnerTrainer = ToyTrainer;

    fn inner(&self, cluster: usize, _step: u64) -> Result<ToyTrainer, Error> {
        let (count, parts) = (self.toy.parameters, self.toy.tensors);
        let tensors = (0..parts).map(|i| i * count / parts..(i + 1) * count / parts).collect();
        let (cluster, weights) = (cluster as u64, vec![0.0; count]);
        Ok(ToyTrainer { weights, tensors, done: 0, cluster, target: self.target(cluster) })
    }

    fn step(&self, cluster: &mut Cluster<ToyTrainer>, training: Training) -> Result<f64, Error> {
        let trainer = cluster.inner_mut();
        let sign = if training == Training::FlippedTargets { -1.0 } else { 1.0 };
        let target: Vec<f32> = trainer.target.iter().map(|value| sign * value).collect();
        let loss = self.descend(trainer, &target);
        trainer.done += 1;
        if !loss.is_finite() || trainer.weights.iter().any(|w| !w.is_finite()) {
            let (step, place) = (trainer.done, "the toy".into());
            return Err(train::Error::NonFinite { step, place }.into());
        }
        Ok(loss)
    }

    fn evaluate(&self, trainer: &mut ToyTrainer) -> Result<Option<f64>, Error> {
        Ok(Some(self.loss(&trainer.weights)))
    }
}

impl diloco::InnerTrainer for ToyTrainer {
    fn fragments(&self, count: usize) -> Vec<Fragment> {
        let mut all = vec![Vec::new(); count];
        (0..self.tensors.len()).for_each(|tensor| all[tensor % count].push(tensor));
        let fragment = |(index, tensors): (usize, Vec<usize>)| {
            let named = tensors.iter().map(|&i| (format!("toy.{i}"), self.tensors[i].len()));
            Fragment { slices: Vec::new(), index, layout: Layout::new(named), tensors }
        };
        all.into_iter().enumerate().map(fragment).collect()
    }

    fn steps_done(&self) -> u64 {
        self.done
    }

    fn skip(&mut self, steps: u64) {
        self.done += steps;
    }

    fn read_ranges(&self, ranges: &[WeightRange], own: &mut [f32]) -> Result<(), train::Error> {
        for WeightRange { tensor, range, .. } in ranges {
            own.copy_from_slice(&self.weights[self.tensors[*tensor].clone()][range.clone()]);
        }
        Ok(())
    }

    fn write_ranges(&mut self, ranges: &[WeightRange], own: &[f32]) -> Result<(), train::Error> {
        for WeightRange { tensor, range, .. } in ranges {
            self.weights[self.tensors[*tensor].clone()][range.clone()].copy_from_slice(own);
        }
        Ok(())
    }

    fn restart(&mut self, steps: u64) -> Result<(), train::Error> {
        self.done = steps;
        Ok(())
    }
}

/// Number of examples in a step of logistic regression.
const EXAMPLES: u64 = 8;
/// Number of examples for the loss.
const HELD_OUT: u64 = 64;
