//! Sums of squares: all tensors in one launch, one warp per block of 4,096 elements.

use super::Cuda;
use crate::ops::OpError;
use crate::ops::norm::{Kernel, block_count};
use crate::tensor::{DType, View};

/// An entry of the table: `Summands` of kernels/vectors/adamw.cu.
#[derive(Clone, Copy, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C)]
struct Entry {
    values: u64,
    count: u64,
    /// Number of the tensor's first block.
    first: u32,
    unused: u32,
}

impl Kernel for Cuda {
    fn norm_block_sums(&self, sums: &mut [f32], tensors: &[View<'_>]) -> Result<(), OpError> {
        const OP: &str = "norm::block_sums";
        let mut table = Vec::with_capacity(tensors.len());
        let mut first = 0;
        for tensor in tensors.iter().filter(|tensor| !tensor.shape().is_empty()) {
            let values = self.tensor_address("norm::block_sums tensors", *tensor, DType::F32)?.0;
            let count = tensor.shape().len();
            table.push(Entry { values, count: count as u64, first: first as u32, unused: 0 });
            first += block_count(count);
        }
        if table.is_empty() {
            return Ok(());
        }
        let bytes: &[u8] = bytemuck::cast_slice(&table);
        let table_bytes = bytes.len().next_multiple_of(256);
        self.with_scratch(OP, table_bytes + size_of_val(sums), |at| {
            let failed = |error| self.op_error(OP, error);
            let on_device = at.plus(table_bytes);
            self.device.write(at, bytes).map_err(failed)?;
            let call = self.kernel(OP, "norm_block_sums").grid([sums.len(), 1, 1]);
            call.pointer(on_device).pointer(at).extent(table.len()).launch()?;
            self.device.read(bytemuck::cast_slice_mut(sums), on_device).map_err(failed)
        })
    }
}
