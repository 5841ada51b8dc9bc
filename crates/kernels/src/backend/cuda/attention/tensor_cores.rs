//! Forward pass of attention on tensor cores, in blocks of 64 or 128 queries.

use super::tiles::Tiles;
use crate::backend::cuda::device::{DeviceAddress, Matrix};
use crate::backend::cuda::launch::Call;
use crate::backend::cuda::{Cuda, blocks};
use crate::ops::OpError;
use crate::ops::attention::{Extents, Forward};
use crate::tensor::DType;

impl Cuda {
    pub(super) fn bf16_forward(&self, tiles: Tiles, mut args: Forward<'_>) -> Result<(), OpError> {
        const OP: &str = "attention::forward";
        let e = args.extents;
        let out = self.tensor_address_mut("attention::forward out", &mut args.out, DType::Bf16)?;
        let lse = self.tensor_address_mut("attention::forward lse", &mut args.lse, DType::F32)?;
        let qkv = self.tensor_address("attention::forward qkv", args.qkv, DType::Bf16)?;
        let matrices = [all_rows(e, qkv, e.qkv_width())];
        let call = if self.attention_uses_wgmma(e, &matrices) {
            let kernel = self.kernel(OP, FORWARD_WGMMA[usize::from(e.head_dim == 128)]);
            forward_wgmma_blocks(kernel, e, tiles).pointer(out).pointer(lse).tensor_maps(&matrices)
        } else {
            let kernel = self.kernel(OP, of_width("attention::forward extents", e, FORWARD)?);
            forward_mma_blocks(kernel, e, tiles).pointer(out).pointer(lse).pointer(qkv)
        };
        tiles.arguments(call, e).f32(e.log2_scale()).launch()
    }

    /// Whether the warpgroup kernels should run on `matrices`.
    pub(super) fn attention_uses_wgmma(&self, e: Extents, matrices: &[Matrix]) -> bool {
        let is_aligned = matrices.iter().all(|matrix| matrix.address.0.is_multiple_of(16));
        let has_kernels = matches!(e.head_dim, 64 | 128) && e.rows() > 0 && is_aligned;
        has_kernels && self.device.has_warp_groups() && self.launches.attention_wgmma != 0
    }
}

/// Sets the blocks of a training kernel of kernels/attention/attention_forward_tc.cu.
pub(super) fn forward_mma_blocks(kernel: Call<'_>, e: Extents, tiles: Tiles) -> Call<'_> {
    tiles.grid(kernel, 2 * e.heads).heads(blocks::FORWARD_MMA, e.head_dim)
}

/// Sets the blocks of a kernel of kernels/attention/attention_forward_wgmma.cu.
pub(super) fn forward_wgmma_blocks(kernel: Call<'_>, e: Extents, tiles: Tiles) -> Call<'_> {
    tiles.grid(kernel, e.heads).heads(blocks::FORWARD_WGMMA, e.head_dim)
}

/// The rows of all sequences at `address`, each with `columns` elements.
pub(super) fn all_rows(e: Extents, address: DeviceAddress, columns: usize) -> Matrix {
    Matrix { address, count: 1, rows: e.rows(), columns }
}

/// The kernel for heads of 32, 64 or 128 elements.
pub(super) fn of_width(
    what: &'static str,
    e: Extents,
    names: [&'static str; 3],
) -> Result<&'static str, OpError> {
    let position = BF16_HEAD_DIMS.iter().position(|head_dim| *head_dim == e.head_dim);
    position.map(|i| names[i]).ok_or_else(|| {
        let why = format!("heads of {} elements; tensor cores support 32, 64 and 128", e.head_dim);
        OpError::Extent { what, why }
    })
}

/// The head dimensions for which there are kernels.
pub const BF16_HEAD_DIMS: [usize; 3] = [32, 64, 128];
const FORWARD: [&str; 3] =
    ["attention_forward_tc_32", "attention_forward_tc_64", "attention_forward_tc_128"];
const FORWARD_WGMMA: [&str; 2] = ["attention_forward_wgmma_64", "attention_forward_wgmma_128"];
