//! The trainer interface of the outer loop.

use neuroshard_kernels::ops::Kernels;
use neuroshard_kernels::tensor::ViewMut;
use neuroshard_model::Dims;
use neuroshard_train as train;
use neuroshard_train::{Trainer, WeightRange};

/// A trainer whose weights can be read and overwritten between steps.
///
/// [`Trainer`] is the real one. Benchmarks of the outer loop have one that does not train.
pub trait InnerTrainer {
    /// The dimensions of its model.
    fn dims(&self) -> &Dims;

    /// Its device.
    fn kernels(&self) -> &dyn Kernels;

    /// This rank's place among the trainer's ranks.
    fn place(&self) -> RankPlace {
        RankPlace::SINGLE
    }

    /// Steps done, including skipped ones.
    fn steps_done(&self) -> u64;

    /// Counts `steps` steps that are not computed.
    fn skip(&mut self, steps: u64);

    /// See [`Trainer::read_ranges`].
    fn read_ranges(&self, ranges: &[WeightRange], own: ViewMut<'_>) -> Result<(), train::Error>;

    /// See [`Trainer::write_ranges`].
    fn write_ranges(
        &mut self,
        ranges: &[WeightRange],
        own: ViewMut<'_>,
    ) -> Result<(), train::Error>;

    /// See [`Trainer::finish_writes`].
    fn finish_writes(&mut self) -> Result<(), train::Error> {
        Ok(())
    }

    /// Zeroes the optimizer's state, and continues as if `steps` steps were done.
    fn restart(&mut self, steps: u64) -> Result<(), train::Error>;
}

/// One of several ranks, each of which owns a [slice](crate::codec::Layout::slice) of the weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RankPlace {
    /// This rank, from 0.
    pub rank: usize,
    /// The number of ranks.
    pub ranks: usize,
}

impl RankPlace {
    /// The only rank, which owns everything.
    pub const SINGLE: Self = Self { rank: 0, ranks: 1 };
}

impl InnerTrainer for Trainer {
    fn dims(&self) -> &Dims {
        &self.plan().dims
    }

    fn kernels(&self) -> &dyn Kernels {
        Self::kernels(self)
    }

    fn place(&self) -> RankPlace {
        let world = self.mesh().world();
        RankPlace { rank: world.rank(), ranks: world.size() }
    }

    fn steps_done(&self) -> u64 {
        Self::steps_done(self)
    }

    fn skip(&mut self, steps: u64) {
        Self::skip(self, steps);
    }

    fn read_ranges(&self, ranges: &[WeightRange], own: ViewMut<'_>) -> Result<(), train::Error> {
        Self::read_ranges(self, ranges, own)
    }

    fn write_ranges(
        &mut self,
        ranges: &[WeightRange],
        own: ViewMut<'_>,
    ) -> Result<(), train::Error> {
        Self::write_ranges(self, ranges, own)
    }

    fn finish_writes(&mut self) -> Result<(), train::Error> {
        Self::finish_writes(self)
    }

    fn restart(&mut self, steps: u64) -> Result<(), train::Error> {
        Self::restart(self, steps)
    }
}
