//! Attention in the `grid` profile. Its inputs are first rounded into scratch memory, with heads
//! padded to 64 or 128 elements (kernels/attention/attention_round.cu).

use super::tensor_cores::{all_rows, forward_mma_blocks, forward_wgmma_blocks};
use super::tiles::{Tiles, line_len, line_len_of_rows};
use crate::backend::cuda::device::{DeviceAddress, Matrix};
use crate::backend::cuda::launch::Call;
use crate::backend::cuda::scratch::CACHE_LINE;
use crate::backend::cuda::{Cuda, blocks};
use crate::ops::OpError;
use crate::ops::attention::{Backward, Extents, Forward};
use crate::tensor::DType::{Bf16, F32};

/// The widest head for which GPUs have kernels in the `grid` profile.
pub const MAX_GRID_HEAD: usize = 128;

pub(super) fn forward(cuda: &Cuda, tiles: Tiles, mut args: Forward<'_>) -> Result<(), OpError> {
    let pass = Pass::new(cuda, "attention::forward", args.extents, tiles)?;
    let Pass { op, e, padded, .. } = pass;
    let out = cuda.tensor_address_mut("attention::forward out", &mut args.out, Bf16)?;
    let lse = cuda.tensor_address_mut("attention::forward lse", &mut args.lse, F32)?;
    let qkv = cuda.tensor_address("attention::forward qkv", args.qkv, Bf16)?;
    let [rounded_bytes, steps_bytes] = forward_scratch(e, e.rows() as u128).map(|it| it as usize);
    cuda.with_scratch(op, rounded_bytes + steps_bytes, |scratch| {
        let by_rows = all_rows(e, scratch, padded.qkv_width());
        let value_steps = scratch.plus(rounded_bytes);
        pass.round_qkv(Rounded { by_rows, by_columns: NULL, value_steps }, qkv)?;
        let call = if cuda.attention_uses_wgmma(padded, &[by_rows]) {
            forward_wgmma_blocks(pass.kernel(FORWARD_WGMMA), padded, tiles).tensor_maps(&[by_rows])
        } else {
            forward_mma_blocks(pass.kernel(FORWARD), padded, tiles).pointer(scratch)
        };
        pass.sizes(call.pointer(out).pointer(lse).pointer(value_steps)).launch()
    })
}

pub(super) fn backward(cuda: &Cuda, tiles: Tiles, mut args: Backward<'_>) -> Result<(), OpError> {
    let pass = Pass::new(cuda, "attention::backward", args.extents, tiles)?;
    let Pass { op, e, padded, .. } = pass;
    let dqkv = cuda.tensor_address_mut("attention::backward dqkv", &mut args.dqkv, Bf16)?;
    let dout = cuda.tensor_address("attention::backward dout", args.dout, Bf16)?;
    let out = cuda.tensor_address("attention::backward out", args.out, Bf16)?;
    let lse = cuda.tensor_address("attention::backward lse", args.lse, F32)?;
    let qkv = cuda.tensor_address("attention::backward qkv", args.qkv, Bf16)?;
    // Rounded rows are [q | k | v | dout].
    let qkv_heads = e.heads + 2 * e.kv_heads;
    let width = (qkv_heads + e.heads) * padded.head_dim;
    let [matrix_bytes, _, lines_bytes] =
        backward_scratch(e, e.rows() as u128).map(|it| it as usize);
    cuda.with_scratch(op, 2 * matrix_bytes + lines_bytes, |scratch| {
        let matrices = [0, matrix_bytes].map(|offset| all_rows(e, scratch.plus(offset), width));
        let lines = scratch.plus(2 * matrix_bytes);
        let from_head = |head| {
            let [by_rows, by_columns] = matrices.map(|matrix| pass.skip_heads(matrix, head));
            Rounded { by_rows, by_columns: by_columns.address, value_steps: NULL }
        };
        pass.round_qkv(from_head(0), qkv)?;
        let rounded_dout = from_head(qkv_heads);
        pass.round(rounded_dout, all_rows(e, dout, e.heads * e.head_dim), e.heads, 0)?;
        let call = tiles.grid(pass.kernel(DELTA), 2 * e.heads);
        let call = call.heads(blocks::ROUND_HEADS, e.head_dim).pointer(lines).pointer(lse);
        let call = call.pointer(rounded_dout.by_rows.address).pointer(out).pointer(tiles.table);
        call.extent(width).extent(e.seq_len).extent(e.head_dim).extent(line_len(e)).launch()?;
        pass.gradients(dqkv, lines, matrices)
    })
}

/// The bytes of the forward pass's arrays in scratch memory, for `rows` tokens with the heads of
/// `e`: the rounded qkv, and the steps of the values.
pub fn forward_scratch(e: Extents, rows: u128) -> [u128; 2] {
    [rounded_bytes(e, e.heads + 2 * e.kv_heads, rows), lines_bytes(e.kv_heads, rows)]
}

/// The same for the backward pass: qkv and dout rounded by rows and by columns, and lse with delta.
pub fn backward_scratch(e: Extents, rows: u128) -> [u128; 3] {
    let rounded = rounded_bytes(e, 2 * (e.heads + e.kv_heads), rows);
    [rounded, rounded, lines_bytes(2 * e.heads, rows)]
}

fn rounded_bytes(e: Extents, heads: usize, rows: u128) -> u128 {
    rows * heads as u128 * (e.head_dim.next_multiple_of(HEAD_STEP) * Bf16.size_bytes()) as u128
}

fn lines_bytes(lines: usize, rows: u128) -> u128 {
    let bytes = (lines * F32.size_bytes()) as u128 * line_len_of_rows(rows);
    bytes.next_multiple_of(CACHE_LINE as u128)
}

/// The launches of one operation.
#[derive(Clone, Copy)]
struct Pass<'a> {
    cuda: &'a Cuda,
    op: &'static str,
    e: Extents,
    /// `e` with the size of the rounded heads.
    padded: Extents,
    tiles: Tiles,
}

/// The outputs of the kernel `round_heads`. One of the addresses is [`NULL`].
#[derive(Clone, Copy)]
struct Rounded {
    by_rows: Matrix,
    by_columns: DeviceAddress,
    value_steps: DeviceAddress,
}

impl<'a> Pass<'a> {
    fn new(cuda: &'a Cuda, op: &'static str, e: Extents, tiles: Tiles) -> Result<Self, OpError> {
        Ok(Self { cuda, op, e, padded: padded_extents(op, e)?, tiles })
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
        self.round(to, all_rows(e, qkv, e.qkv_width()), e.heads + 2 * e.kv_heads, e.kv_heads)
    }

    /// Rounds the first `heads` in the rows of `from`. The last `values` of them are values.
    fn round(&self, to: Rounded, from: Matrix, heads: usize, values: usize) -> Result<(), OpError> {
        let e = self.e;
        let call =
            self.tiles.grid(self.kernel(ROUND), 2 * heads).heads(blocks::ROUND_HEADS, e.head_dim);
        let call = call.pointer(to.by_rows.address).pointer(to.by_columns).pointer(to.value_steps);
        let call = call.pointer(from.address).pointer(self.tiles.table);
        let call = call.extent(to.by_rows.columns).extent(from.columns).extent(e.seq_len);
        call.extent(e.head_dim).extent(values).extent(line_len(e)).launch()
    }

    /// Computes dq, dk and dv from the `matrices` that are rounded by rows and by columns.
    fn gradients(
        &self,
        dqkv: DeviceAddress,
        lines: DeviceAddress,
        matrices: [Matrix; 2],
    ) -> Result<(), OpError> {
        let e = self.e;
        let head_dim = self.padded.head_dim;
        for (i, heads) in [e.heads, e.kv_heads, e.kv_heads].into_iter().enumerate() {
            let call = if self.cuda.attention_uses_wgmma(self.padded, &matrices) {
                let call =
                    self.kernel(BACKWARD_WGMMA[i]).heads(blocks::BACKWARD_GRID_WGMMA, head_dim);
                call.tensor_maps(&matrices)
            } else {
                let call = self.kernel(BACKWARD[i]).heads(blocks::BACKWARD_GRID_MMA, head_dim);
                call.pointer(matrices[0].address).pointer(matrices[1].address)
            };
            let call = self.tiles.grid(call, heads);
            self.sizes(call.pointer(dqkv).pointer(lines)).f32(e.scale()).launch()?;
        }
        Ok(())
    }

    fn sizes(&self, call: Call<'a>) -> Call<'a> {
        let e = self.e;
        self.tiles.arguments(call, e).extent(e.head_dim).extent(line_len(e)).f32(e.log2_scale())
    }
}

/// `e` with the head size of the kernels that serve it. Fails if there are none.
pub(super) fn padded_extents(op: &'static str, e: Extents) -> Result<Extents, OpError> {
    if e.head_dim > MAX_GRID_HEAD {
        let why = format!(
            "heads of {} elements; in the grid profile a GPU supports even sizes up to \
             {MAX_GRID_HEAD}",
            e.head_dim
        );
        return Err(OpError::Extent { what: op, why });
    }
    Ok(Extents { head_dim: e.head_dim.next_multiple_of(HEAD_STEP), ..e })
}

/// For padded heads of 64 and of 128 elements.
type KernelNames = [&'static str; 2];

/// Rounded heads are padded to a multiple of this many elements.
const HEAD_STEP: usize = 64;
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
