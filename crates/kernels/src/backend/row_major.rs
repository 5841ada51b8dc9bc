//! Packed weights of a device with memory of its own, as plain row-major tensors.
//!
//! The embedding table stays in host memory, and only the rows of the current tokens are uploaded.
//! So the device holds a tied embedding once, as the LM head, and an untied one not at all.

use std::sync::Arc;

use half::bf16;
use half::slice::HalfFloatSliceExt;

use crate::ops::embedding::ForwardPacked;
use crate::ops::packing::{MatrixSource, MatrixSpec, MatrixUsage, PackedElements, PackingBackend};
use crate::ops::{Kernels, OpError, Profile, elementwise, expect_tokens, host_slice};
use crate::tensor::{DType, Element, Tensor, View};

/// The [`PackingBackend`] of a device that keeps each matrix in a row-major tensor of its own.
pub struct TensorPacker<'a, F> {
    kernels: &'a dyn Kernels,
    specs: &'a [MatrixSpec],
    precision: Profile,
    prepare: F,
    packed: Vec<Option<PackedElements>>,
}

impl<'a, F: Fn(Arc<Tensor>) -> Result<Arc<Tensor>, OpError>> TensorPacker<'a, F> {
    /// `prepare` turns a matrix on the device into the operand of its matmuls.
    pub fn new(
        kernels: &'a dyn Kernels,
        specs: &'a [MatrixSpec],
        precision: Profile,
        prepare: F,
    ) -> Self {
        Self { kernels, specs, precision, prepare, packed: vec![None; specs.len()] }
    }
}

impl<F: Fn(Arc<Tensor>) -> Result<Arc<Tensor>, OpError>> PackingBackend for TensorPacker<'_, F> {
    fn pack(&mut self, index: usize, source: MatrixSource<'_>) -> Result<(), OpError> {
        let MatrixSpec { shape, usage } = self.specs[index];
        let (matrix, is_on_host) = match source {
            MatrixSource::Tensor(tensor) => (tensor, false),
            MatrixSource::Rows(read) => {
                let mut host = Tensor::zeros(self.precision.activation_dtype(), &shape);
                read(0, host.view_mut());
                (Arc::new(host), true)
            }
        };
        let on_host = || match is_on_host {
            true => Ok(matrix.clone()),
            false => elementwise::to_host(self.kernels, matrix.view()).map(Arc::new),
        };
        let on_device = || match is_on_host {
            true => elementwise::to_device(self.kernels, matrix.view()).map(Arc::new),
            false => Ok(matrix.clone()),
        };
        let (tensor, table) = match usage {
            MatrixUsage::Matmul => ((self.prepare)(on_device()?)?, None),
            MatrixUsage::Embedding => (on_host()?, None),
            MatrixUsage::Tied => ((self.prepare)(on_device()?)?, Some(on_host()?)),
        };
        self.packed[index] = Some(PackedElements { tensor, blocks: Vec::new(), table });
        Ok(())
    }

    fn finish(self: Box<Self>) -> Vec<PackedElements> {
        self.packed.into_iter().map(|it| it.expect("every matrix has been packed")).collect()
    }
}

/// [`embedding::forward_packed`](crate::ops::embedding::forward_packed) for a table that a
/// [`TensorPacker`] has packed.
///
/// # Errors
/// If a token is outside the table, or the upload fails.
pub fn upload_embeddings(kernels: &dyn Kernels, args: ForwardPacked<'_>) -> Result<(), OpError> {
    let ForwardPacked { out, tokens, table } = args;
    expect_tokens("embedding::forward tokens", tokens, table.shape()[0])?;
    let table = table.table();
    let shape = out.shape();
    let rows = match (table.dtype(), out.dtype()) {
        (DType::F32, _) => Tensor::from_slice(&gather::<f32>(table, tokens)?, &shape),
        (_, DType::F32) => Tensor::from_slice(&gather::<bf16>(table, tokens)?.to_f32_vec(), &shape),
        _ => Tensor::from_slice(&gather::<bf16>(table, tokens)?, &shape),
    };
    elementwise::copy(kernels, out, rows.view())
}

/// The row of each token in `table (V, C)`, which is in host memory.
fn gather<E: Element>(table: View<'_>, tokens: &[u32]) -> Result<Vec<E>, OpError> {
    let c = table.shape()[1];
    let table: &[E] = host_slice("embedding::forward table", table)?;
    Ok(tokens.iter().flat_map(|&token| &table[token as usize * c..][..c]).copied().collect())
}
