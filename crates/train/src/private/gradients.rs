//! Gradient accumulation in a private step: each sequence's gradient is clipped before it is added.

use neuroshard_kernels::ops::elementwise;
use neuroshard_kernels::tensor::{DType, Tensor, View};
use neuroshard_model::{Bucket, MicroBatchActivations, Scratch};

use super::{Clipping, ClippingPass, PrivacySecret};
use crate::Error;
use crate::communication::bucket_comm::BucketComm;
use crate::optimizer::state::slice_mut;
use crate::passes::gradients::GradAccumulator;

impl GradAccumulator {
    /// Replaces [`Self::finish_micro_batch`]: bucket `b` has the gradient of a sequence, or none if
    /// this slot of the batch is empty.
    pub(crate) fn finish_sequence(
        &mut self,
        clipping: &mut Clipping,
        b: usize,
        sequence: usize,
        buckets: &mut BucketComm,
    ) -> Result<(), Error> {
        let pass = clipping.pass;
        if let Some(gradient) = self.current[b].as_ref().filter(|_| pass != ClippingPass::Add) {
            clipping.measure(self.kernels.as_ref(), b, sequence, gradient)?;
        }
        match pass {
            ClippingPass::Measure => self.pools[self.pool_of[b]].extend(self.current[b].take()),
            ClippingPass::Add => self.add_sequence(clipping, b, sequence, buckets)?,
            // The embedding comes last.
            ClippingPass::Whole if b == 0 => {
                clipping.finish_norm(sequence);
                for b in 0..self.shapes.len() {
                    self.add_sequence(clipping, b, sequence, buckets)?;
                }
            }
            ClippingPass::Whole => {}
        }
        Ok(())
    }

    fn add_sequence(
        &mut self,
        clipping: &Clipping,
        b: usize,
        sequence: usize,
        buckets: &mut BucketComm,
    ) -> Result<(), Error> {
        if let Some(gradient) = self.current[b].take() {
            let unused =
                clipping.add(self.kernels.as_ref(), sequence, &mut self.shard_sums[b], gradient)?;
            self.pools[self.pool_of[b]].extend(unused);
        }
        if !(sequence + 1).is_multiple_of(self.micro_batches.per_shard) {
            return Ok(());
        }
        let sum = match self.shard_sums[b].take() {
            Some(sum) => sum,
            // All its slots are empty.
            None => self.zero_gradient(b)?,
        };
        self.finish_shard(b, sequence, sum, buckets)
    }

    /// A buffer from the pool of bucket `b`, cleared.
    pub(crate) fn zero_gradient(&mut self, b: usize) -> Result<Bucket<Tensor>, Error> {
        self.current(b)?;
        let Some(mut zeros) = self.current[b].take() else { unreachable!("just opened") };
        for (_, tensor) in zeros.as_mut().into_named() {
            elementwise::fill(self.kernels.as_ref(), tensor.view_mut(), 0.0)?;
        }
        Ok(zeros)
    }

    /// Keeps the rows of a tied head's gradient that belong to the tokens of a sequence, if its
    /// norm is measured.
    pub(crate) fn keep_head_rows(
        &mut self,
        b: usize,
        sequence: usize,
        acts: &MicroBatchActivations,
        scratch: &mut Scratch,
    ) -> Result<(), Error> {
        let Some(clipping) = &mut self.clipping else { return Ok(()) };
        let Some(Bucket::Head { lm_head: Some(head), .. }) = &self.current[b] else {
            return Ok(());
        };
        let kernels = self.kernels.as_ref();
        let head = match &mut scratch.token_gradients {
            Some(tokens) => &*tokens.pad(kernels, head)?,
            None => head,
        };
        clipping.keep_head_rows(kernels, sequence, head, acts.gradient_rows())
    }

    /// Keeps the gradient of the embedding's output, if the head is tied and the norm is measured.
    pub(crate) fn keep_embedding_rows(
        &mut self,
        sequence: usize,
        gradient: &Tensor,
    ) -> Result<(), Error> {
        let Some(clipping) = &mut self.clipping else { return Ok(()) };
        clipping.keep_embedding_rows(self.kernels.as_ref(), sequence, gradient)
    }

    /// Adds the noise of a private step to this rank's part of the sums. The gradient of a tied
    /// head is part of the embedding's. The host draws it, so the secret never reaches a GPU.
    pub(crate) fn add_noise(
        &mut self,
        secret: PrivacySecret,
        step: u64,
        std: f64,
        is_tied: bool,
    ) -> Result<(), Error> {
        let kernels = self.kernels.as_ref();
        let mut noise = Vec::new();
        let mut staged =
            kernels.is_gpu().then(|| kernels.zeros(DType::F32, &[NOISE_ELEMENTS])).transpose()?;
        for (total, shapes) in self.total.iter_mut().zip(&self.shapes) {
            let Some(total) = total else { unreachable!("every bucket has been summed") };
            for (name, (sum, shape)) in total.as_mut().zip(shapes.as_ref()).into_named() {
                if is_tied && name == "lm_head" {
                    continue;
                }
                let held = self.division.gradient(shape.iter().product());
                let updated = self.division.updated(shape.iter().product());
                for first in updated.clone().step_by(NOISE_ELEMENTS) {
                    let part = first..updated.end.min(first + NOISE_ELEMENTS);
                    let len = part.len();
                    let Some(staged) = &mut staged else {
                        let values = &mut sum.host_mut()[first - held.start..][..len];
                        secret.add_noise(step, &name, std, part, values);
                        continue;
                    };
                    // Adding to -0 preserves every number, even -0.
                    noise.clear();
                    noise.resize(len, -0.0);
                    secret.add_noise(step, &name, std, part.clone(), &mut noise);
                    let mut staged = staged.view_mut().rows(0..len);
                    elementwise::copy(
                        kernels,
                        staged.reborrow(),
                        View::from_slice(&noise, &[len]),
                    )?;
                    elementwise::add(
                        kernels,
                        slice_mut(sum.view_mut(), &held, &part),
                        staged.as_view(),
                    )?;
                }
            }
        }
        Ok(())
    }
}

/// Noise is drawn and uploaded in parts of this many elements (4 MiB).
const NOISE_ELEMENTS: usize = 1 << 20;
