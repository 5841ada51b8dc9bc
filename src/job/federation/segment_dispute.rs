//! A machine's turn in a dispute about a segment of a plain run.

use std::path::Path;

use super::fraud_proof::{MAX_PROOF_BYTES, read_proof};
use super::verifier_kernels;
use crate::audit::{self, Mismatch};
use crate::collective::run_on_rank_zero;
use crate::dispute::{
    self, INTERPRETER_TIMEOUT, Interpreter, InterpreterSetup, Need, Replayed, SegmentDispute,
    SegmentOutcome,
};
use crate::error_chain::one_line;
use crate::files;
use crate::job::{Audit, Error};
use crate::train::differing_settings;

impl Audit {
    /// Makes the next move about the chosen steps in the file `path`, or creates it with the first.
    /// Only rank 0 learns the outcome. Collective.
    pub(crate) fn dispute(&self, path: &Path) -> Result<Option<SegmentOutcome>, Error> {
        self.take_turn(path).map_err(|error| match error {
            Error::Dispute(dispute::Error::Invalid(why)) => unusable(path, why),
            Error::Dispute(dispute::Error::NotAProof) => unusable(path, "it is not a dispute"),
            Error::Dispute(dispute::Error::Inconsistent) => unusable(path, "it is malformed"),
            error => error,
        })
    }

    fn take_turn(&self, path: &Path) -> Result<Option<SegmentOutcome>, Error> {
        let (world, loader) = (self.options.rank.world.as_ref(), &self.loader);
        let mut dispute = self.open_dispute(path)?;
        let program = &dispute.program()?;
        let (need, mut trainer) = (dispute.need(program)?, self.trainer()?);
        let (step, claimed) = self.receipts.before(self.chosen.start.segment);
        let differences = Mismatch::between(&trainer.state_roots()?, &claimed);
        if !differences.is_empty() {
            return Err(audit::Error::WrongState(step, differences).into());
        }
        let (hashes, state) = dispute.replay::<Error>(program, &need, &mut trainer, loader)?;
        // The interpreter needs the trainer's memory.
        let (kernels, inspect) = (trainer.into_kernels(), &mut |_, _: &mut _| Ok(()));
        let setup =
            InterpreterSetup { program, kernels, loader, history: None, snapshot: 0, inspect };
        let mut outcome = None;
        world.set_timeout(INTERPRETER_TIMEOUT);
        run_on_rank_zero::<_, Error>(world, || {
            let replayed = match (state, need) {
                (Some(state), _) => Replayed::State(Interpreter::new(setup, state)),
                (None, Need::Nothing) => Replayed::Nothing,
                (None, _) => Replayed::Hashes(hashes),
            };
            outcome = Some(dispute.play(program, replayed, verifier_kernels()?)?);
            Ok(files::replace(path, &dispute.to_bytes())?)
        })?;
        Ok(outcome)
    }

    /// The dispute in the file, or a new one if there is no file. Collective.
    fn open_dispute(&self, path: &Path) -> Result<SegmentDispute, Error> {
        let bytes = run_on_rank_zero::<_, Error>(self.options.rank.world.as_ref(), || {
            let bytes = path.exists().then(|| read_proof(path, MAX_PROOF_BYTES)).transpose();
            Ok(bytes.map_err(|error| unusable(path, one_line(&error)))?.unwrap_or_default())
        })?;
        if bytes.is_empty() {
            let (sections, dataset) = (self.config().parts(), self.loader.dataset());
            return Ok(SegmentDispute::new(sections, &self.plan, dataset, self.steps())?);
        }
        let dispute = SegmentDispute::from_bytes(&bytes)?;
        let (steps, settings) = dispute.subject();
        if !differing_settings(settings, &self.plan.hashed_settings).is_empty() {
            return Err(unusable(path, "it is about another run"));
        }
        if steps != self.steps() {
            let (first, last) = steps.into_inner();
            let why = format!(
                "it is about steps {first} to {last}; both machines need the same --step and the \
                 same checkpoint before it"
            );
            return Err(unusable(path, why));
        }
        Ok(dispute)
    }
}

fn unusable(path: &Path, why: impl Into<String>) -> Error {
    audit::Error::UnusableFile(path.to_owned(), why.into()).into()
}
