//! What a trainer has done since its last update.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::crypto::Hash;
use crate::diloco::InnerStep;
use crate::protocol::MAX_SEGMENTS;
use crate::spool::UpdateWork;

/// Counts inner steps and the time spent computing and waiting. Clones share the counts.
#[derive(Clone, Debug)]
pub struct WorkCounter {
    work: Arc<Mutex<Work>>,
    max_batches: u64,
    largest_size: u64,
}

#[derive(Clone, Debug, Default, BorshSerialize, BorshDeserialize)]
struct Work {
    steps: u64,
    batches: u64,
    /// Sum over the batches.
    loss: f64,
    computed_us: u64,
    waited_us: u64,
    states: Vec<Hash>,
    state: Option<Hash>,
    is_fresh: bool,
    epsilon_millionths: Option<u64>,
}

impl WorkCounter {
    /// For a trainer that has memory for `max_batches` batches in one step.
    pub fn new(max_batches: u64) -> Self {
        Self { work: Arc::default(), max_batches, largest_size: 0 }
    }

    /// Sets the largest model size for which the trainer has memory.
    pub fn with_largest_size(self, largest_size: u64) -> Self {
        Self { largest_size, ..self }
    }

    /// The maximum number of batches for which the trainer has memory in one step.
    pub fn max_batches(&self) -> u64 {
        self.max_batches
    }

    /// Counts an inner step.
    pub fn add_step(&self, step: &InnerStep) {
        if let Some(root) = step.state {
            self.add_state(root);
        }
        if let Some(epsilon) = step.epsilon {
            self.set_epsilon(epsilon);
        }
        let mut work = self.lock();
        work.steps += 1;
        work.batches += step.batches;
        work.loss += step.outcome.loss * step.batches as f64;
    }

    /// Records the state root at the end of a segment. Only the latest roots are kept.
    pub fn add_state(&self, root: Hash) {
        let states = &mut self.lock().states;
        if states.len() == MAX_SEGMENTS {
            states.remove(0);
        }
        states.push(root);
    }

    /// Counts time in which the trainer computed.
    pub fn add_computed(&self, time: Duration) {
        self.lock().computed_us += time.as_micros() as u64;
    }

    /// Counts time in which it waited for the result of an exchange.
    pub fn add_waited(&self, time: Duration) {
        self.lock().waited_us += time.as_micros() as u64;
    }

    /// Resets the counts: the trainer starts from the agreed weights alone.
    pub fn begin_fresh(&self) {
        *self.lock() = Work { is_fresh: true, ..Work::default() };
    }

    /// Records the hash of the state that was saved with the update.
    pub fn set_state(&self, state: Hash) {
        self.lock().state = Some(state);
    }

    /// Records the privacy budget spent so far.
    fn set_epsilon(&self, epsilon: f64) {
        self.lock().epsilon_millionths = Some((epsilon * 1e6).ceil() as u64);
    }

    /// For the attack `forged_loss`.
    pub(super) fn halve_loss(&self) {
        self.lock().loss /= 2.0;
    }

    /// Returns the counts and resets them.
    pub fn take(&self) -> UpdateWork {
        let work = std::mem::take(&mut *self.lock());
        UpdateWork {
            steps: work.steps,
            batches: work.batches,
            max_batches: self.max_batches,
            largest_size: self.largest_size,
            loss_micronats: (work.loss / work.batches.max(1) as f64 * 1e6).max(0.0) as u64,
            epsilon_millionths: work.epsilon_millionths,
            computed_ms: work.computed_us / 1000,
            waited_ms: work.waited_us / 1000,
            states: work.states,
            state: work.state,
            is_fresh: work.is_fresh,
        }
    }

    /// The counter as the bytes of a file that belongs to inner step `step`.
    pub(super) fn to_file(&self, step: u64) -> Vec<u8> {
        // Writing to memory cannot fail: losses are numbers.
        borsh::to_vec(&(WORK, step, self.lock().clone())).unwrap_or_default()
    }

    /// Restores the counts from such a file. If it is damaged or belongs to another step, resets
    /// them and returns `false`.
    pub(super) fn restore(&self, file: &[u8], step: u64) -> bool {
        let saved: Option<([u8; 4], u64, Work)> = borsh::from_slice(file).ok();
        let saved = saved.filter(|(format, of, _)| (*format, *of) == (WORK, step));
        let is_whole = saved.is_some();
        *self.lock() = saved.map(|(_, _, work)| work).unwrap_or_default();
        is_whole
    }

    fn lock(&self) -> MutexGuard<'_, Work> {
        self.work.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

const WORK: [u8; 4] = *b"NSW5";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_counted_survives_a_restart_at_the_same_step() {
        let counter = WorkCounter::new(16);
        let (computed_us, waited_us) = (7_900, 3_000);
        counter.begin_fresh();
        let work = counter.lock().clone();
        *counter.lock() = Work { steps: 2, batches: 4, loss: 10.0, computed_us, waited_us, ..work };
        // One more than a receipt can have.
        counter.set_epsilon(0.25);
        let states: Vec<_> = (0..=MAX_SEGMENTS as u8).map(|i| Hash([i; 32])).collect();
        states.iter().for_each(|state| counter.add_state(*state));
        let states = states[1..].to_vec();
        let file = counter.to_file(9);
        let nothing = UpdateWork { max_batches: 16, ..UpdateWork::default() };
        let (steps, batches, loss_micronats) = (2, 4, 2_500_000);
        let expected = UpdateWork {
            steps,
            batches,
            loss_micronats,
            epsilon_millionths: Some(250_000),
            computed_ms: 7,
            waited_ms: 3,
            states,
            is_fresh: true,
            ..nothing.clone()
        };
        assert_eq!((&counter.take(), &counter.take()), (&expected, &nothing));
        for (file, step, expected) in [
            (&file[..], 9, &expected),
            (&file, 10, &nothing),
            (&file[1..], 9, &nothing),
            (&[], 9, &nothing),
        ] {
            assert_eq!(counter.restore(file, step), expected.steps > 0);
            assert_eq!(counter.take(), *expected);
        }
    }
}
