//! Attention as tensor cores compute it (docs/reference/arithmetic.md, 16.7).
//!
//! A block of `2·LEN` queries occupies the lanes, so maxima, exponentials and sums run down the
//! keys within a lane, and the probabilities already form a panel of the next matmul. Heads are
//! packed once, in the layouts that their matmuls read.

mod backward;
mod forward;
mod output;

use super::pack::Head;
use crate::backend::cpu::Cpu;
use crate::backend::cpu::attention::for_each_group;
use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::ops::attention::{Backward, Decode, Forward};
use crate::ops::{OpError, TensorCore, host_slice, host_slice_mut};

/// See `ops::attention::forward`.
pub fn forward(cpu: &Cpu, core: TensorCore, args: Forward<'_>) -> Result<(), OpError> {
    let e = args.extents;
    let out = host_slice_mut("attention::forward out", args.out)?;
    let lse = host_slice_mut("attention::forward lse", args.lse)?;
    let qkv = host_slice("attention::forward qkv", args.qkv)?;
    let row = e.qkv_width();
    let params =
        forward::AttentionParams { core, extents: e, first_position: 0, level: cpu.level() };
    let out = SharedMatrix::new(out, e.heads * e.head_dim);
    let lse = SharedMatrix::new(lse, e.heads * e.seq_len);
    for_each_group(cpu, e, |sequence, kv_head| {
        let qkv = &qkv[sequence * e.seq_len * row..][..e.seq_len * row];
        let head = |first: usize| Head {
            data: &qkv[first * e.head_dim..],
            stride: row,
            rows: e.seq_len,
            width: e.head_dim,
        };
        let keys = head(e.heads + kv_head);
        let values = head(e.heads + e.kv_heads + kv_head);
        params.group(qkv, keys, values, (sequence, kv_head), &out, &lse);
    });
    Ok(())
}

/// See `ops::attention::backward`.
pub fn backward(cpu: &Cpu, core: TensorCore, args: Backward<'_>) -> Result<(), OpError> {
    let e = args.extents;
    let dqkv = host_slice_mut("attention::backward dqkv", args.dqkv)?;
    let params = backward::AttentionParams {
        core,
        extents: e,
        level: cpu.level(),
        qkv: host_slice("attention::backward qkv", args.qkv)?,
        out: host_slice("attention::backward out", args.out)?,
        dout: host_slice("attention::backward dout", args.dout)?,
        lse: host_slice("attention::backward lse", args.lse)?,
    };
    let dqkv = SharedMatrix::new(dqkv, e.qkv_width());
    for_each_group(cpu, e, |sequence, kv_head| params.group(sequence, kv_head, &dqkv));
    Ok(())
}

/// See `ops::attention::decode`.
pub fn decode(cpu: &Cpu, core: TensorCore, args: Decode<'_>) -> Result<(), OpError> {
    let e = args.extents;
    let out = host_slice_mut("attention::decode out", args.out)?;
    let qkv = host_slice("attention::decode qkv", args.qkv)?;
    let cache = host_slice("attention::decode cache", args.cache)?;
    let first_position = args.first_position;
    let params = forward::AttentionParams { core, extents: e, first_position, level: cpu.level() };
    let mut lse = vec![0.0; e.heads * e.seq_len];
    let out = SharedMatrix::new(out, e.heads * e.head_dim);
    let lse = SharedMatrix::new(&mut lse, e.heads * e.seq_len);
    for_each_group(cpu, e, |sequence, kv_head| {
        let head = |first: usize| Head {
            data: &cache[first * e.head_dim..],
            stride: 2 * e.kv_heads * e.head_dim,
            rows: first_position + e.seq_len,
            width: e.head_dim,
        };
        let keys = head(kv_head);
        let values = head(e.kv_heads + kv_head);
        params.group(qkv, keys, values, (sequence, kv_head), &out, &lse);
    });
    Ok(())
}

/// Lane indices.
const LANE: [f32; 32] = {
    let mut lanes = [0.0; 32];
    let mut i = 0;
    while i < lanes.len() {
        lanes[i] = i as f32;
        i += 1;
    }
    lanes
};
