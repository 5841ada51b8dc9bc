//! Gradient accumulation in a private step: each sequence's gradient is clipped before it is added.

use super::{Clipping, ClippingPass, PrivacySecret};
use crate::model::Bucket;
use crate::ops::elementwise;
use crate::tensor::{DType, Tensor, ViewMut};
use crate::train::Error;
use crate::train::communication::bucket_comm::BucketComm;
use crate::train::passes::gradients::GradAccumulator;

impl GradAccumulator {
    /// Takes the place of [`Self::finish_micro_batch`]: bucket `b` has the gradient of a sequence,
    /// or none if this place of the batch is empty.
    pub(in crate::train) fn finish_sequence(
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
            let unused = clipping.add(sequence, &mut self.shard_sums[b], gradient);
            self.pools[self.pool_of[b]].extend(unused);
        }
        if !(sequence + 1).is_multiple_of(self.micro_batches.per_shard) {
            return Ok(());
        }
        let sum = match self.shard_sums[b].take() {
            Some(sum) => sum,
            // All its places are empty.
            None => Bucket::zeros(self.kernels.as_ref(), self.shapes[b].clone())?,
        };
        self.finish_shard(b, sequence, sum, buckets)
    }

    /// Keeps the rows of a tied head's gradient that belong to the `tokens` of a sequence, if its
    /// norm is measured.
    pub(in crate::train) fn keep_head_rows(&mut self, b: usize, sequence: usize, tokens: &Tensor) {
        let Some(clipping) = self.clipping.as_mut().filter(|clipping| clipping.needs_rows()) else {
            return;
        };
        let Some(Bucket::Head { lm_head: Some(head), .. }) = &self.current[b] else { return };
        let (width, rows) = (head.shape().len() / head.shape()[0], clipping.head_rows(sequence));
        rows.clear();
        for &token in tokens.host::<u32>() {
            rows.extend_from_slice(&head.host()[token as usize * width..][..width]);
        }
    }

    /// Keeps the gradient of the embedding's output, if the head is tied and the norm is measured.
    pub(in crate::train) fn keep_embedding_rows(
        &mut self,
        sequence: usize,
        gradient: &Tensor,
    ) -> Result<(), Error> {
        let kernels = self.kernels.clone();
        let Some(clipping) = self.clipping.as_mut().filter(|clipping| clipping.needs_rows()) else {
            return Ok(());
        };
        let (rows, shape) = (clipping.embedding_rows(sequence), gradient.shape());
        rows.resize(shape.len(), 0.0);
        let out = ViewMut::from_slice(rows, &shape);
        match gradient.dtype() {
            DType::Bf16 => elementwise::widen(kernels.as_ref(), out, gradient.view())?,
            _ => elementwise::copy(kernels.as_ref(), out, gradient.view())?,
        }
        Ok(())
    }

    /// Adds the noise of a private step to this rank's part of the sums. The gradient of a tied
    /// head is part of the embedding's.
    pub(in crate::train) fn add_noise(
        &mut self,
        secret: PrivacySecret,
        step: u64,
        std: f64,
        is_tied: bool,
    ) {
        for (total, shapes) in self.total.iter_mut().zip(&self.shapes) {
            let Some(total) = total else { unreachable!("every bucket has been summed") };
            for (name, (sum, shape)) in total.as_mut().zip(shapes.as_ref()).into_named() {
                if is_tied && name == "lm_head" {
                    continue;
                }
                let range = self.division.gradient(shape.iter().product());
                secret.add_noise(step, &name, std, range, sum.host_mut());
            }
        }
    }
}
