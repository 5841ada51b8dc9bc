//! The flat vector of a model's weights, and its division among the ranks of a cluster.

use std::ops::Range;

use neuroshard_kernels::tensor::ViewMut;
use neuroshard_model::{Bucket, Dims, TiedHead};
use neuroshard_train::{self as train, WeightRange};

use super::{InnerTrainer, RankPlace};
use crate::codec::Layout;

/// Assigns every rank a slice of consecutive slabs of a model's flat vector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlabPartition {
    /// The model's tensors, in canonical order.
    pub layout: Layout,
    /// The slabs of each rank. Empty if the ranks divide them evenly.
    slices: Vec<Range<usize>>,
}

/// At most one slab of every rank. The ranks move these at once, and then each works on its own.
pub(super) struct SlabGroup {
    pub ranges: Vec<WeightRange>,
    /// This rank's slab within its slice; empty if it has none here.
    pub own: Range<usize>,
}

impl SlabPartition {
    /// Divides the slabs of a model evenly among any number of ranks.
    pub fn new(dims: &Dims) -> Self {
        Self { layout: weights_layout(dims), slices: Vec::new() }
    }

    /// Gives every rank the slabs of its own pipeline stage, whose blocks are in `stages`, so that
    /// no weights travel between ranks for an update or an outer step. This changes no result.
    pub fn align_with_stages(&mut self, dims: &Dims, stages: &[Range<usize>]) {
        let mut tensors = 0;
        let mut end = 0;
        let slice = |layers: &Range<usize>| {
            let buckets = Bucket::shapes(dims, layers.clone(), TiedHead::Shared).into_iter();
            tensors += buckets.map(|bucket| bucket.into_named().len()).sum::<usize>();
            let start = end;
            end = self.layout.slabs().partition_point(|slab| slab.tensor < tensors);
            start..end
        };
        self.slices = stages.iter().map(slice).collect();
    }

    /// The numbers of a rank's slabs.
    fn slice(&self, RankPlace { rank, ranks }: RankPlace) -> Range<usize> {
        let aligned = self.slices.get(rank).filter(|_| self.slices.len() == ranks);
        aligned.cloned().unwrap_or_else(|| self.layout.slice(rank, ranks))
    }

    /// The elements of a rank's slice in the flat vector.
    pub fn owned_elements(&self, place: RankPlace) -> Range<usize> {
        self.layout.elements_in(&self.slice(place))
    }

    /// The numbers of a rank's slabs, and their elements within its slice.
    pub fn owned_slabs(&self, place: RankPlace) -> impl Iterator<Item = (usize, Range<usize>)> {
        let first = self.owned_elements(place).start;
        self.slice(place).map(move |index| {
            let range = &self.layout.slabs()[index].range;
            (index, range.start - first..range.end - first)
        })
    }

    /// This rank's slice of a trainer's weights. Collective.
    pub fn read(&self, trainer: &impl InnerTrainer) -> Result<Vec<f32>, train::Error> {
        let mut slice = vec![0.0; self.owned_elements(trainer.place()).len()];
        for SlabGroup { ranges, own } in self.groups(trainer.place()) {
            let shape = [own.len()];
            trainer.read_ranges(&ranges, ViewMut::from_slice(&mut slice[own], &shape))?;
        }
        Ok(slice)
    }

    /// Overwrites a trainer's weights with every rank's `slice`. Collective.
    pub fn write(
        &self,
        trainer: &mut impl InnerTrainer,
        slice: &[f32],
    ) -> Result<(), train::Error> {
        for SlabGroup { ranges, own } in self.groups(trainer.place()) {
            let mut slab = slice[own.clone()].to_vec();
            trainer.write_ranges(&ranges, ViewMut::from_slice(&mut slab, &[own.len()]))?;
        }
        trainer.finish_writes()
    }

    /// The first slab of every rank, then the second, and so on.
    pub(super) fn groups(&self, place: RankPlace) -> impl Iterator<Item = SlabGroup> {
        let layout = &self.layout;
        let mut owned = self.owned_slabs(place);
        let mut slices: Vec<_> =
            (0..place.ranks).map(|rank| self.slice(RankPlace { rank, ..place })).collect();
        std::iter::from_fn(move || {
            let next_range = |(owner, slice): (usize, &mut Range<usize>)| {
                let slab = &layout.slabs()[slice.next()?];
                let tensor_len = layout.tensors()[slab.tensor].range.len();
                let range = layout.within_tensor(slab);
                Some(WeightRange { tensor: slab.tensor, tensor_len, range, owner })
            };
            let ranges: Vec<_> = slices.iter_mut().enumerate().filter_map(next_range).collect();
            let own = owned.next().map_or(0..0, |(_, range)| range);
            (!ranges.is_empty()).then_some(SlabGroup { ranges, own })
        })
    }
}

/// The tensors of a model's flat vector.
pub fn weights_layout(dims: &Dims) -> Layout {
    let named = dims.trainable_shapes();
    Layout::new(named.into_iter().map(|(name, shape)| (name, shape.iter().product())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligned_slices_hold_the_tensors_of_their_stages() {
        let default = neuroshard_model::Config::default().dims().expect("the default model");
        let stages = [0..1, 1..5, 5..6];
        for tied in [false, true] {
            let dims = Dims { layers: 6, tied, ..default };
            let mut partition = SlabPartition::new(&dims);
            partition.align_with_stages(&dims, &stages);
            let layout = &partition.layout;
            let mut slabs = 0;
            for (rank, layers) in stages.iter().enumerate() {
                let buckets = Bucket::shapes(&dims, layers.clone(), TiedHead::Shared);
                let held: Vec<_> = buckets.into_iter().flat_map(Bucket::into_named).collect();
                for (slab, _) in partition.owned_slabs(RankPlace { rank, ranks: 3 }) {
                    let name = &layout.tensors()[layout.slabs()[slab].tensor].name;
                    assert!(held.iter().any(|(own, _)| own == name), "{name} on {rank}");
                    slabs += 1;
                }
            }
            assert_eq!(slabs, layout.slabs().len());
        }
    }
}
