//! Backward pass of attention on tensor cores. First the row sums of dout times out, then dk and dv
//! in blocks of 128 keys, then dq in blocks of 128 queries.

use super::tensor_cores::{all_rows, of_width};
use super::tiles::Tiles;
use crate::backend::cuda::device::{DeviceAddress, Matrix};
use crate::backend::cuda::{Cuda, blocks};
use crate::ops::OpError;
use crate::ops::attention::{Backward, Extents, KEY_TILE};
use crate::tensor::DType;

/// Addresses of all tensors of one backward pass.
#[derive(Clone, Copy)]
struct Places {
    e: Extents,
    tiles: Tiles,
    dqkv: DeviceAddress,
    dout: DeviceAddress,
    out: DeviceAddress,
    lse: DeviceAddress,
    qkv: DeviceAddress,
}

impl Cuda {
    pub(super) fn bf16_backward(
        &self,
        tiles: Tiles,
        mut args: Backward<'_>,
    ) -> Result<(), OpError> {
        let at = Places {
            e: args.extents,
            tiles,
            dqkv: self.tensor_address_mut(
                "attention::backward dqkv",
                &mut args.dqkv,
                DType::Bf16,
            )?,
            dout: self.tensor_address("attention::backward dout", args.dout, DType::Bf16)?,
            out: self.tensor_address("attention::backward out", args.out, DType::Bf16)?,
            lse: self.tensor_address("attention::backward lse", args.lse, DType::F32)?,
            qkv: self.tensor_address("attention::backward qkv", args.qkv, DType::Bf16)?,
        };
        let rows = at.e.rows() * at.e.heads;
        let deltas = ["attention_delta_tc_32", "attention_delta_tc_64", "attention_delta_tc_128"];
        let deltas = of_width("attention::backward extents", at.e, deltas)?;
        self.with_scratch(OP, rows * size_of::<f32>(), |delta| {
            let call = tiles.grid(self.kernel(OP, deltas), at.e.heads).block([4 * KEY_TILE, 1, 1]);
            let call = call.pointer(delta).pointer(at.dout).pointer(at.out);
            call.pointer(tiles.table).extent(at.e.seq_len).launch()?;
            if self.attention_uses_wgmma(at.e, &matrices(&at)) {
                self.gradients_by_warp_groups(&at, delta)
            } else {
                self.gradients_by_mma(&at, delta)
            }
        })
    }

    fn gradients_by_mma(&self, at: &Places, delta: DeviceAddress) -> Result<(), OpError> {
        let e = at.e;
        for (kernels, heads) in [(KEYS, e.kv_heads), (QUERY, e.heads)] {
            let call = self.kernel(OP, of_width("attention::backward extents", e, kernels)?);
            let call = at.tiles.grid(call, heads).heads(blocks::BACKWARD_MMA, e.head_dim);
            let call = call.pointer(at.dqkv).pointer(at.dout).pointer(at.lse).pointer(delta);
            let call = at.tiles.arguments(call.pointer(at.qkv), e);
            call.f32(e.log2_scale()).f32(e.scale()).launch()?;
        }
        Ok(())
    }

    /// The warpgroup kernels, for Hopper.
    fn gradients_by_warp_groups(&self, at: &Places, delta: DeviceAddress) -> Result<(), OpError> {
        let e = at.e;
        let wide = usize::from(e.head_dim == 128);
        for (kernels, heads) in [(KEYS_WGMMA, e.kv_heads), (QUERY_WGMMA, e.heads)] {
            let call = at.tiles.grid(self.kernel(OP, kernels[wide]), heads);
            let call =
                call.heads(blocks::BACKWARD_WGMMA, e.head_dim).pointer(at.dqkv).pointer(at.lse);
            let call = at.tiles.arguments(call.pointer(delta).tensor_maps(&matrices(at)), e);
            call.f32(e.log2_scale()).f32(e.scale()).launch()?;
        }
        Ok(())
    }
}

/// qkv and dout.
fn matrices(at: &Places) -> [Matrix; 2] {
    let e = at.e;
    [all_rows(e, at.qkv, e.qkv_width()), all_rows(e, at.dout, e.heads * e.head_dim)]
}

const OP: &str = "attention::backward";
const KEYS: [&str; 3] = [
    "attention_backward_keys_tc_32",
    "attention_backward_keys_tc_64",
    "attention_backward_keys_tc_128",
];
const QUERY: [&str; 3] = [
    "attention_backward_queries_tc_32",
    "attention_backward_queries_tc_64",
    "attention_backward_queries_tc_128",
];
const KEYS_WGMMA: [&str; 2] =
    ["attention_backward_keys_wgmma_64", "attention_backward_keys_wgmma_128"];
const QUERY_WGMMA: [&str; 2] =
    ["attention_backward_queries_wgmma_64", "attention_backward_queries_wgmma_128"];
