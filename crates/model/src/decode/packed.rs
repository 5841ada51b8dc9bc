//! The inference model, whose weights are packed once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use neuroshard_kernels::ops::packing::{
    MatrixSource, MatrixSpec, MatrixUsage, PackedWeight, WeightPacker,
};
use neuroshard_kernels::ops::{Kernels, Profile, elementwise};
use neuroshard_kernels::tensor::{Tensor, ViewMut};

use super::buffers::DecodingBuffers;
use super::pipeline::DecodingPipeline;
use crate::neurollm::NeuroLlm;
use crate::params::{HeadParams, Params, compute_dtype, is_embedding, to_compute_dtype};
use crate::pass::ModelContext;
use crate::{Dims, ModelError, WithContext};

/// A model whose weights are packed for matmuls of few rows. Any number of sequences can use it.
#[derive(Debug)]
pub struct PackedModel {
    pub(super) context: ModelContext,
    /// `(V, C)`: a row per token. A pipeline stage has neither this nor the head.
    pub(super) embedding: Option<PackedWeight>,
    /// The weights of each block, by [`WeightId`](crate::WeightId).
    pub(super) blocks: Vec<Vec<PackedParam>>,
    /// The weights of the head. They include the LM head, also if it is tied.
    pub(super) head: Vec<PackedParam>,
    pub(super) block_buffers: DecodingBuffers,
    pub(super) head_buffers: DecodingBuffers,
    /// Computes the blocks, if they are not here.
    pub(super) pipeline: Option<Arc<DecodingPipeline>>,
}

/// A weight as decoding reads it.
#[derive(Clone, Debug)]
pub(super) enum PackedParam {
    /// A norm's scale or a bias.
    Vector(Arc<Tensor>),
    Matrix(PackedWeight),
}

impl PackedParam {
    pub fn vector(&self) -> &Tensor {
        let Self::Vector(vector) = self else { unreachable!("the weight is a matrix") };
        vector
    }

    pub fn matrix(&self) -> &PackedWeight {
        let Self::Matrix(matrix) = self else { unreachable!("the weight is a vector") };
        matrix
    }
}

/// A weight before it is packed.
pub enum UnpackedWeight<'a, E> {
    /// The whole weight on the device, in f32 or in the type that the profile computes with.
    Tensor(Tensor),
    /// A weight whose parts can be read in any order, so that it is never in memory as a whole.
    Rows(RowReader<'a, E>),
}

/// Overwrites whole rows in host memory with those of a weight from the given row on. They are f32,
/// or rounded to the nearest bf16.
pub type RowReader<'a, E> = Box<dyn Fn(usize, ViewMut<'_>) -> Result<(), E> + Sync + 'a>;

/// Opens the weight with this canonical name and shape.
pub type WeightOpener<'a, 'w, E> =
    &'a mut dyn FnMut(&str, &[usize]) -> Result<UnpackedWeight<'w, E>, E>;

impl PackedModel {
    /// Packs the weights of `model`. Each is freed when it is packed, so this needs little more
    /// memory than the model.
    pub fn new(kernels: &dyn Kernels, model: NeuroLlm) -> Result<Self, ModelError> {
        let (context, params) = model.into_parts();
        let shapes = params.as_ref().map(|_, weight| weight.shape().to_vec());
        let mut weights = BTreeMap::from_iter(params.into_named());
        Self::from_shapes(kernels, context, shapes, &mut |name, _| {
            let Some(weight) = weights.remove(name) else { unreachable!("each is opened once") };
            Ok(UnpackedWeight::Tensor(weight))
        })
    }

    /// Loads a model for sequences of at most `positions` tokens, and packs each weight before it
    /// opens the next. The tables must include an adapter's token rows.
    ///
    /// # Errors
    /// Those of `open` and of its readers, and if the device lacks the memory.
    pub fn load<E: From<ModelError> + Send>(
        kernels: &dyn Kernels,
        dims: Dims,
        precision: Profile,
        positions: usize,
        open: WeightOpener<'_, '_, E>,
    ) -> Result<Self, E> {
        let context = ModelContext::new(kernels, dims, precision, positions)?;
        Self::from_shapes(kernels, context, Params::shapes(&dims), open)
    }

    /// A model with the weights that `shapes` lists.
    pub(super) fn from_shapes<E: From<ModelError> + Send>(
        kernels: &dyn Kernels,
        context: ModelContext,
        shapes: Params<Vec<usize>>,
        open: WeightOpener<'_, '_, E>,
    ) -> Result<Self, E> {
        // The embedding is last, because a tied one is streamed as the head.
        let mut named = shapes.clone().into_named();
        named.rotate_left(1);
        let is_tied = shapes.lm_head.is_none();
        let table_usage = if is_tied { MatrixUsage::Tied } else { MatrixUsage::Embedding };
        let mut packed = pack(kernels, context.precision(), &named, table_usage, open)?;
        packed.rotate_right(1);
        let mut packed = packed.into_iter();
        let params = shapes.map(|_, _| packed.next().expect("there is one for each shape"));
        let embedding = Some(params.embedding.matrix().clone());
        let lm_head = params.lm_head.unwrap_or(params.embedding);
        let head = HeadParams { final_norm: params.final_norm, lm_head }.into_vec();
        let blocks = params.blocks.into_iter().map(|block| block.into_vec()).collect();
        Ok(Self { embedding, blocks, head, ..Self::without_weights(context) })
    }

    pub(super) fn without_weights(context: ModelContext) -> Self {
        Self {
            embedding: None,
            blocks: Vec::new(),
            head: Vec::new(),
            block_buffers: DecodingBuffers::new(&context.program().block),
            head_buffers: DecodingBuffers::new(&context.program().head),
            pipeline: None,
            context,
        }
    }

    /// The pipeline that computes its blocks, if they are not here.
    pub fn pipeline(&self) -> Option<&Arc<DecodingPipeline>> {
        self.pipeline.as_ref()
    }

    /// Vocabulary size (V).
    pub fn vocab(&self) -> usize {
        self.context.dims().vocab
    }
}

/// Loads the `weights` with these names and shapes, which are in order of use.
///
/// The last is loaded first. The embedding and the head are the largest, and if they must be read
/// as a whole, that copy is then gone before most of the model is in memory.
pub(super) fn pack<E: From<ModelError> + Send>(
    kernels: &dyn Kernels,
    precision: Profile,
    weights: &[(String, Vec<usize>)],
    table_usage: MatrixUsage,
    open: WeightOpener<'_, '_, E>,
) -> Result<Vec<PackedParam>, E> {
    let mut specs = Vec::new();
    for (name, shape) in weights {
        if let [rows, columns] = shape[..] {
            let usage = if is_embedding(name) { table_usage } else { MatrixUsage::Matmul };
            specs.push(MatrixSpec { shape: [rows, columns], usage });
        }
    }
    let packer = WeightPacker::new(kernels, &specs, precision);
    let mut packer = packer.with_context(|| "packing".into())?;
    let mut vectors = Vec::new();
    let mut index = specs.len();
    for (name, shape) in weights.iter().rev() {
        let place = || format!("weight {name}");
        let convert = |weight| {
            to_compute_dtype(kernels, precision, name, weight).map(Arc::new).with_context(place)
        };
        let is_matrix = shape.len() == 2;
        index -= usize::from(is_matrix);
        match open(name, shape)? {
            UnpackedWeight::Tensor(weight) if is_matrix => {
                packer.pack(index, MatrixSource::Tensor(convert(weight)?)).with_context(place)?;
            }
            UnpackedWeight::Rows(read) if is_matrix => pack_rows(&mut packer, index, name, &read)?,
            UnpackedWeight::Tensor(weight) => vectors.push(convert(weight)?),
            UnpackedWeight::Rows(read) => {
                let mut host = Tensor::zeros(compute_dtype(precision, name), shape);
                read(0, host.view_mut())?;
                let vector = elementwise::to_device(kernels, host.view()).with_context(place)?;
                vectors.push(Arc::new(vector));
            }
        }
    }
    let mut matrices = packer.finish().into_iter();
    let next = |(_, shape): &(String, Vec<usize>)| match shape.len() {
        2 => matrices.next().map(PackedParam::Matrix),
        _ => vectors.pop().map(PackedParam::Vector),
    };
    Ok(weights.iter().filter_map(next).collect())
}

/// Packs the matrix `index` while it is read. Of several errors it returns that of the earliest
/// rows, so that the message does not depend on the threads' timing.
fn pack_rows<E: From<ModelError> + Send>(
    packer: &mut WeightPacker<'_>,
    index: usize,
    name: &str,
    read: &RowReader<'_, E>,
) -> Result<(), E> {
    let failure = Mutex::new(None::<(usize, E)>);
    let read = |first: usize, rows: ViewMut<'_>| {
        if let Err(error) = read(first, rows) {
            let mut failure = failure.lock().unwrap_or_else(PoisonError::into_inner);
            if failure.as_ref().is_none_or(|(known, _)| first < *known) {
                *failure = Some((first, error));
            }
        }
    };
    packer.pack(index, MatrixSource::Rows(&read)).with_context(|| format!("weight {name}"))?;
    let failure = failure.into_inner().unwrap_or_else(PoisonError::into_inner);
    failure.map_or(Ok(()), |(_, error)| Err(error))
}
