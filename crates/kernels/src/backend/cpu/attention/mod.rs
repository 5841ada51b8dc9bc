//! Causal attention on the CPU with FlashAttention-style tiling: small GEMMs and a SIMD softmax.
//!
//! Forward keeps 32 queries in lanes, backward 32 keys, so every sum of the contract is a chain
//! that never leaves its lane. Heads are packed first, like the operands of matmuls; a
//! masked score becomes an exact zero.

mod backward;
mod decode;
mod forward;
mod gemm;
pub(super) mod heads;
mod varlen;

use half::bf16;
use rayon::prelude::*;

use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::cpu::{expect_cpu_profile, grid};
use crate::ops::attention::{
    Append, Backward, CachedSequence, Decode, DecodeAll, Extents, Forward, Kernel,
};
use crate::ops::{OpError, Precision, host_slice, host_slice_mut};
use crate::tensor::{DType, Element};

/// Queries (forward) or keys (backward) in lanes: a multiple of every level's vector.
pub(super) const LANES: usize = 32;

impl Kernel for super::Cpu {
    fn attention_forward(&self, args: Forward<'_>) -> Result<(), OpError> {
        if args.precision == Precision::Grid {
            return grid::attention::forward(self, args);
        }
        expect_cpu_profile("attention::forward", args.precision)?;
        let e = args.extents;
        let out = host_slice_mut("attention::forward out", args.out)?;
        let lse = host_slice_mut::<f32>("attention::forward lse", args.lse)?;
        let qkv = host_slice::<f32>("attention::forward qkv", args.qkv)?;
        let row = e.qkv_width();
        let keys = e.heads * e.head_dim;
        let params = forward::AttentionParams {
            extents: e,
            first_position: 0,
            key_stride: row,
            level: self.level(),
        };
        let value_offset = e.kv_heads * e.head_dim;
        let outputs = forward::Outputs::new(out, lse, e);
        for_each_group(self, e, |sequence, kv_head| {
            let qkv = &qkv[sequence * e.seq_len * row..][..e.seq_len * row];
            let keys = &qkv[keys..];
            params.group(qkv, keys, &keys[value_offset..], sequence, kv_head, &outputs);
        });
        Ok(())
    }

    fn attention_backward(&self, args: Backward<'_>) -> Result<(), OpError> {
        if args.precision == Precision::Grid {
            return grid::attention::backward(self, args);
        }
        expect_cpu_profile("attention::backward", args.precision)?;
        let e = args.extents;
        let dqkv = host_slice_mut("attention::backward dqkv", args.dqkv)?;
        let params = backward::AttentionParams {
            extents: e,
            level: self.level(),
            qkv: host_slice("attention::backward qkv", args.qkv)?,
            out: host_slice("attention::backward out", args.out)?,
            dout: host_slice("attention::backward dout", args.dout)?,
            lse: host_slice("attention::backward lse", args.lse)?,
        };
        let dqkv = SharedMatrix::new(dqkv, e.qkv_width());
        for_each_group(self, e, |sequence, kv_head| params.group(sequence, kv_head, &dqkv));
        Ok(())
    }

    fn attention_forward_varlen(
        &self,
        args: Forward<'_>,
        lengths: &[usize],
    ) -> Result<(), OpError> {
        varlen::forward(self, args, lengths)
    }

    fn attention_backward_varlen(
        &self,
        args: Backward<'_>,
        lengths: &[usize],
    ) -> Result<(), OpError> {
        varlen::backward(self, args, lengths)
    }

    fn attention_append(&self, args: Append<'_>) -> Result<(), OpError> {
        let width = args.cache.shape()[1];
        let row = args.qkv.shape()[1];
        match args.qkv.dtype() {
            DType::Bf16 => append::<bf16>(args, width, row),
            _ => append::<f32>(args, width, row),
        }
    }

    fn attention_decode(&self, args: Decode<'_>) -> Result<(), OpError> {
        if args.precision == Precision::Grid {
            return grid::attention::decode(self, args);
        }
        expect_cpu_profile("attention::decode", args.precision)?;
        let e = args.extents;
        let out = host_slice_mut("attention::decode out", args.out)?;
        let qkv = host_slice::<f32>("attention::decode qkv", args.qkv)?;
        let cache = host_slice::<f32>("attention::decode cache", args.cache)?;
        let params = forward::AttentionParams {
            extents: e,
            first_position: args.first_position,
            key_stride: 2 * e.kv_heads * e.head_dim,
            level: self.level(),
        };
        let mut lse = vec![0.0; e.heads * e.seq_len];
        let outputs = forward::Outputs::new(out, &mut lse, e);
        for_each_group(self, e, |sequence, kv_head| {
            let values = &cache[(e.kv_heads * e.head_dim).min(cache.len())..];
            match e.seq_len {
                1 => params.single_query(qkv, cache, values, kv_head, &outputs),
                _ => params.group(qkv, cache, values, sequence, kv_head, &outputs),
            }
        });
        Ok(())
    }

    fn attention_decode_all(&self, args: DecodeAll<'_>) -> Result<(), OpError> {
        let tasks = divide(args)?;
        self.run(|| {
            tasks.into_par_iter().with_max_len(1).try_for_each(|args| self.attention_decode(args))
        })
    }
}

/// One task for each sequence of `args`. They may have different lengths.
fn divide(args: DecodeAll<'_>) -> Result<Vec<Decode<'_>>, OpError> {
    let what = "attention::decode_all out";
    let extents = args.extents(0);
    let precision = args.precision;
    let dtype = args.out.dtype();
    let mut tasks = Vec::new();
    let mut rest = args.out;
    let mut row = 0;
    for &CachedSequence { cache, first_position, new_tokens } in args.sequences {
        let on_device = OpError::DTypeOrDevice { what, want: dtype, got: dtype };
        let (out, others) = rest.split_host_rows(new_tokens).ok_or(on_device)?;
        let qkv = args.qkv.rows(row..row + new_tokens);
        rest = others;
        row += new_tokens;
        let extents = Extents { seq_len: new_tokens, ..extents };
        tasks.push(Decode { out, qkv, cache, first_position, extents, precision });
    }
    Ok(tasks)
}

/// Runs `task` for every (sequence, key/value head), in parallel.
pub(super) fn for_each_group(cpu: &super::Cpu, e: Extents, task: impl Fn(usize, usize) + Sync) {
    let groups = if e.seq_len == 0 { 0 } else { e.sequences * e.kv_heads };
    cpu.parallel_for(groups, &|i| task(i / e.kv_heads, i % e.kv_heads));
}

/// Copies the ends of rows of `row` elements to rows of `width`.
fn append<E: Element>(args: Append<'_>, width: usize, row: usize) -> Result<(), OpError> {
    let cache = host_slice_mut::<E>("attention::append cache", args.cache)?;
    let qkv = host_slice::<E>("attention::append qkv", args.qkv)?;
    if width == 0 {
        return Ok(());
    }
    for (to, from) in cache.chunks_exact_mut(width).zip(qkv.chunks_exact(row)) {
        to.copy_from_slice(&from[row - width..]);
    }
    Ok(())
}
