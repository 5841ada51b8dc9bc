//! A trainer's state as flat vectors.
//!
//! The flat vector is the model's tensors concatenated in the canonical order of
//! [`Dims::trainable_shapes`]. A tied embedding appears once.
//!
//! A rank may hold only part of the weights, so these functions are collective: all ranks must call
//! them with the same tensors.

use std::ops::Range;

use neuroshard_kernels::ops::elementwise;
use neuroshard_kernels::tensor::{Tensor, View, ViewMut};

use super::state::{Rounding, State};
use crate::model::{Bucket, Dims, TiedHead};
use crate::train::{Error, LossSpikeDetector, Trainer};

impl Trainer {
    /// Overwrites all weights with the flat `values`, and refreshes their rounded copies. All ranks
    /// must pass the same values.
    pub fn write_weights(&mut self, values: &[f32]) -> Result<(), Error> {
        let places = places(&self.plan.dims, values.len());
        for (tensor, place) in places.into_iter().enumerate() {
            self.scatter(tensor, &values[place])?;
        }
        self.reset_checksum()?;
        self.state.round(self.kernels.as_ref(), &mut self.comm.buckets, Rounding::All)
    }

    /// Copies all weights to `out`, flat.
    pub fn read_weights(&self, out: &mut [f32]) -> Result<(), Error> {
        let places = places(&self.plan.dims, out.len());
        let kernels = self.kernels();
        let division = &self.state.division;
        let held = self.state.weights.iter().map(Bucket::as_ref);
        for (number, tensor) in self.numbered(held) {
            let place = &places[number];
            let all = &mut out[place.clone()];
            let part = division.weights(place.len());
            let to = ViewMut::from_slice(&mut all[part.clone()], &[part.len()]);
            elementwise::copy(kernels, to, tensor.view().reshape(&[part.len()]))?;
            if !division.has_whole_masters() {
                self.mesh.dp_group().all_gather_parts(all, &division.parts(place.len()))?;
            }
        }
        if self.stages.len() > 1 {
            for stage in 0..self.stages.len() {
                let places = &places[self.first_tensor(stage)..self.first_tensor(stage + 1)];
                let (Some(first), Some(last)) = (places.first(), places.last()) else { continue };
                let from = stage * self.mesh.dp_group().size();
                let all = &mut out[first.start..last.end];
                self.mesh.world().broadcast(from, bytemuck::cast_slice_mut(all))?;
            }
        }
        Ok(())
    }

    /// Overwrites what this rank holds of the tensor with the canonical index `number`.
    fn scatter(&mut self, number: usize, values: &[f32]) -> Result<(), Error> {
        let part = self.state.division.weights(values.len());
        let mut weights = std::mem::take(&mut self.state.weights);
        let held = self.numbered(weights.iter_mut().map(Bucket::as_mut));
        let copied = held.into_iter().filter(|(n, _)| *n == number).try_for_each(|(_, tensor)| {
            let from = View::from_slice(&values[part.clone()], &[part.len()]);
            elementwise::copy(self.kernels(), tensor.view_mut().reshape(&[part.len()]), from)
        });
        self.state.weights = weights;
        Ok(copied?)
    }

    /// The tensors of this rank's buckets, with their canonical indices. A tied head on another
    /// stage is a copy of the embedding, and has its index.
    pub(crate) fn numbered<T>(&self, buckets: impl Iterator<Item = Bucket<T>>) -> Vec<(usize, T)> {
        let layout = self.state.layout;
        let has_copy = layout.is_tied && !layout.has_embedding();
        let named = buckets.flat_map(Bucket::into_named);
        let first = self.first_tensor(self.mesh.stage());
        let number = |(i, (name, tensor)): (usize, (String, T))| {
            if has_copy && name == "lm_head" { (0, tensor) } else { (first + i, tensor) }
        };
        named.enumerate().map(number).collect()
    }

    /// Number of the first tensor of a stage.
    fn first_tensor(&self, stage: usize) -> usize {
        let buckets = self.stages[..stage]
            .iter()
            .flat_map(|layers| Bucket::shapes(&self.plan.dims, layers.clone(), TiedHead::Shared));
        buckets.map(|bucket| bucket.into_named().len()).sum()
    }

    /// Skips `steps` steps: the schedule advances, and they count as skipped updates.
    pub fn skip(&mut self, steps: u64) {
        self.done += steps;
        self.guard.add_skipped(steps);
    }

    /// Continues after `steps` steps with the optimizer of a new run: zero moments, no updates for
    /// Adam's bias correction, and no history of loss spikes.
    pub fn restart(&mut self, steps: u64) -> Result<(), Error> {
        let State { m, v, .. } = &mut self.state;
        for tensor in named_mut(m).into_iter().chain(named_mut(v)) {
            elementwise::fill(self.kernels.as_ref(), tensor.view_mut(), 0.0)?;
        }
        let train = &self.plan.train;
        self.guard = LossSpikeDetector::new(train.guard_deviations, train.guard_after);
        self.done = 0;
        self.skip(steps);
        self.reset_checksum()
    }
}

/// The ranges of the tensors in a flat vector, which must have `elements` elements.
fn places(dims: &Dims, elements: usize) -> Vec<Range<usize>> {
    let mut places = Vec::new();
    let mut end = 0;
    for (_, shape) in dims.trainable_shapes() {
        let start = end;
        end += shape.iter().product::<usize>();
        places.push(start..end);
    }
    assert_eq!(end, elements, "elements of the tensors");
    places
}

/// The tensors of all buckets, in canonical order.
fn named_mut(buckets: &mut [Bucket<Tensor>]) -> Vec<&mut Tensor> {
    let tensors = buckets.iter_mut().flat_map(|bucket| bucket.as_mut().into_named());
    tensors.map(|(_, tensor)| tensor).collect()
}
