//! [`WeightsView`]: the weights of a running job, for its observer.

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_formats::checkpoint::TensorGroup;
use neuroshard_train as train;
use neuroshard_train::Trainer;

use super::Error;

/// The trained weights between two steps. With LoRA, these are the adapter's. Reading them changes
/// no result.
#[derive(Clone, Copy, Debug)]
pub struct WeightsView<'a> {
    #[doc(hidden)]
    pub trainer: &'a Trainer,
}

impl WeightsView<'_> {
    /// The optimizer steps done.
    pub fn step(&self) -> u64 {
        self.trainer.steps_done()
    }

    /// The name and the shape of each weight, such as `embedding` or `blocks.0.qkv`.
    pub fn shapes(&self) -> Vec<(String, Vec<usize>)> {
        self.trainer.plan().dims.trainable_shapes()
    }

    /// A copy of the whole weight `name`, in row-major order. Collective: every rank must read the
    /// same weights in the same order, and each gets all elements.
    ///
    /// # Errors
    /// If there is no such weight, or a rank or its device fails.
    pub fn read(&self, name: &str) -> Result<Vec<f32>, Error> {
        let shapes = self.shapes();
        let Some(index) = shapes.iter().position(|(known, _)| known == name) else {
            let failure = Diagnostic::new(format!("the run trains no weight called `{name}`"));
            return Err(failure.with_remedy("`WeightsView::shapes` lists the names").into());
        };
        let read = self.trainer.read_tensor(TensorGroup::Weights, index, 0)?;
        let mut values = read.unwrap_or_else(|| vec![0.0; shapes[index].1.iter().product()]);
        for part in values.chunks_mut(BROADCAST_ELEMENTS) {
            let sent = self.trainer.mesh().world().broadcast(0, bytemuck::cast_slice_mut(part));
            sent.map_err(train::Error::from)?;
        }
        Ok(values)
    }
}

/// MPI counts the bytes of a message in 31 bits.
const BROADCAST_ELEMENTS: usize = 1 << 24;
