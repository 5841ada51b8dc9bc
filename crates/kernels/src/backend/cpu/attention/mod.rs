//! Causal attention on the CPU with FlashAttention-style tiling: small GEMMs and a SIMD softmax.
//!
//! Forward keeps 32 queries in lanes, backward 32 keys, so every sum of the contract is a chain
//! that never leaves its lane. Heads are packed first, like the operands of matmuls; a
//! masked score becomes an exact zero.

mod backward;
pub(super) mod cache;
mod decode;
mod forward;
mod gemm;
pub(super) mod heads;
pub(super) mod schedule;

use schedule::HeadGroup;

use crate::backend::cpu::shared_matrix::SharedMatrix;
use crate::backend::cpu::{expect_cpu_profile, grid};
use crate::ops::attention::{Backward, Decode, Forward, Kernel};
use crate::ops::{OpError, OperandFormat, host_slice, host_slice_mut};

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
        let e = args.extents;
        let groups = HeadGroup::of_documents(e, lengths);
        if args.precision.operand_format() == OperandFormat::Grid {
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
        let e = args.extents;
        let groups = HeadGroup::of_documents(e, lengths);
        if args.precision.operand_format() == OperandFormat::Grid {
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

    fn attention_decode(&self, args: Decode<'_>) -> Result<(), OpError> {
        if args.precision.operand_format() == OperandFormat::Grid {
            return grid::attention::decode(self, args);
        }
        expect_cpu_profile("attention::decode", args.precision)?;
        cache::decode_f32(self, args)
    }
}
