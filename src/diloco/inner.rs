//! The trainer interface of the outer loop.

use super::{Fragment, fragments};
use crate::train;
use crate::train::Trainer;

/// A trainer whose weights can be read and overwritten between steps.
///
/// [`Trainer`] is the real one. The simulator has cheap ones that drive the same
/// [`Cluster`](super::Cluster) through thousands of rounds per second.
pub trait InnerTrainer {
    /// The `count` fragments that its tensors are exchanged in.
    fn fragments(&self, count: usize) -> Vec<Fragment>;

    /// Steps done, including skipped ones.
    fn steps_done(&self) -> u64;

    /// Counts `steps` steps that are not computed.
    fn skip(&mut self, steps: u64);

    /// Concatenates the tensors with these ascending indices into rank 0's `out`.
    fn read_tensors(&self, tensors: &[usize], out: &mut [f32]) -> Result<(), train::Error>;

    /// Overwrites the tensors with these ascending indices with rank 0's `values`.
    fn write_tensors(&mut self, tensors: &[usize], values: &[f32]) -> Result<(), train::Error>;

    /// Zeroes the optimizer's state, and continues as if `steps` steps were done.
    fn restart(&mut self, steps: u64) -> Result<(), train::Error>;
}

impl InnerTrainer for Trainer {
    fn fragments(&self, count: usize) -> Vec<Fragment> {
        fragments(&self.plan().dims, count)
    }

    fn steps_done(&self) -> u64 {
        Self::steps_done(self)
    }

    fn skip(&mut self, steps: u64) {
        Self::skip(self, steps);
    }

    fn read_tensors(&self, tensors: &[usize], out: &mut [f32]) -> Result<(), train::Error> {
        Self::read_tensors(self, tensors, out)
    }

    fn write_tensors(&mut self, tensors: &[usize], values: &[f32]) -> Result<(), train::Error> {
        Self::write_tensors(self, tensors, values)
    }

    fn restart(&mut self, steps: u64) -> Result<(), train::Error> {
        Self::restart(self, steps)
    }
}
