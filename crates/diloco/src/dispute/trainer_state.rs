//! Reads the state between two stages from a trainer on any ranks.

use neuroshard_base::crypto::Hash;
use neuroshard_collective::{Communicator, SharedError, merge_outcomes, run_on_rank_zero};
use neuroshard_formats::checkpoint::TensorGroup;
use neuroshard_train::parallel::allocatable_bytes;
use neuroshard_train::{self as train, Trainer};

use super::{Error, Slot, SpanProgress, TraceProgram, TraceState};

/// The error type of a caller that replays on several ranks.
pub trait ReplayError: SharedError + From<Error> + From<train::Error> {}

impl<E: SharedError + From<Error> + From<train::Error>> ReplayError for E {}

/// A whole tensor, on one rank only.
type Gathered = Option<Vec<f32>>;

/// A trainer between two stages, with the state that its caller keeps.
pub struct TrainerState<'a, E> {
    pub trainer: &'a Trainer,
    /// Gathers the anchor of a tensor on a rank. Collective.
    pub read_anchor: &'a dyn Fn(usize, usize) -> Result<Gathered, E>,
    /// [`SpanProgress::execution`].
    pub execution: Vec<u8>,
    /// [`SpanProgress::losses`].
    pub losses: &'a [u32],
    /// [`SpanProgress::has_diverged`].
    pub has_diverged: bool,
}

impl<E: ReplayError> TrainerState<'_, E> {
    /// The state hash used in disputes. Collective.
    pub fn hash(&self, program: &TraceProgram) -> Result<Hash, E> {
        // The ranks take turns to receive a tensor, so that they hash in parallel.
        let world = self.world();
        let count = program.lasting_tensors().count();
        let mut own = vec![[0; 32]; count];
        let mut received = None;
        for (index, slot) in program.lasting_tensors().enumerate() {
            let values = self.read(slot, index % world.size())?;
            received = received.or(values.map(|values| (index, slot, values)));
            let is_due = (index + 1).is_multiple_of(world.size()) || index + 1 == count;
            if let Some((index, slot, values)) = received.take_if(|_| is_due) {
                own[index] = program.tensor_hash(slot, &values).0;
            }
        }
        let merge = |a: Vec<u8>, b: Vec<u8>| Ok(a.iter().zip(b).map(|(a, b)| a | b).collect());
        let all = merge_outcomes::<_, E>(world, Ok(own.into_flattened()), merge)?;
        let tensors = Vec::from_iter(all.as_chunks().0.iter().copied().map(Hash));
        Ok(program.state_hash(&tensors, &self.progress()))
    }

    /// A copy on rank 0. Collective.
    pub fn gather(&self, program: &TraceProgram) -> Result<Option<TraceState>, E> {
        let mut state = TraceState::on_rank_zero::<E>(program, self.world())?;
        let mut stored =
            state.iter_mut().try_for_each(|it| it.set_progress(program, &self.progress()));
        for slot in program.lasting_tensors() {
            if let (Some(values), Some(state), Ok(())) = (self.read(slot, 0)?, &mut state, &stored)
            {
                stored = state.set_tensor(program, slot, &values);
            }
        }
        run_on_rank_zero(self.world(), || stored.map_err(E::from))?;
        Ok(state)
    }

    fn world(&self) -> &dyn Communicator {
        self.trainer.mesh().world().as_ref()
    }

    fn progress(&self) -> SpanProgress {
        SpanProgress {
            spike_detector: self.trainer.spike_detector().to_words(),
            execution: self.execution.clone(),
            losses: self.losses.to_vec(),
            has_diverged: self.has_diverged,
        }
    }

    /// A whole tensor, on rank `owner`. Collective.
    fn read(&self, slot: Slot, owner: usize) -> Result<Gathered, E> {
        let (group, tensor) = match slot {
            Slot::Weight(tensor) => (TensorGroup::Weights, tensor),
            Slot::FirstMoment(tensor) => (TensorGroup::FirstMoments, tensor),
            Slot::SecondMoment(tensor) => (TensorGroup::SecondMoments, tensor),
            Slot::Anchor(tensor) => return (self.read_anchor)(tensor, owner),
            _ => unreachable!("{slot:?} is empty between stages"),
        };
        Ok(self.trainer.read_tensor(group, tensor, owner)?)
    }
}

impl TraceState {
    /// An empty state on rank 0, in the temporary directory if memory is short. Collective.
    pub fn on_rank_zero<E: ReplayError>(
        program: &TraceProgram,
        world: &dyn Communicator,
    ) -> Result<Option<Self>, E> {
        let mut state = None;
        run_on_rank_zero::<_, E>(world, || {
            let is_large = allocatable_bytes().is_some_and(|free| free / 2 < program.state_bytes());
            state = Some(Self::new(program, is_large.then(std::env::temp_dir))?);
            Ok(())
        })?;
        Ok(state)
    }
}
