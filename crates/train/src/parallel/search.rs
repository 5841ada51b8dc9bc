//! Searches pipeline depths and ZeRO stages for the fastest placement that fits.

use super::budget::MemoryBudget;
use super::config::Zero;
use super::forecast::{Forecast, MachineSpeeds};
use super::memory::JobShape;
use super::mesh::MeshError;
use super::placement::{Placement, PlacementInput, place};
use super::remedy::DoesNotFit;

/// Why no placement was found.
#[derive(Debug, thiserror::Error)]
pub enum SearchError {
    /// No number of stages matches the ranks. Contains the reason for the first one.
    #[error(transparent)]
    Invalid(MeshError),
    /// No placement fits the memory.
    #[error(transparent)]
    DoesNotFit(Box<DoesNotFit>),
}

/// A placement of a job on its ranks.
#[derive(Clone, Debug, PartialEq)]
pub struct FastestPlacement {
    /// The job, with the chosen stages and zero level.
    pub input: PlacementInput,
    /// The layers of each stage.
    pub placement: Placement,
    /// The predicted time and traffic.
    pub forecast: Forecast,
}

/// Finds the placement with the shortest step among `stages` and `zeros`. If two are equal, the
/// earlier one wins. Skips numbers of stages that do not match the ranks. It saves synchronously
/// only if all do, because the speed of the disk is unknown.
pub fn find_fastest(
    job: &JobShape,
    budgets: &[impl Into<MemoryBudget> + Clone],
    stages: &[usize],
    zeros: &[Zero],
    machine: &MachineSpeeds,
) -> Result<FastestPlacement, SearchError> {
    let mut best: Option<FastestPlacement> = None;
    let mut invalid = None;
    let mut too_large = None;
    for &stages in stages {
        for &zero in zeros {
            let job = JobShape { zero, ..job.clone() };
            let input = match PlacementInput::new(job, stages, budgets.to_vec()) {
                Ok(input) => input.with_save_mode_that_fits(),
                Err(why) => {
                    invalid.get_or_insert(why);
                    continue;
                }
            };
            let Some(placement) = input.fitting() else {
                too_large.get_or_insert(input);
                continue;
            };
            let forecast = Forecast::new(&input, &placement, machine);
            let cost = (placement.save_mode, forecast.step_s);
            if best.as_ref().is_none_or(|it| cost < (it.placement.save_mode, it.forecast.step_s)) {
                best = Some(FastestPlacement { input, placement, forecast });
            }
        }
    }
    match (best, too_large) {
        (Some(best), _) => Ok(best),
        (None, Some(input)) => match place(&input) {
            Err(why) => Err(SearchError::DoesNotFit(Box::new(why))),
            Ok(_) => unreachable!("it did not fit"),
        },
        (None, None) => {
            Err(SearchError::Invalid(invalid.unwrap_or(MeshError::Stages(0, job.dims.layers))))
        }
    }
}
