//! What a run does after a hardware fault or a NaN: roll back, and try again.

use std::collections::BTreeSet;
use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_collective::run_on_rank_zero;
use neuroshard_formats::checkpoint;

use crate::persistence::hugging_face::remove_exports_after;
use crate::{Error, FaultKind, HardwareFault, Observer, RunSetup, TrainEvent, Trainer};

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
                        return roll_back(setup, |_| Ok(step.saturating_sub(2))).map(drop);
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
        if fault.kind == FaultKind::Computation {
            for suspect in &fault.suspects {
                // Most of the errors of such a rank would pass unnoticed.
                is_recurring |= !self.miscomputed.insert(suspect.rank);
            }
        }
        let [step, verified] = roll_back(setup, |checkpoints| match fault.kind {
            FaultKind::Memory => Ok(fault.step),
            FaultKind::Computation => setup.retention().record_verified(checkpoints, fault.step),
        })?;
        if step > verified.max(setup.plan.parent.map_or(0, |parent| parent.step)) {
            observer.observe(&TrainEvent::Warning(&format!(
                "even the oldest checkpoint, of step {step}, may have errors: spot checks vouch \
                 only for step {verified}"
            )));
        }
        let (latest, count) = self.rollbacks;
        self.rollbacks = if step > latest { (step, 1) } else { (latest, count + 1) };
        let is_replaceable = setup.policy.can_replace_machines && !fault.suspects.is_empty();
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

/// Sets aside the checkpoints after the step that `limit` derives from their directory. Returns the
/// step to resume from, and that limit. Collective.
fn roll_back(
    setup: &RunSetup<'_>,
    limit: impl FnOnce(&Path) -> Result<u64, checkpoint::Error>,
) -> Result<[u64; 2], Error> {
    let world = setup.mesh.world().as_ref();
    let mut steps = [0; 2];
    run_on_rank_zero(world, || {
        let checkpoints = setup.dir.checkpoints();
        let limit = limit(&checkpoints)?;
        steps = [setup.retention().roll_back(&checkpoints, limit)?, limit];
        remove_exports_after(&setup.dir.exports(), steps[0]).map_err(checkpoint::Error::from)
    })?;
    world.broadcast(0, bytemuck::cast_slice_mut(&mut steps))?;
    Ok(steps)
}

/// Rollbacks without a newer checkpoint, after which a run gives up.
const MAX_ROLLBACKS: u32 = 5;
