//! Runs one scenario and writes its result directory.

use std::sync::{Arc, Mutex};

use super::{Sweep, SweepEvent, lock};
use crate::crypto::Hash;
use crate::data::Dataset;
use crate::ops::Kernels;
use crate::simulate::control::control;
use crate::simulate::objective::{NeuroLlmObjective, ToyObjective};
use crate::simulate::results::{Record, ResultDir, RunTotals, Summary};
use crate::simulate::scenario::{ObjectiveKind, Scenario};
use crate::simulate::simulation::SimulationOutcome;
use crate::simulate::{Error, simulation};
use crate::train::StopSignal;
use crate::{data, ops};

/// A device for runs.
#[derive(Clone, Debug)]
pub struct Worker {
    /// Its operations, with their own threads.
    pub kernels: Arc<dyn Kernels>,
}

/// Datasets that runs share.
#[derive(Debug, Default)]
pub struct Datasets {
    open: Mutex<Vec<(data::Config, usize, Arc<Dataset>)>>,
}

impl Datasets {
    /// The data of a scenario. `None` if it needs no data.
    pub fn open(&self, scenario: &Scenario) -> Result<Option<Arc<Dataset>>, Error> {
        if scenario.scenario.objective == ObjectiveKind::Toy {
            return Ok(None);
        }
        let vocab = scenario.model.dims()?.vocab;
        let mut open = lock(&self.open);
        let mut found = open.iter().filter(|(c, v, _)| *c == scenario.data && *v == vocab);
        if let Some((_, _, dataset)) = found.next() {
            return Ok(Some(dataset.clone()));
        }
        let dataset = Arc::new(Dataset::open(&scenario.data, vocab)?);
        open.push((scenario.data.clone(), vocab, dataset.clone()));
        Ok(Some(dataset))
    }
}

impl Worker {
    /// Runs a scenario in its directory under `out`, unless this was already done.
    pub(super) fn run(
        &self,
        sweep: &Sweep<'_>,
        point: usize,
        scenario: &Scenario,
    ) -> Result<Summary, Error> {
        let Sweep { out, resume, stop, watch, ref datasets } = *sweep;
        let dataset = datasets.open(scenario)?;
        let dir = ResultDir::new(out, scenario, dataset.as_deref().map(Dataset::hash));
        if let Some(summary) = dir.summary()? {
            if !resume {
                let why = "already contains this run; use --resume to keep it, or another --out";
                return Err(Error::ResultDir { path: dir.path().into(), why: why.into() });
            }
            watch(SweepEvent::Kept { point, summary: &summary });
            return Ok(summary);
        }
        watch(SweepEvent::Begun { point, dir: &dir });
        let mut rounds = dir.begin(scenario)?;
        let each = &mut |record: &Record| {
            watch(SweepEvent::Exchange { point, record });
            rounds.append(record)
        };
        let named = |source| match source {
            Error::Stopped => Error::Stopped,
            source => Error::Run { run: dir.name(), source: Box::new(source) },
        };
        let summary = simulate(scenario, dataset, &self.kernels, stop, each).map_err(named)?;
        dir.finish(rounds, &summary)?;
        watch(SweepEvent::Done { point, summary: &summary });
        Ok(summary)
    }
}

/// Simulates a scenario, on `dataset` if it needs data. Calls `each` after every exchange.
pub fn simulate(
    scenario: &Scenario,
    dataset: Option<Arc<Dataset>>,
    kernels: &Arc<dyn Kernels>,
    stop: &StopSignal,
    each: &mut (dyn FnMut(&Record) -> Result<(), Error> + Send),
) -> Result<Summary, Error> {
    // In the pool, so that everything, also codecs and rules, runs on the threads of these kernels.
    ops::run_in_pool(kernels.as_ref(), || simulate_in_pool(scenario, dataset, kernels, stop, each))
}

fn simulate_in_pool(
    scenario: &Scenario,
    dataset: Option<Arc<Dataset>>,
    kernels: &Arc<dyn Kernels>,
    stop: &StopSignal,
    each: &mut (dyn FnMut(&Record) -> Result<(), Error> + Send),
) -> Result<Summary, Error> {
    let about = &scenario.scenario;
    let clusters = scenario.members().count();
    let objective = match dataset {
        Some(dataset) => {
            let batches = if about.control { clusters } else { 1 };
            Some(NeuroLlmObjective::new(scenario, dataset, kernels.clone(), batches)?)
        }
        None => None,
    };
    // The weights of the model that trained until `step`.
    let weights = |step: u64| match scenario.dims(step.saturating_sub(1)) {
        Ok(dims) if about.objective == ObjectiveKind::NeuroLlm => dims.parameters(),
        _ => scenario.toy.parameters as u64,
    };
    let (mut totals, mut last) = (RunTotals::default(), Record::default());
    let fragments = scenario.outer.fragments.max(1) as u64;
    let each = &mut |record: &Record| {
        totals.add(record, weights(record.step) / fragments);
        last = record.clone();
        each(record)
    };
    let outcome: SimulationOutcome = match &objective {
        Some(objective) if about.control => control(scenario, objective, stop, each)?,
        Some(objective) => simulation::run(scenario, objective, stop, each)?,
        None => simulation::run(scenario, &ToyObjective::new(scenario), stop, each)?,
    };
    let mut summary = Summary::new(scenario, &outcome, totals, &last);
    summary.weights = weights(last.step);
    summary.machine.device = kernels.describe();
    if let Some(objective) = &objective {
        let dataset = objective.loader().dataset();
        summary.data = Some::<Hash>(dataset.hash());
        summary.entropy_floor = dataset.entropy_floor();
    }
    Ok(summary)
}
