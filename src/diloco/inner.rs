//! The trainer interface of the outer loop.

use super::{Cluster, ContributionStats, Fragment, fragments};
use crate::codec::Residual;
use crate::train;
use crate::train::Trainer;

/// A trainer whose weights can be read and overwritten between steps.
///
/// [`Trainer`] is the real one. The simulator has cheap ones that drive the same [`Cluster`]
/// through thousands of rounds per second.
pub trait InnerTrainer {
    /// The `count` fragments that its tensors are exchanged in.
    fn fragments(&self, count: usize) -> Vec<Fragment>;

    /// Steps done, including skipped ones.
    fn steps_done(&self) -> u64;

    /// Counts `steps` steps that are not computed.
    fn skip(&mut self, steps: u64);

    /// Concatenates the tensors with these ascending indices into `out`.
    fn read_tensors(&self, tensors: &[usize], out: &mut [f32]) -> Result<(), train::Error>;

    /// Overwrites the tensors with these ascending indices with `values`.
    fn write_tensors(&mut self, tensors: &[usize], values: &[f32]) -> Result<(), train::Error>;

    /// Resets the optimizer's moments.
    fn reset_moments(&mut self) -> Result<(), train::Error>;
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

    fn reset_moments(&mut self) -> Result<(), train::Error> {
        Self::reset_moments(self)
    }
}

impl<I: InnerTrainer> Cluster<I> {
    /// The inner trainer.
    pub fn inner_mut(&mut self) -> &mut I {
        &mut self.trainer
    }

    /// Statistics of a fragment's update in flight.
    pub fn contribution_stats(&self, fragment: usize) -> Option<ContributionStats> {
        self.parts[fragment].in_flight.as_ref().map(|sent| sent.contributed)
    }

    /// Drops the residuals, to simulate a crash or an attack.
    pub fn forget_residuals(&mut self) {
        for part in &mut self.parts {
            part.residual = Residual::new(part.residual.values().len());
        }
    }
}
