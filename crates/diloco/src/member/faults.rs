//! What a member's trainer does after a hardware fault: it drops all state and begins a new span.

use neuroshard_base::error_chain::one_line;
use neuroshard_train::{FaultKind, HardwareFault};

use super::trainer::Report;
use super::{Error, MemberTrainer, TrainingEvent};
use crate::spool::{IncidentKind, TrainerIncident};

/// The recent faults of this process; the same on all ranks.
#[derive(Debug, Default)]
pub(super) struct FaultHistory {
    /// Faults since the last update, testimony or move.
    in_a_row: u32,
    /// The steps that had been computed at the last miscomputation.
    miscomputed_at: Option<u64>,
}

impl FaultHistory {
    pub fn note_success(&mut self) {
        self.in_a_row = 0;
    }

    /// Records a fault after `computed_steps`. Returns whether the hardware may still be used.
    fn add(&mut self, kind: FaultKind, computed_steps: u64) -> bool {
        self.in_a_row += 1;
        // Only samples are recomputed, so most errors of such hardware would be published.
        let is_recurring = kind == FaultKind::Computation
            && self
                .miscomputed_at
                .replace(computed_steps)
                .is_some_and(|last| computed_steps - last < PROBATION_STEPS);
        !is_recurring && self.in_a_row <= MAX_FAULTS_IN_A_ROW
    }
}

impl MemberTrainer<'_> {
    /// Prepares to continue after `error`, or returns it if it ends the trainer.
    pub(super) fn recover(&mut self, error: Error, report: Report<'_>) -> Result<(), Error> {
        let Some(fault) = error.hardware_fault() else { return Err(error) };
        let is_replaced = self.setup.can_replace_machines && !fault.suspects.is_empty();
        let is_usable = self.faults.add(fault.kind, self.engine.computed_steps);
        let kind = if is_usable || is_replaced {
            IncidentKind::Fault
        } else {
            IncidentKind::RecurringFault
        };
        self.report_incident(kind, fault.to_string());
        if is_replaced || !is_usable {
            return Err(error);
        }
        report(&TrainingEvent::HardwareFault(fault.to_string()));
        self.engine.unload();
        Ok(())
    }

    /// Tells the node, for its status.
    pub(super) fn report_incident(&self, kind: IncidentKind, text: String) {
        let round = self.order.as_ref().map_or(0, |order| order.open);
        if self.engine.world().rank() == 0
            && let Err(error) =
                self.setup.spool.write_incident(&TrainerIncident::new(kind, round, text))
        {
            tracing::warn!("cannot tell the node: {}", one_line(&error));
        }
    }

    /// The error for two replays that differ. Nothing shows which rank was wrong.
    pub(super) fn differing_replays(&self) -> Error {
        let step = self.engine.computed_steps;
        let fault = HardwareFault { step, kind: FaultKind::Computation, suspects: Vec::new() };
        neuroshard_train::Error::from(fault).into()
    }
}

const MAX_FAULTS_IN_A_ROW: u32 = 5;
/// Twenty spot checks, by default.
const PROBATION_STEPS: u64 = 2000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recurring_miscomputation_ends_the_trainer_despite_progress() {
        let mut faults = FaultHistory::default();
        for (steps, is_usable) in [(100, true), (5000, true), (5300, false)] {
            assert_eq!(faults.add(FaultKind::Computation, steps), is_usable);
            faults.note_success();
        }
    }
}
