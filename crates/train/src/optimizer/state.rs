//! This rank's share of the weights and optimizer moments.

use std::ops::Range;

use neuroshard_kernels::ops::{Kernels, Profile, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};
use neuroshard_model::{Bucket, Dims, HeadParams, TiedHead, compute_dtype, fill_initial_weight};

use super::muon::MuonMemory;
use super::token_rows::TokenRows;
use crate::communication::bucket_comm::BucketComm;
use crate::integrity::memory::StateChecksum;
use crate::parallel::ZeroLayout;
use crate::{Error, Plan};

/// The buckets of a stage and their indices: the embedding's is 0, the head's is the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StageLayout {
    first_layer: usize,
    end_layer: usize,
    all_layers: usize,
    /// Whether the LM head is tied to the embedding table, and trained.
    pub is_tied: bool,
}

/// What a rank keeps between steps. Full tensors have their own shapes; partitions are flat.
#[derive(Debug)]
pub(crate) struct State {
    /// The f32 master weights. A tied head in another stage than the embedding holds a copy.
    pub weights: Vec<Bucket<Tensor>>,
    /// The rounded copies that forward and backward read, if this rank holds full weights.
    pub rounded: Option<Vec<Bucket<Tensor>>>,
    /// The full weights under ZeRO-3, present from `Comm::gather_weights` to
    /// `release_weights`.
    pub gathered: Vec<Option<Bucket<Tensor>>>,
    /// With LoRA: the full weights of the base model, from `Trainer::load_base` on. All other
    /// fields then hold only the adapter.
    pub frozen: Option<Vec<Bucket<Tensor>>>,
    /// One for each frozen table, if the adapter trains tokens.
    pub token_rows: Vec<TokenRows>,
    precision: Profile,
    pub m: Vec<Bucket<Tensor>>,
    /// Second moments. Those of weights that use Muon are empty.
    pub v: Vec<Bucket<Tensor>>,
    /// For the weights that use Muon.
    pub muon: Option<MuonMemory>,
    /// Shapes of the whole tensors of the stage, without copies.
    pub shapes: Vec<Bucket<Vec<usize>>>,
    /// The shape of the trained rows of the embedding table, and of a head.
    pub table_shape: [usize; 2],
    /// The role of each bucket.
    pub layout: StageLayout,
    /// How tensors are partitioned among the ranks.
    pub division: ZeroLayout,
    /// Whatever writes owned weights or moments must keep this current.
    pub checksum: StateChecksum,
}

/// Which rounded copies to refresh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rounding {
    All,
    /// The copies that the update did not write with the weights: norms, which are not matrices,
    /// and a head that copies another stage's table.
    NotUpdated,
}

impl StageLayout {
    /// The stage that has the blocks `layers`.
    pub fn new(dims: &Dims, layers: Range<usize>) -> Self {
        let first_layer = layers.start;
        let end_layer = layers.end;
        Self { first_layer, end_layer, all_layers: dims.layers, is_tied: dims.trains_tied_head() }
    }

    /// The stage's blocks.
    pub fn layers(self) -> Range<usize> {
        self.first_layer..self.end_layer
    }

    pub fn len(self) -> usize {
        usize::from(self.has_embedding()) + self.layers().len() + usize::from(self.has_head())
    }

    /// Whether this is the first stage.
    pub fn has_embedding(self) -> bool {
        self.first_layer == 0
    }

    /// Whether this is the last stage.
    pub fn has_head(self) -> bool {
        self.end_layer == self.all_layers
    }

    /// The bucket index of block `layer`.
    pub fn block(self, layer: usize) -> usize {
        usize::from(self.has_embedding()) + layer - self.first_layer
    }

    /// The bucket index of the head.
    pub fn head(self) -> usize {
        self.len() - 1
    }

    /// The buckets whose weights the head reads, including the embedding's if it is tied.
    pub fn head_buckets(self) -> impl Iterator<Item = usize> {
        let table = (self.is_tied && self.has_embedding()).then_some(0);
        table.into_iter().chain([self.head()])
    }

    /// The buckets in the order in which forward reads their weights.
    pub fn forward_order(self) -> Vec<usize> {
        let mut order = Vec::new();
        if self.has_embedding() {
            order.push(0);
        }
        order.extend(self.layers().map(|layer| self.block(layer)));
        if self.has_head() {
            order.extend(self.head_buckets());
        }
        order
    }
}

impl State {
    /// The state of a stage, with all weights and moments zero.
    pub fn new(
        kernels: &dyn Kernels,
        plan: &Plan,
        layout: StageLayout,
        division: ZeroLayout,
    ) -> Result<Self, Error> {
        let dims = &plan.dims;
        let shapes = Bucket::shapes(dims, layout.layers(), TiedHead::Shared);
        let shared = if layout.has_embedding() { TiedHead::Shared } else { TiedHead::Separate };
        let weight = |_: &str, shape: Vec<usize>| {
            let range = division.weights(shape.iter().product());
            kernels.zeros(DType::F32, &held_shape(&shape, &range))
        };
        let moments = |has_moments: &dyn Fn(&str) -> bool| -> Result<Vec<Bucket<Tensor>>, Error> {
            let zeros = |shape: &Bucket<Vec<usize>>| {
                shape.clone().try_map(|name, shape| {
                    let len = if has_moments(name) { shape.iter().product() } else { 0 };
                    kernels.zeros(DType::F32, &held_shape(&shape, &division.updated(len)))
                })
            };
            Ok(shapes.iter().map(zeros).collect::<Result<_, _>>()?)
        };
        let weight_shapes = Bucket::shapes(dims, layout.layers(), shared);
        let weights = weight_shapes
            .iter()
            .cloned()
            .map(|bucket| bucket.try_map(weight))
            .collect::<Result<Vec<_>, _>>()?;
        let precision = plan.precision;
        let is_rounded = precision.activation_dtype() != DType::F32 && division.has_whole_weights();
        let zeros = |bucket: Bucket<Vec<usize>>| {
            bucket.try_map(|name, shape| kernels.zeros(compute_dtype(precision, name), &shape))
        };
        let rounded = is_rounded.then(|| weight_shapes.into_iter().map(zeros).collect());
        Ok(Self {
            gathered: weights.iter().map(|_| None).collect(),
            weights,
            rounded: rounded.transpose()?,
            frozen: None,
            token_rows: Vec::new(),
            precision,
            m: moments(&|_| true)?,
            v: moments(&|name| plan.has_second_moments(name))?,
            muon: MuonMemory::new(kernels, plan, layout.layers(), division)?,
            shapes,
            checksum: StateChecksum::new(kernels)?,
            table_shape: [dims.trainable_rows(), dims.width],
            layout,
            division,
        })
    }

    /// Sets the weights to the plan's random ones. Each rank generates only its partition; if ranks
    /// hold full weights, they all-gather them. Collective over the data-parallel ranks.
    pub fn initialize(
        &mut self,
        kernels: &dyn Kernels,
        plan: &Plan,
        comm: &mut BucketComm,
    ) -> Result<(), Error> {
        let dims = &plan.dims;
        let division = self.division;
        let shapes = Bucket::shapes(dims, self.layout.layers(), TiedHead::Separate);
        let mut values = Vec::new();
        for (bucket, shapes) in self.weights.iter_mut().zip(&shapes) {
            for (name, (weight, shape)) in bucket.as_mut().zip(shapes.as_ref()).into_named() {
                let len = shape.iter().product();
                let held = division.weights(len);
                let owned = division.owned(len);
                for first in owned.clone().step_by(INIT_ELEMENTS) {
                    let part = first..owned.end.min(first + INIT_ELEMENTS);
                    values.resize(part.len(), 0.0);
                    fill_initial_weight(dims, plan.initialization(), &name, first, &mut values);
                    let to = slice_mut(weight.view_mut(), &held, &part);
                    elementwise::copy(kernels, to, View::from_slice(&values, &[part.len()]))?;
                }
            }
        }
        self.share_partitions(kernels, comm, Rounding::All)
    }

    /// After each rank has written its partition: all-gathers the masters if ranks hold all of
    /// them, and refreshes the rounded copies. Collective over the data-parallel ranks.
    pub fn share_partitions(
        &mut self,
        kernels: &dyn Kernels,
        comm: &mut BucketComm,
        which: Rounding,
    ) -> Result<(), Error> {
        if self.division.has_whole_masters() && self.division.ranks > 1 {
            comm.gather_all(&mut self.weights)?;
            return self.round(kernels, comm, Rounding::All);
        }
        self.round(kernels, comm, which)
    }

    /// The full weights of bucket `b`, as the passes read them. Partitioned weights must have been
    /// gathered.
    pub fn compute_weights(&self, b: usize) -> &Bucket<Tensor> {
        match &self.gathered[b] {
            Some(whole) => whole,
            None => {
                debug_assert!(self.division.has_whole_weights(), "weights have been gathered");
                &self.rounded.as_ref().unwrap_or(&self.weights)[b]
            }
        }
    }

    /// Bucket `b` of the model itself, whether that is trained or frozen.
    fn model_weights(&self, b: usize) -> &Bucket<Tensor> {
        self.frozen.as_ref().map_or_else(|| self.compute_weights(b), |frozen| &frozen[b])
    }

    /// The embedding table as passes read it.
    pub fn embedding(&self) -> &Tensor {
        self.model_weights(0).embedding()
    }

    /// The weights of block `layer` as passes read them, followed by its adapter.
    pub fn block_weights(&self, layer: usize) -> Vec<&Tensor> {
        let b = self.layout.block(layer);
        let mut weights = self.model_weights(b).as_ref().into_vec();
        if self.frozen.is_some() {
            weights.extend(self.compute_weights(b).as_ref().into_vec());
        }
        weights
    }

    /// Final norm and LM head as passes read them.
    pub fn head_weights(&self) -> HeadParams<&Tensor> {
        let head = self.model_weights(self.layout.head());
        let shares_table = matches!(head, Bucket::Head { lm_head: None, .. });
        head.head(shares_table.then(|| self.embedding()))
    }

    /// The type in which the weight called `name` enters passes.
    pub fn compute_dtype(&self, name: &str) -> DType {
        compute_dtype(self.precision, name)
    }

    /// Refreshes the rounded copies after the masters have changed. If those are partitioned, this
    /// all-gathers the copies, and is collective over the data-parallel ranks.
    pub fn round(
        &mut self,
        kernels: &dyn Kernels,
        comm: &mut BucketComm,
        which: Rounding,
    ) -> Result<(), Error> {
        let Some(rounded) = &mut self.rounded else { return Ok(()) };
        for ((to, from), shapes) in rounded.iter_mut().zip(&self.weights).zip(&self.shapes) {
            let has_moments = |name: &str| match shapes {
                Bucket::Head { lm_head: None, .. } => name != "lm_head",
                _ => true,
            };
            to.as_mut().zip(from.as_ref()).try_map(|name, (to, from)| {
                if which == Rounding::NotUpdated && to.dtype() != DType::F32 && has_moments(name) {
                    return Ok(());
                }
                let whole = 0..to.shape().len();
                let held = self.division.weights(whole.end);
                let to = slice_mut(to.view_mut(), &whole, &held);
                elementwise::convert(kernels, to, from.view().reshape(&[held.len()]))
            })?;
        }
        if !self.division.has_whole_masters() {
            comm.gather_all(rounded)?;
        }
        Ok(())
    }
}

/// The shape of the elements `range` of a tensor: the tensor's own if that is all of it.
pub(crate) fn held_shape(shape: &[usize], range: &Range<usize>) -> Vec<usize> {
    let whole = range.len() == shape.iter().product::<usize>();
    if whole { shape.to_vec() } else { vec![range.len()] }
}

/// Elements `wanted` of a tensor of which this rank holds `held`.
pub(crate) fn slice<'a>(view: View<'a>, held: &Range<usize>, wanted: &Range<usize>) -> View<'a> {
    let from = wanted.start - held.start;
    view.reshape(&[held.len()]).rows(from..from + wanted.len())
}

/// The mutable form of `slice`.
pub(crate) fn slice_mut<'a>(
    view: ViewMut<'a>,
    held: &Range<usize>,
    wanted: &Range<usize>,
) -> ViewMut<'a> {
    let from = wanted.start - held.start;
    view.reshape(&[held.len()]).rows(from..from + wanted.len())
}

/// Initial weights are generated on the host in parts of this many elements (16 MiB).
const INIT_ELEMENTS: usize = 1 << 22;
