//! Packs the matrices of a model once, for inference.
//!
//! A [`PackedWeight`] is the operand of [`forward_packed`](super::matmul::forward_packed), and the
//! table of an [embedding](super::embedding::forward_packed). Packing does not affect results.

use std::ops::Range;
use std::sync::Arc;

use super::{Kernels, OpError, Profile, expect_dtype, expect_shape};
use crate::tensor::{Tensor, View, ViewMut};

/// What a device must know about a matrix to reserve its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MatrixSpec {
    /// `(O, I)`.
    pub shape: [usize; 2],
    /// The operations that will read it.
    pub usage: MatrixUsage,
}

/// The operations that read a packed matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MatrixUsage {
    /// Only matmuls, so it may be stored rounded to the grid.
    Matmul,
    /// Only embedding lookups, which need the unrounded values.
    Embedding,
    /// Both, as in a model whose LM head is its embedding.
    Tied,
}

/// The elements of a matrix, in the activation type of the profile.
#[derive(Clone)]
pub enum MatrixSource<'a> {
    /// `(O, I)`, in the memory of the device. A device that needs no other layout shares it.
    Tensor(Arc<Tensor>),
    /// Overwrites whole rows in host memory with those from the given row on. A CPU calls it from
    /// all its threads, for a few rows at a time, so the unpacked matrix is never in memory.
    Rows(&'a (dyn Fn(usize, ViewMut<'_>) + Sync)),
}

/// Packs several matrices, one at a time and in any order.
pub struct WeightPacker<'a> {
    backend: Box<dyn PackingBackend + 'a>,
    specs: &'a [MatrixSpec],
    precision: Profile,
}

impl<'a> WeightPacker<'a> {
    /// Reserves memory for `specs`. List them in order of use, so that it is read sequentially.
    ///
    /// # Errors
    /// If the device lacks the memory or the profile.
    pub fn new(
        kernels: &'a dyn Kernels,
        specs: &'a [MatrixSpec],
        precision: Profile,
    ) -> Result<Self, OpError> {
        Ok(Self { backend: kernels.matmul_packer(specs, precision)?, specs, precision })
    }

    /// Packs the matrix `index` of the specs.
    ///
    /// # Errors
    /// If a tensor has another shape or type, or is in other memory.
    pub fn pack(&mut self, index: usize, source: MatrixSource<'_>) -> Result<(), OpError> {
        if let MatrixSource::Tensor(tensor) = &source {
            expect_shape(PACKED_WEIGHT, &tensor.shape(), &self.specs[index].shape)?;
            expect_dtype(PACKED_WEIGHT, tensor.dtype(), self.precision.activation_dtype())?;
        }
        self.backend.pack(index, source)
    }

    /// The weights, in the order of the specs. All must have been packed.
    pub fn finish(self) -> Vec<PackedWeight> {
        let precision = self.precision;
        let weights = self.backend.finish().into_iter().zip(self.specs);
        weights.map(|(elements, &spec)| PackedWeight { elements, spec, precision }).collect()
    }
}

/// A matrix in the layout that suits matmuls of few rows on one device. Clones share its memory.
#[derive(Clone, Debug)]
pub struct PackedWeight {
    elements: PackedElements,
    spec: MatrixSpec,
    precision: Profile,
}

impl PackedWeight {
    /// `(O, I)`.
    pub fn shape(&self) -> [usize; 2] {
        self.spec.shape
    }

    /// The operations that may read it.
    pub fn usage(&self) -> MatrixUsage {
        self.spec.usage
    }

    /// Rounding and order of its matmuls.
    pub fn precision(&self) -> Profile {
        self.precision
    }

    /// The tensor that holds it, in the layout of the device. For backends.
    pub fn elements(&self) -> View<'_> {
        self.elements.tensor.view()
    }

    /// See [`PackedElements::blocks`].
    pub(crate) fn blocks(&self) -> &[Range<usize>] {
        &self.elements.blocks
    }

    /// The unrounded matrix in host memory, if the device keeps weights in row-major tensors.
    pub(crate) fn table(&self) -> View<'_> {
        self.elements.table.as_ref().unwrap_or(&self.elements.tensor).view()
    }
}

/// Where a backend has stored a packed matrix.
#[derive(Clone, Debug)]
pub struct PackedElements {
    pub(crate) tensor: Arc<Tensor>,
    /// If several matrices share the tensor, the ranges of its elements that belong to this one.
    pub(crate) blocks: Vec<Range<usize>>,
    /// The matrix for embedding lookups, in host memory, if `tensor` is on a device.
    pub(crate) table: Option<Arc<Tensor>>,
}

/// A backend's part of a [`WeightPacker`]. Shapes and types are already checked.
pub trait PackingBackend {
    fn pack(&mut self, index: usize, source: MatrixSource<'_>) -> Result<(), OpError>;
    fn finish(self: Box<Self>) -> Vec<PackedElements>;
}

/// How errors name a matrix that is being packed.
pub(crate) const PACKED_WEIGHT: &str = "packing weight";
