//! Trains the runs of a study, and keeps their results on disk so that it can be resumed.

use std::path::Path;
use std::sync::Arc;

use neuroshard_base::crypto::{Domain, Hasher};
use neuroshard_base::files;
use neuroshard_data::Dataset;
use neuroshard_kernels::ops::Kernels;
use serde::{Deserialize, Serialize};

use crate::simulate::{Error, Scenario, simulate};

/// Held-out losses.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Curve {
    /// The steps per member, ascending, and the loss after them in nats per token.
    pub points: Vec<(u64, f64)>,
}

/// The role of a run in a study.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunKind {
    Federation,
    Synchronous,
    Alone,
}

/// A run that a study has needed for the first time.
#[derive(Debug)]
pub struct Trial<'a> {
    pub kind: RunKind,
    pub scenario: &'a Scenario,
    /// Its final held-out loss.
    pub loss: f64,
    /// Whether the result was found on disk.
    pub is_reused: bool,
}

pub(super) struct Runs<'a> {
    kernels: Arc<dyn Kernels>,
    dir: &'a Path,
    observe: &'a mut dyn FnMut(&Trial<'_>),
    /// The file names of the runs that `observe` has seen.
    observed: Vec<String>,
}

impl Curve {
    /// The last loss; NaN if there is none.
    pub fn final_loss(&self) -> f64 {
        self.points.last().map_or(f64::NAN, |(_, loss)| *loss)
    }

    /// The pointwise mean of one or more curves with the same steps.
    pub(super) fn mean(curves: &[Self]) -> Self {
        let mut mean = curves[0].clone();
        for (index, (_, loss)) in mean.points.iter_mut().enumerate() {
            let losses = curves.iter().filter_map(|curve| curve.points.get(index));
            *loss = losses.map(|(_, loss)| loss).sum::<f64>() / curves.len() as f64;
        }
        mean
    }
}

impl<'a> Runs<'a> {
    pub fn new(
        kernels: Arc<dyn Kernels>,
        dir: &'a Path,
        observe: &'a mut dyn FnMut(&Trial<'_>),
    ) -> Self {
        Self { kernels, dir, observe, observed: Vec::new() }
    }

    /// The curve of `scenario`, with about [`CURVE_POINTS`] points.
    pub fn run(&mut self, kind: RunKind, scenario: &Scenario) -> Result<Curve, Error> {
        let name = file_name(scenario)?;
        let path = self.dir.join(&name);
        // A damaged file is computed again.
        let saved = files::read(&path)?.and_then(|json| serde_json::from_slice(&json).ok());
        let saved = saved.filter(|curve: &Curve| !curve.points.is_empty());
        let is_reused = saved.is_some();
        let curve = match saved {
            Some(curve) => curve,
            None => {
                let curve = self.train(kind, scenario)?;
                files::replace(&path, &serde_json::to_vec(&curve).unwrap_or_default())?;
                curve
            }
        };
        if !self.observed.contains(&name) {
            self.observed.push(name);
            (self.observe)(&Trial { kind, scenario, loss: curve.final_loss(), is_reused });
        }
        Ok(curve)
    }

    fn train(&self, kind: RunKind, scenario: &Scenario) -> Result<Curve, Error> {
        let mut scenario = scenario.clone();
        match kind {
            RunKind::Alone => scenario.eval_every = 0,
            RunKind::Federation | RunKind::Synchronous => scenario.limit_evaluations(CURVE_POINTS),
        }
        let mut curve = Curve::default();
        let outcome = simulate(&scenario, &self.kernels, &mut |record| {
            curve.points.extend(record.eval_loss.map(|loss| (record.step, loss)));
        })?;
        outcome.eval_loss.map(|_| curve).ok_or(Error::NoHeldout)
    }
}

/// A hash of the settings and the data.
fn file_name(scenario: &Scenario) -> Result<String, Error> {
    let genesis = &scenario.genesis;
    let dataset = Dataset::open(&genesis.data)?.hash();
    let mut hasher = Hasher::new(Domain::Scenario);
    hasher.update(dataset.as_bytes());
    // The hash stands for the dataset, wherever that is.
    let mut scenario = scenario.clone();
    scenario.genesis.data.dir = None;
    hasher.update(format!("{scenario:?}").as_bytes());
    Ok(format!("{:.32}.json", hasher.finish().to_string()))
}

const CURVE_POINTS: u64 = 20;
