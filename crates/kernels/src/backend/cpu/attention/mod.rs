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
pub(super) mod schedule;

use half::bf16;
use rayon::prelude::*;
use schedule::HeadGroup;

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
        let lengths = vec![args.extents.seq_len; args.extents.sequences];
        self.attention_forward_varlen(args, &lengths)
    }

    fn attention_backward(&self, args: Backward<'_>) -> Result<(), OpError> {
        let lengths = vec![args.extents.seq_len; args.extents.sequences];
        self.attention_backward_varlen(args, &lengths)
    }

    fn attention_forward_varlen(
        &self,
        args: Forward<'_>,
        lengths: &[usize],
    ) -> Result<(), OpError> {
        let bytes = args.qkv.size_bytes() + args.out.as_view().size_bytes();
        self.begin_operation("attention forward", bytes);
        let e = args.extents;
        let groups = HeadGroup::of_documents(e, lengths);
        if args.precision == Precision::Grid {
            return grid::attention::forward(self, args, groups);
        }
        expect_cpu_profile("attention::forward", args.precision)?;
        let out = host_slice_mut("attention::forward out", args.out)?;
        let lse = host_slice_mut::<f32>("attention::forward lse", args.lse)?;
        let qkv = host_slice::<f32>("attention::forward qkv", args.qkv)?;
        let params = forward::AttentionParams {
            extents: e,
            first_position: 0,
            key_stride: e.qkv_width(),
            level: self.level(),
        };
        let keys = &qkv[qkv.len().min(e.heads * e.head_dim)..];
        params.run(self, groups, qkv, keys, &forward::Outputs::new(out, lse, e));
        Ok(())
    }

    fn attention_backward_varlen(
        &self,
        args: Backward<'_>,
        lengths: &[usize],
    ) -> Result<(), OpError> {
        let bytes = 2 * (args.qkv.size_bytes() + args.out.size_bytes());
        self.begin_operation("attention backward", bytes);
        let e = args.extents;
        let groups = HeadGroup::of_documents(e, lengths);
        if args.precision == Precision::Grid {
            return grid::attention::backward(self, args, groups);
        }
        expect_cpu_profile("attention::backward", args.precision)?;
        let dqkv = host_slice_mut("attention::backward dqkv", args.dqkv)?;
        let params = backward::AttentionParams {
            cpu: self,
            extents: e,
            qkv: host_slice("attention::backward qkv", args.qkv)?,
            out: host_slice("attention::backward out", args.out)?,
            dout: host_slice("attention::backward dout", args.dout)?,
            lse: host_slice("attention::backward lse", args.lse)?,
            dqkv: SharedMatrix::new(dqkv, e.qkv_width()),
        };
        params.run(groups);
        Ok(())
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
        let cached = args.cache.rows(0..args.first_position + args.extents.seq_len);
        self.begin_operation("attention forward", cached.size_bytes() + args.qkv.size_bytes());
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
        if e.seq_len == 1 {
            let values = &cache[(e.kv_heads * e.head_dim).min(cache.len())..];
            self.parallel_for(e.kv_heads, &|kv_head| {
                params.single_query(qkv, cache, values, kv_head, &outputs);
            });
        } else {
            let groups = HeadGroup::of_sequence(e, 0..e.seq_len, args.first_position);
            params.run(self, groups, qkv, cache, &outputs);
        }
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
