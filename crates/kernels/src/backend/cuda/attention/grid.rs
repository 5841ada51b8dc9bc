//! Attention in the `grid` profile. Its inputs are first rounded into scratch memory, with heads
//! padded to 64 or 128 elements (kernels/attention_round.cu).

use super::tensor_cores::{extents, forward_mma_blocks, forward_wgmma_blocks, sequences};
use crate::backend::cuda::Cuda;
use crate::backend::cuda::device::{DeviceAddress, Matrix};
use crate::backend::cuda::launch::{Call, ROUND_THREADS};
use crate::backend::cuda::scratch::padded_bytes;
use crate::ops::OpError;
use crate::ops::attention::{Backward, Decode, Extents, Forward, KEY_TILE, QUERY_TILE};
use crate::tensor::DType::{Bf16, F32};

/// The widest head for which GPUs have kernels in the `grid` profile.
pub const MAX_GRID_HEAD: usize = 128;

pub(super) fn forward(cuda: &Cuda, mut args: Forward<'_>) -> Result<(), OpError> {
    let pass = Pass::new(cuda, "attention::forward", args.extents)?;
    let Pass { op, e, padded, .. } = pass;
    let out = cuda.tensor_address_mut("attention::forward out", &mut args.out, Bf16)?;
    let lse = cuda.tensor_address_mut("attention::forward lse", &mut args.lse, F32)?;
    let qkv = cuda.tensor_address("attention::forward qkv", args.qkv, Bf16)?;
    let rounded_bytes = padded_bytes(Bf16, e.rows() * padded.qkv_width());
    let steps_bytes = line_bytes(e.sequences * e.kv_heads, e.seq_len);
    cuda.with_scratch(op, rounded_bytes + steps_bytes, |scratch| {
        let by_rows = sequences(e, scratch, padded.qkv_width());
        let value_steps = scratch.plus(rounded_bytes);
        pass.round_qkv(Rounded { by_rows, by_columns: NULL, value_steps }, qkv)?;
        let call = match cuda.attention_maps(op, padded, &[by_rows; 2])? {
            Some(map) => forward_wgmma_blocks(pass.kernel(FORWARD_WGMMA), padded).pointer(map),
            None => pass.forward_mma(by_rows, pass.skip_heads(by_rows, e.heads), 0),
        };
        pass.sizes(call.pointer(out).pointer(lse).pointer(value_steps)).launch()
    })
}

/// Rounds the whole cache again for each call, which triples its memory traffic.
pub(super) fn decode(cuda: &Cuda, mut args: Decode<'_>) -> Result<(), OpError> {
    let pass = Pass::new(cuda, "attention::decode", args.extents)?;
    let Pass { op, e, padded, .. } = pass;
    let out = cuda.tensor_address_mut("attention::decode out", &mut args.out, Bf16)?;
    let qkv = cuda.tensor_address("attention::decode qkv", args.qkv, Bf16)?;
    let cache = cuda.tensor_address("attention::decode cache", args.cache, Bf16)?;
    let cached = Extents { seq_len: args.first_position + e.seq_len, ..e };
    let kv_heads = 2 * e.kv_heads;
    // For the cache's capacity, so that scratch memory does not grow with every token.
    let capacity = args.cache.shape()[0];
    let q_bytes = padded_bytes(Bf16, e.seq_len * e.heads * padded.head_dim);
    let kv_bytes = padded_bytes(Bf16, capacity * kv_heads * padded.head_dim);
    cuda.with_scratch(op, q_bytes + kv_bytes + line_bytes(e.kv_heads, capacity), |scratch| {
        let q = sequences(e, scratch, e.heads * padded.head_dim);
        let kv = sequences(cached, scratch.plus(q_bytes), kv_heads * padded.head_dim);
        let value_steps = kv.address.plus(kv_bytes);
        let to = |by_rows| Rounded { by_rows, by_columns: NULL, value_steps };
        pass.round(to(q), sequences(e, qkv, e.qkv_width()), e.heads, 0)?;
        pass.round(to(kv), sequences(cached, cache, kv_heads * e.head_dim), kv_heads, e.kv_heads)?;
        let call = pass.forward_mma(q, kv, args.first_position);
        pass.sizes(call.pointer(out).pointer(NULL).pointer(value_steps)).launch()
    })
}

pub(super) fn backward(cuda: &Cuda, mut args: Backward<'_>) -> Result<(), OpError> {
    let pass = Pass::new(cuda, "attention::backward", args.extents)?;
    let Pass { op, e, padded, .. } = pass;
    let dqkv = cuda.tensor_address_mut("attention::backward dqkv", &mut args.dqkv, Bf16)?;
    let dout = cuda.tensor_address("attention::backward dout", args.dout, Bf16)?;
    let out = cuda.tensor_address("attention::backward out", args.out, Bf16)?;
    let lse = cuda.tensor_address("attention::backward lse", args.lse, F32)?;
    let qkv = cuda.tensor_address("attention::backward qkv", args.qkv, Bf16)?;
    // Rounded rows are [q | k | v | dout].
    let qkv_heads = e.heads + 2 * e.kv_heads;
    let width = (qkv_heads + e.heads) * padded.head_dim;
    let matrix_bytes = padded_bytes(Bf16, e.rows() * width);
    let lines_bytes = 2 * line_bytes(e.sequences * e.heads, e.seq_len);
    cuda.with_scratch(op, 2 * matrix_bytes + lines_bytes, |scratch| {
        let matrices = [0, matrix_bytes].map(|offset| sequences(e, scratch.plus(offset), width));
        let lines = scratch.plus(2 * matrix_bytes);
        let from_head = |head| {
            let [by_rows, by_columns] = matrices.map(|matrix| pass.skip_heads(matrix, head));
            Rounded { by_rows, by_columns: by_columns.address, value_steps: NULL }
        };
        pass.round_qkv(from_head(0), qkv)?;
        let rounded_dout = from_head(qkv_heads);
        pass.round(rounded_dout, sequences(e, dout, e.heads * e.head_dim), e.heads, 0)?;
        let call = pass.kernel(DELTA).grid([e.seq_len.div_ceil(QUERY_TILE), e.heads, e.sequences]);
        let call = call.block([ROUND_THREADS, 1, 1]).pointer(lines).pointer(lse);
        let call = call.pointer(rounded_dout.by_rows.address).pointer(out);
        call.extent(width).extent(e.seq_len).extent(e.head_dim).launch()?;
        pass.gradients(dqkv, lines, matrices)
    })
}

/// The launches of one operation.
#[derive(Clone, Copy)]
struct Pass<'a> {
    cuda: &'a Cuda,
    op: &'static str,
    e: Extents,
    /// `e` with the size of the rounded heads.
    padded: Extents,
}

/// The outputs of the kernel `round_heads`. One of the addresses is [`NULL`].
#[derive(Clone, Copy)]
struct Rounded {
    by_rows: Matrix,
    by_columns: DeviceAddress,
    value_steps: DeviceAddress,
}

impl<'a> Pass<'a> {
    fn new(cuda: &'a Cuda, op: &'static str, e: Extents) -> Result<Self, OpError> {
        if e.head_dim > MAX_GRID_HEAD || !e.head_dim.is_multiple_of(2) {
            let why = format!(
                "heads of {} elements; in the grid profile a GPU supports even sizes up to \
                 {MAX_GRID_HEAD}",
                e.head_dim
            );
            return Err(OpError::Extent { what: op, why });
        }
        Ok(Self { cuda, op, e, padded: Extents { head_dim: e.head_dim.next_multiple_of(64), ..e } })
    }

    fn kernel(&self, names: KernelNames) -> Call<'a> {
        self.cuda.kernel(self.op, names[usize::from(self.padded.head_dim > 64)])
    }

    /// The same rounded rows, without their first `heads`.
    fn skip_heads(&self, matrix: Matrix, heads: usize) -> Matrix {
        let offset = heads * self.padded.head_dim * Bf16.size_bytes();
        Matrix { address: matrix.address.plus(offset), ..matrix }
    }

    fn round_qkv(&self, to: Rounded, qkv: DeviceAddress) -> Result<(), OpError> {
        let e = self.e;
        self.round(to, sequences(e, qkv, e.qkv_width()), e.heads + 2 * e.kv_heads, e.kv_heads)
    }

    /// Rounds the first `heads` in the rows of `from`. The last `values` of them are values.
    fn round(&self, to: Rounded, from: Matrix, heads: usize, values: usize) -> Result<(), OpError> {
        let call = self.kernel(ROUND).grid([from.rows.div_ceil(QUERY_TILE), heads, from.count]);
        let call = call.block([ROUND_THREADS, 1, 1]).pointer(to.by_rows.address);
        let call = call.pointer(to.by_columns).pointer(to.value_steps).pointer(from.address);
        let call = call.extent(to.by_rows.columns).extent(from.columns).extent(from.rows);
        call.extent(self.e.head_dim).extent(values).launch()
    }

    /// The forward kernel with mma.sync, and its inputs. The queries begin at position `first`.
    fn forward_mma(&self, q: Matrix, kv: Matrix, first: usize) -> Call<'a> {
        let call = forward_mma_blocks(self.kernel(FORWARD), self.padded, first);
        let call = call.pointer(q.address).pointer(kv.address);
        call.extent(q.columns).extent(kv.columns).extent(first)
    }

    /// Computes dq, dk and dv from the `matrices` that are rounded by rows and by columns.
    fn gradients(
        &self,
        dqkv: DeviceAddress,
        lines: DeviceAddress,
        matrices: [Matrix; 2],
    ) -> Result<(), OpError> {
        let e = self.e;
        let maps = self.cuda.attention_maps(self.op, self.padded, &matrices)?;
        let tile_bytes = QUERY_TILE * self.padded.head_dim * Bf16.size_bytes();
        for (i, heads) in [e.heads, e.kv_heads, e.kv_heads].into_iter().enumerate() {
            let call = if let Some(maps) = maps {
                let shared = (4 + 3 * 3) * tile_bytes + 1024;
                self.kernel(BACKWARD_WGMMA[i]).block([384, 1, 1]).shared(shared).pointer(maps)
            } else {
                let call = self.kernel(BACKWARD[i]).block([256, 1, 1]).shared(2 * 3 * tile_bytes);
                call.pointer(matrices[0].address).pointer(matrices[1].address)
            };
            let call = call.grid([heads, e.sequences, e.seq_len.div_ceil(2 * QUERY_TILE)]);
            self.sizes(call.pointer(dqkv).pointer(lines)).f32(e.scale()).launch()?;
        }
        Ok(())
    }

    fn sizes(&self, call: Call<'a>) -> Call<'a> {
        extents(call, self.e).extent(self.e.head_dim).f32(self.e.log2_scale())
    }
}

/// The size of one f32 per head and token: `padded_line` of kernels/attention_tc.cuh.
fn line_bytes(heads: usize, tokens: usize) -> usize {
    padded_bytes(F32, heads * tokens.next_multiple_of(KEY_TILE))
}

/// For padded heads of 64 and of 128 elements.
type KernelNames = [&'static str; 2];

const NULL: DeviceAddress = DeviceAddress(0);
const ROUND: KernelNames = ["round_heads_64", "round_heads_128"];
const DELTA: KernelNames = ["attention_delta_grid_64", "attention_delta_grid_128"];
const FORWARD: KernelNames = ["attention_forward_grid_64", "attention_forward_grid_128"];
const FORWARD_WGMMA: KernelNames =
    ["attention_forward_grid_wgmma_64", "attention_forward_grid_wgmma_128"];
const BACKWARD: [KernelNames; 3] = [
    ["attention_backward_queries_grid_64", "attention_backward_queries_grid_128"],
    ["attention_backward_keys_grid_64", "attention_backward_keys_grid_128"],
    ["attention_backward_values_grid_64", "attention_backward_values_grid_128"],
];
const BACKWARD_WGMMA: [KernelNames; 3] = [
    ["attention_backward_queries_grid_wgmma_64", "attention_backward_queries_grid_wgmma_128"],
    ["attention_backward_keys_grid_wgmma_64", "attention_backward_keys_grid_wgmma_128"],
    ["attention_backward_values_grid_wgmma_64", "attention_backward_values_grid_wgmma_128"],
];
