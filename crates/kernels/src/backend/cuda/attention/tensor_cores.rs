//! Forward pass of attention on tensor cores, in blocks of 64 or 128 queries.

use crate::backend::cuda::Cuda;
use crate::backend::cuda::device::{DeviceAddress, Matrix};
use crate::backend::cuda::launch::Call;
use crate::ops::OpError;
use crate::ops::attention::{Decode, Extents, Forward, KEY_TILE, QUERY_TILE};
use crate::tensor::DType;

impl Cuda {
    pub(super) fn bf16_forward(&self, mut args: Forward<'_>) -> Result<(), OpError> {
        let e = args.extents;
        let out = self.tensor_address_mut("attention::forward out", &mut args.out, DType::Bf16)?;
        let lse = self.tensor_address_mut("attention::forward lse", &mut args.lse, DType::F32)?;
        let qkv = self.tensor_address("attention::forward qkv", args.qkv, DType::Bf16)?;
        let matrices = [sequences(e, qkv, e.qkv_width()); 2];
        match self.attention_maps("attention::forward", e, &matrices)? {
            Some(map) => self.forward_by_warp_groups(e, out, lse, map),
            None => self.forward_by_mma(e, out, lse, qkv),
        }
    }

    fn forward_by_mma(
        &self,
        e: Extents,
        out: DeviceAddress,
        lse: DeviceAddress,
        qkv: DeviceAddress,
    ) -> Result<(), OpError> {
        let names =
            ["attention_forward_tc_32", "attention_forward_tc_64", "attention_forward_tc_128"];
        let kernel = of_width("attention::forward extents", e, names)?;
        let call = forward_mma_blocks(self.kernel("attention::forward", kernel), e, 0);
        let call = call.pointer(out).pointer(lse).pointer(qkv);
        extents(call, e).f32(e.log2_scale()).launch()
    }

    /// The warpgroup kernel, for Hopper. `map` is the tensor map of qkv.
    fn forward_by_warp_groups(
        &self,
        e: Extents,
        out: DeviceAddress,
        lse: DeviceAddress,
        map: DeviceAddress,
    ) -> Result<(), OpError> {
        let wide = e.head_dim == 128;
        let kernel =
            if wide { "attention_forward_wgmma_128" } else { "attention_forward_wgmma_64" };
        let call = forward_wgmma_blocks(self.kernel("attention::forward", kernel), e);
        let call = call.pointer(out).pointer(lse).pointer(map);
        extents(call, e).f32(e.log2_scale()).launch()
    }

    /// The tensor maps of `matrices`, if the warpgroup kernels should run.
    pub(super) fn attention_maps(
        &self,
        op: &'static str,
        e: Extents,
        matrices: &[Matrix; 2],
    ) -> Result<Option<DeviceAddress>, OpError> {
        let is_aligned = matrices.iter().all(|matrix| matrix.address.0.is_multiple_of(16));
        let has_kernels = matches!(e.head_dim, 64 | 128) && e.rows() > 0 && is_aligned;
        if has_kernels && self.launches.attention_wgmma != 0 {
            self.tensor_maps(op, matrices)
        } else {
            Ok(None)
        }
    }

    pub(super) fn bf16_decode(&self, mut args: Decode<'_>) -> Result<(), OpError> {
        let e = args.extents;
        let first = args.first_position;
        let names = ["attention_decode_tc_32", "attention_decode_tc_64", "attention_decode_tc_128"];
        let kernel = of_width("attention::decode extents", e, names)?;
        let out = self.tensor_address_mut("attention::decode out", &mut args.out, DType::Bf16)?;
        let qkv = self.tensor_address("attention::decode qkv", args.qkv, DType::Bf16)?;
        let cache = self.tensor_address("attention::decode cache", args.cache, DType::Bf16)?;
        let call = forward_mma_blocks(self.kernel("attention::decode", kernel), e, first);
        let call = call.pointer(out).pointer(qkv).pointer(cache);
        extents(call, e).extent(first).f32(e.log2_scale()).launch()
    }
}

/// Sets the blocks of a kernel of kernels/attention_forward_tc.cu, for queries from position
/// `first` on.
pub(super) fn forward_mma_blocks(kernel: Call<'_>, e: Extents, first: usize) -> Call<'_> {
    // Blocks begin at multiples of 64 positions.
    let blocks = (first + e.seq_len).div_ceil(QUERY_TILE) - first / QUERY_TILE;
    let shared = (QUERY_TILE + 2 * KEY_TILE) * e.head_dim * 2;
    kernel.grid([blocks, e.heads, e.sequences]).block([128, 1, 1]).shared(shared)
}

/// Sets the blocks of a kernel of kernels/attention_forward_wgmma.cu.
pub(super) fn forward_wgmma_blocks(kernel: Call<'_>, e: Extents) -> Call<'_> {
    let blocks = e.seq_len.div_ceil(2 * QUERY_TILE);
    // The queries, two stages of keys and values, and space to align to 1,024 bytes.
    let shared = (2 * QUERY_TILE + 2 * 2 * KEY_TILE) * e.head_dim * 2 + 1024;
    kernel.grid([e.heads, e.sequences, blocks]).block([384, 1, 1]).shared(shared)
}

/// Rows of `columns` elements at `address`, as one matrix per sequence.
pub(super) fn sequences(e: Extents, address: DeviceAddress, columns: usize) -> Matrix {
    Matrix { address, count: e.sequences, rows: e.seq_len, columns }
}

pub(super) fn extents(call: Call<'_>, e: Extents) -> Call<'_> {
    call.extent(e.seq_len).extent(e.heads).extent(e.kv_heads)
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
