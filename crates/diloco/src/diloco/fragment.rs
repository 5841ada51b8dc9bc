//! Model fragments that are exchanged at different times (Streaming DiLoCo: Douillard et al. 2025,
//! arXiv:2501.18512).

use std::ops::Range;

use super::{InnerTrainer, RankPlace};
use crate::codec::Layout;
use crate::model::{Bucket, Dims, Params, TiedHead};
use crate::train::{self, WeightRange};

/// Whole tensors of a model, in canonical order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fragment {
    /// Its number, from 0.
    pub index: usize,
    /// Numbers of its tensors in the model's canonical order, ascending.
    pub tensors: Vec<usize>,
    /// Its flat vector.
    pub layout: Layout,
    /// The slabs of each rank. Empty if the ranks divide them evenly.
    pub slices: Vec<Range<usize>>,
}

/// At most one slab of every rank. The ranks move these at once, and then each works on its own.
pub(super) struct SlabGroup {
    pub ranges: Vec<WeightRange>,
    /// This rank's slab within its slice; empty if it has none here.
    pub own: Range<usize>,
}

impl Fragment {
    /// Gives every rank the slabs of its own pipeline stage, whose blocks are in `stages`, so that
    /// no weights travel between ranks for an update or an outer step. This changes no result.
    pub fn align_with_stages(&mut self, dims: &Dims, stages: &[Range<usize>]) {
        let (mut tensors, mut end) = (0, 0);
        let slice = |layers: &Range<usize>| {
            let buckets = Bucket::shapes(dims, layers.clone(), TiedHead::Shared).into_iter();
            tensors += buckets.map(|bucket| bucket.into_named().len()).sum::<usize>();
            let start = end;
            end = self.layout.slabs().partition_point(|slab| self.tensors[slab.tensor] < tensors);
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
            trainer.read_ranges(&ranges, &mut slice[own])?;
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
            trainer.write_ranges(&ranges, &slice[own])?;
        }
        trainer.finish_writes()
    }

    /// The first slab of every rank, then the second, and so on.
    pub(super) fn groups(&self, place: RankPlace) -> impl Iterator<Item = SlabGroup> {
        let (layout, mut owned) = (&self.layout, self.owned_slabs(place));
        let mut slices: Vec<_> =
            (0..place.ranks).map(|rank| self.slice(RankPlace { rank, ..place })).collect();
        std::iter::from_fn(move || {
            let next_range = |(owner, slice): (usize, &mut Range<usize>)| {
                let slab = &layout.slabs()[slice.next()?];
                let tensor_len = layout.tensors()[slab.tensor].range.len();
                let (tensor, range) = (self.tensors[slab.tensor], layout.within_tensor(slab));
                Some(WeightRange { tensor, tensor_len, range, owner })
            };
            let ranges: Vec<_> = slices.iter_mut().enumerate().filter_map(next_range).collect();
            let own = owned.next().map_or(0..0, |(_, range)| range);
            (!ranges.is_empty()).then_some(SlabGroup { ranges, own })
        })
    }
}

/// The tensors of a model's flat vector.
pub fn weights_layout(dims: &Dims) -> Layout {
    let named = Params::shapes(dims).into_named();
    Layout::new(named.into_iter().map(|(name, shape)| (name, shape.iter().product())))
}

/// The `count` fragments of a model, strided: fragment p has the blocks l with l mod P = p. The
/// embedding goes with fragment 0, final norm and head with the last one. A single fragment is the
/// whole model in canonical order.
///
/// # Panics
/// If `count` is 0 or exceeds the number of blocks.
pub fn fragments(dims: &Dims, count: usize) -> Vec<Fragment> {
    assert!((1..=dims.layers.max(1)).contains(&count), "{count} fragments");
    let mut members = vec![Vec::new(); count];
    let mut next = 0;
    for bucket in Bucket::shapes(dims, 0..dims.layers, TiedHead::Shared) {
        let owner = match &bucket {
            Bucket::Embedding(_) => 0,
            Bucket::Block { layer, .. } => layer % count,
            Bucket::Head { .. } => count - 1,
        };
        for (name, shape) in bucket.into_named() {
            members[owner].push((next, name, shape.iter().product::<usize>()));
            next += 1;
        }
    }
    let fragment = |(index, tensors): (usize, Vec<(usize, String, usize)>)| Fragment {
        index,
        tensors: tensors.iter().map(|tensor| tensor.0).collect(),
        layout: Layout::new(tensors.into_iter().map(|(_, name, elements)| (name, elements))),
        slices: Vec::new(),
    };
    members.into_iter().enumerate().map(fragment).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dims(layers: usize, tied: bool) -> Dims {
        let config = crate::model::Config::default();
        Dims { layers, tied, ..config.dims().expect("the default model") }
    }

    #[test]
    fn aligned_slices_hold_the_tensors_of_their_stages() {
        for (tied, count) in [(false, 1), (true, 1), (false, 3)] {
            let (dims, stages) = (dims(6, tied), [0..1, 1..5, 5..6]);
            for mut fragment in fragments(&dims, count) {
                fragment.align_with_stages(&dims, &stages);
                let (layout, mut slabs) = (&fragment.layout, 0);
                for (rank, layers) in stages.iter().enumerate() {
                    let buckets = Bucket::shapes(&dims, layers.clone(), TiedHead::Shared);
                    let held: Vec<_> = buckets.into_iter().flat_map(Bucket::into_named).collect();
                    for (slab, _) in fragment.owned_slabs(RankPlace { rank, ranks: 3 }) {
                        let name = &layout.tensors()[layout.slabs()[slab].tensor].name;
                        assert!(held.iter().any(|(own, _)| own == name), "{name} on {rank}");
                        slabs += 1;
                    }
                }
                assert_eq!(slabs, layout.slabs().len());
            }
        }
    }

    #[test]
    fn one_fragment_is_the_model() {
        for tied in [true, false] {
            let dims = dims(3, tied);
            let all = fragments(&dims, 1);
            assert_eq!(all.len(), 1);
            assert_eq!(all[0].layout, weights_layout(&dims));
            assert!(all[0].tensors.iter().copied().eq(0..all[0].tensors.len()));
        }
    }

    #[test]
    fn every_tensor_is_in_one_fragment() {
        for (layers, count, tied) in [(3, 2, true), (5, 5, false), (7, 3, false), (4, 2, true)] {
            let dims = dims(layers, tied);
            let (whole, parts) = (weights_layout(&dims), fragments(&dims, count));
            let mut seen = vec![false; whole.tensors().len()];
            for part in &parts {
                assert!(part.tensors.is_sorted());
                for (&i, section) in part.tensors.iter().zip(part.layout.tensors()) {
                    assert!(!std::mem::replace(&mut seen[i], true));
                    assert_eq!(section.name, whole.tensors()[i].name);
                    assert_eq!(section.range.len(), whole.tensors()[i].range.len());
                    let layer = section.name.strip_prefix("blocks.");
                    let layer = layer.and_then(|rest| rest.split('.').next()?.parse().ok());
                    let owner = match layer {
                        Some(layer) => usize::rem_euclid(layer, count),
                        None if section.name == "embedding" => 0,
                        None => count - 1,
                    };
                    assert_eq!(part.index, owner, "{}", section.name);
                }
            }
            assert!(seen.into_iter().all(|s| s));
        }
    }
}
