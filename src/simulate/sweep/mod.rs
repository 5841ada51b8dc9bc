//! Parameter sweeps: runs the points of a grid in parallel, each in its own directory.

mod cost;
mod grid;
mod table;
mod worker;

pub use cost::Cost;
pub use grid::{GridAxis, GridError, expand};
pub use table::{GridRow, rows, table};
pub use worker::{Worker, simulate};

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use super::Error;
use super::results::{Record, ResultDir, Summary};
use super::scenario::Scenario;
use crate::train::StopSignal;
use worker::Datasets;

/// A point of a grid.
#[derive(Clone, Debug, PartialEq)]
pub struct Point {
    /// How it differs from the other points, except for the seed: a list of `key=value`.
    pub labels: Vec<String>,
    /// The scenario to run.
    pub scenario: Scenario,
}

/// Events of a sweep.
#[derive(Clone, Copy, Debug)]
pub enum SweepEvent<'a> {
    /// A run has started.
    Begun {
        /// The index of its point.
        point: usize,
        /// The directory of its results.
        dir: &'a ResultDir,
    },
    /// An exchange of a run is done.
    Exchange {
        /// The index of its point.
        point: usize,
        /// The record of the exchange.
        record: &'a Record,
    },
    /// A run is done.
    Done {
        /// The index of its point.
        point: usize,
        /// Its results.
        summary: &'a Summary,
    },
    /// A run was already done in an earlier sweep.
    Kept {
        /// The index of its point.
        point: usize,
        /// Its results.
        summary: &'a Summary,
    },
}

/// A callback for sweep events.
pub type SweepCallback<'a> = dyn Fn(SweepEvent<'_>) + Sync + 'a;

/// The state that the workers of a sweep share.
struct Sweep<'a> {
    out: &'a Path,
    resume: bool,
    stop: &'a StopSignal,
    watch: &'a SweepCallback<'a>,
    datasets: Datasets,
}

/// Runs all `points`, one after the other on each of `workers`. Returns their summaries in order.
/// With `resume`, finished runs in `out` are kept; without it, they are an error. After the first
/// failure, the current runs finish and the sweep ends.
pub fn sweep(
    points: &[Point],
    workers: &[Worker],
    out: &Path,
    resume: bool,
    stop: &StopSignal,
    watch: &SweepCallback<'_>,
) -> Result<Vec<Summary>, Error> {
    let (next, failed) = (AtomicUsize::new(0), Mutex::new(None));
    let done: Vec<Mutex<Option<Summary>>> = points.iter().map(|_| Mutex::new(None)).collect();
    let sweep = Sweep { out, resume, stop, watch, datasets: Datasets::default() };
    let work = |worker: &Worker| {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(point) = points.get(index) else { break };
            match worker.run(&sweep, index, &point.scenario) {
                Ok(summary) => *lock(&done[index]) = Some(summary),
                Err(error) => {
                    next.store(points.len(), Ordering::Relaxed);
                    lock(&failed).get_or_insert(error);
                    break;
                }
            }
        }
    };
    std::thread::scope(|scope| {
        for worker in workers {
            scope.spawn(|| work(worker));
        }
    });
    if let Some(error) = lock(&failed).take() {
        return Err(error);
    }
    Ok(done.iter().filter_map(|summary| lock(summary).take()).collect())
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
