//! All-gathers the full weights of one bucket at a time (ZeRO-3). If passes read rounded weights,
//! partitions are rounded first, which halves the traffic.

use std::collections::VecDeque;

use neuroshard_kernels::ops::{Kernels, elementwise};
use neuroshard_kernels::tensor::Tensor;
use neuroshard_model::Bucket;

use super::bucket_comm::{BucketComm, PendingBucket};
use crate::Error;
use crate::optimizer::state::State;

/// Buffers for full buckets: the one in use, and the prefetched one.
#[derive(Debug, Default)]
pub(crate) struct WeightGatherer {
    /// Buffers by the kind of bucket: embedding, block, head.
    free: [Vec<Bucket<Tensor>>; 3],
    /// The buckets to come, in order.
    order: VecDeque<usize>,
    prefetched: Option<(usize, PendingBucket)>,
}

impl WeightGatherer {
    /// Sets which buckets will be gathered, in order.
    pub fn set_order(&mut self, order: Vec<usize>) {
        self.order = order.into();
        self.prefetched = None;
    }

    /// The full weights of the next bucket, `b`. Prefetches the one after it.
    pub fn gather(
        &mut self,
        state: &State,
        buckets: &mut BucketComm,
        b: usize,
    ) -> Result<Bucket<Tensor>, Error> {
        let expected = self.order.pop_front();
        debug_assert_eq!(expected, Some(b), "buckets are gathered in the order that was set");
        let pending = match self.prefetched.take() {
            Some((ahead, pending)) if ahead == b => pending,
            _ => self.start(state, buckets, b)?,
        };
        let bucket = buckets.wait(pending)?;
        if let Some(&next) = self.order.front() {
            self.prefetched = Some((next, self.start(state, buckets, next)?));
        }
        Ok(bucket)
    }

    /// Takes a buffer back.
    pub fn release(&mut self, bucket: Bucket<Tensor>) {
        self.free[kind(&bucket)].push(bucket);
    }

    fn start(
        &mut self,
        state: &State,
        buckets: &BucketComm,
        b: usize,
    ) -> Result<PendingBucket, Error> {
        let kernels = buckets.kernels();
        let slices = &state.weights[b];
        let mut whole = match self.free[kind(slices)].pop() {
            Some(bucket) => bucket,
            None => whole_like(kernels, state, b)?,
        };
        let division = state.division;
        whole.as_mut().zip(slices.as_ref()).try_map(|_, (whole, slice)| {
            let len = whole.shape().len();
            let range = division.weights(len);
            let to = whole.view_mut().reshape(&[len]).rows(range.clone());
            let from = slice.view().reshape(&[range.len()]);
            elementwise::convert(kernels, to, from)
        })?;
        Ok(buckets.gather(whole))
    }
}

/// A zeroed full-size bucket `b`.
fn whole_like(kernels: &dyn Kernels, state: &State, b: usize) -> Result<Bucket<Tensor>, Error> {
    let zeros = |name: &str, shape: &[usize]| kernels.zeros(state.compute_dtype(name), shape);
    let whole = state.shapes[b].clone().try_map(|name, shape| zeros(name, &shape))?;
    // The copy of a tied head has the shape of the table, which is not a weight of this stage.
    Ok(match (whole, &state.weights[b]) {
        (Bucket::Head { final_norm, lm_head: None }, Bucket::Head { lm_head: Some(_), .. }) => {
            let head = zeros("lm_head", &state.table_shape)?;
            Bucket::Head { final_norm, lm_head: Some(head) }
        }
        (whole, _) => whole,
    })
}

fn kind<T>(bucket: &Bucket<T>) -> usize {
    match bucket {
        Bucket::Embedding(_) | Bucket::Empty => 0,
        Bucket::Block { .. } | Bucket::Adapter { .. } => 1,
        Bucket::Head { .. } => 2,
    }
}
