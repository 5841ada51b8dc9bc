//! What a run does after a hardware fault or a NaN: roll back, and try again.

use std::collections::BTreeSet;

use neuroshard_base::crypto::Hash;

use crate::checkpoint::{self, Retention};
use crate::collective::run_on_rank_zero;
use crate::train::persistence::hugging_face::remove_exports_after;
use crate::train::{
    Error, FaultKind, HardwareFault, Observer, Plan, RunSetup, TrainEvent, Trainer,
};

/// The failures of a run in this process; the same on all ranks.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    /// A step that was not finite and is being replayed, with the hash of the state before it.
    diverged: Option<(u64, Hash)>,
    /// The ranks that have miscomputed.
    miscomputed: BTreeSet<usize>,
    /// The latest step to which the run has rolled back, and the rollbacks since the first to it.
    rollbacks: (u64, u32),
}

impl Recovery {
    /// Prepares the run directory for resuming after `error`, or returns the error that ends the
    /// run. No checkpoint may be in flight. Collective if [`is_recoverable`].
    pub fn handle(
        &mut self,
        error: Error,
        trainer: &Trainer,
        setup: &RunSetup<'_>,
        observer: &mut dyn Observer,
    ) -> Result<(), Error> {
        let error = match error {
            Error::NonFinite { step, ref place } => {
                let failure = (step, trainer.state_hash()?);
                match self.diverged.replace(failure) {
                    Some(first) if first == failure => return Err(error),
                    Some(_) => trainer.fault(FaultKind::Computation, &[]),
                    None => {
                        observer.observe(&TrainEvent::Warning(&format!(
                            "step {step} is not finite ({place}); replaying from a checkpoint, \
                             to tell a hardware fault from divergence"
                        )));
                        // The previous update is the likeliest cause, so it is repeated too.
                        return roll_back(setup, step.saturating_sub(2)).map(drop);
                    }
                }
            }
            Error::Checkpoint(checkpoint::Error::CorruptedCopy { ranks }) => {
                trainer.fault(FaultKind::Memory, &ranks)
            }
            other => other,
        };
        match error {
            Error::Hardware(fault) => self.handle_fault(fault, setup, observer),
            other => Err(other),
        }
    }

    /// Reports it if the finite `step` was not finite before.
    pub fn note_step(&mut self, step: u64, observer: &mut dyn Observer) {
        if self.diverged.take_if(|(diverged, _)| *diverged == step).is_some() {
            observer.observe(&TrainEvent::Warning(&format!(
                "step {step} is finite this time, so the cause was a hardware fault on an unknown \
                 rank; continuing"
            )));
        }
    }

    fn handle_fault(
        &mut self,
        fault: HardwareFault,
        setup: &RunSetup<'_>,
        observer: &mut dyn Observer,
    ) -> Result<(), Error> {
        let mut is_recurring = false;
        let mut verified = fault.step;
        if fault.kind == FaultKind::Computation {
            verified = retention(setup.plan).verified_step(fault.step);
            for suspect in &fault.suspects {
                // Most of the errors of such a rank would pass unnoticed.
                is_recurring |= !self.miscomputed.insert(suspect.rank);
            }
        }
        let step = roll_back(setup, verified)?;
        if step > verified.max(setup.plan.parent.map_or(0, |parent| parent.step)) {
            observer.observe(&TrainEvent::Warning(&format!(
                "even the oldest checkpoint, of step {step}, may have errors: spot checks vouch \
                 only for step {verified}"
            )));
        }
        let (latest, count) = self.rollbacks;
        self.rollbacks = if step > latest { (step, 1) } else { (latest, count + 1) };
        let is_replaceable = setup.can_replace_machines && !fault.suspects.is_empty();
        if is_replaceable || is_recurring || self.rollbacks.1 > MAX_ROLLBACKS {
            return Err(fault.into());
        }
        observer.observe(&TrainEvent::RolledBack { fault: &fault, step });
        Ok(())
    }
}

/// Whether all ranks have this error, and another attempt may succeed.
pub(crate) fn is_recoverable(error: &Error) -> bool {
    matches!(
        error,
        Error::Hardware(_)
            | Error::NonFinite { .. }
            | Error::Checkpoint(checkpoint::Error::CorruptedCopy { .. })
    )
}

/// Which checkpoints a run of `plan` keeps.
pub(crate) fn retention(plan: &Plan) -> Retention {
    Retention {
        keep: plan.train.keep_checkpoints,
        check_every: plan.parallel.compare_every,
        can_start_over: plan.parent.is_none(),
    }
}

/// Sets aside the checkpoints after step `verified`. Returns the step to resume from. Collective.
fn roll_back(setup: &RunSetup<'_>, verified: u64) -> Result<u64, Error> {
    let set_aside = || -> Result<Vec<u64>, checkpoint::Error> {
        let step = retention(setup.plan).roll_back(&setup.dir.checkpoints(), verified)?;
        remove_exports_after(&setup.dir.exports(), step)?;
        Ok(vec![step])
    };
    Ok(run_on_rank_zero(setup.mesh.world().as_ref(), set_aside)?.pop().unwrap_or(0))
}

/// Rollbacks without a newer checkpoint, after which a run gives up.
const MAX_ROLLBACKS: u32 = 5;
