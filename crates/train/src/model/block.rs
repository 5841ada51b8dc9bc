//! One transformer block: forward, and backward as its mirror image. Steps have the same numbers in
//! both.

use super::activations::{BackwardScratch, BlockActivations};
use super::params::BlockParams;
use super::pass::Pass;
use super::qkv::QkvScratch;
use super::{ModelError, WithContext};
use crate::ops::matmul::AccumulatorInit;
use crate::ops::{OpError, attention, matmul, rmsnorm, rope, swiglu};
use crate::tensor::Tensor;

/// Runs a block from its normalized input up to SwiGLU. This computes all activations that backward
/// needs.
///
/// `input` is `(N, C)`, and `acts.attn_norm` is its norm. Overwrites `residual_mid` and the rest of
/// `acts`. `sublayer_out` and `qkv_scratch` are scratch memory.
pub fn forward(
    pass: &Pass<'_>,
    layer: usize,
    weights: &BlockParams<Tensor>,
    input: &Tensor,
    acts: &mut BlockActivations,
    residual_mid: &mut Tensor,
    sublayer_out: &mut Tensor,
    qkv_scratch: &mut QkvScratch,
) -> Result<(), ModelError> {
    let k = pass.kernels;
    let in_block = |part: &'static str| move || format!("block {layer}, {part}");
    // 1: queries, keys and values, with their bias or norms if any, and rotary position embedding.
    linear(pass, &mut acts.qkv, &acts.attn_norm, &weights.qkv).with_context(in_block("qkv"))?;
    qkv_scratch
        .forward(k, weights.into(), &mut acts.qkv, acts.qk_norm.as_mut())
        .with_context(in_block("qkv_bias or qk_norm"))?;
    pass.rotate(&mut acts.qkv, rope::Direction::Forward).with_context(in_block("rope"))?;
    // 2: attention.
    let args = attention::Forward {
        out: acts.heads.view_mut(),
        lse: acts.lse.view_mut(),
        qkv: acts.qkv.view(),
        extents: pass.extents(),
        precision: pass.precision,
    };
    attention::forward(k, args).with_context(in_block("attention"))?;
    // 3: from heads back to the width of the model.
    linear(pass, sublayer_out, &acts.heads, &weights.attn_out)
        .with_context(in_block("attn_out"))?;
    // 4: add to the residual stream, then normalize.
    let args = rmsnorm::ForwardResidual {
        out: acts.ffn_norm.view_mut(),
        rstd: acts.ffn_rstd.view_mut(),
        sum: residual_mid.view_mut(),
        residual: input.view(),
        inp: sublayer_out.view(),
        weight: weights.ffn_norm.view(),
        eps: pass.dims.norm_eps,
    };
    rmsnorm::forward_residual(k, args).with_context(in_block("ffn_norm"))?;
    // 5: the feed-forward, without its down projection.
    linear(pass, &mut acts.ffn_in, &acts.ffn_norm, &weights.ffn_in)
        .with_context(in_block("ffn_in"))?;
    let args = swiglu::Forward { out: acts.swiglu.view_mut(), inp: acts.ffn_in.view() };
    swiglu::forward(k, args).with_context(in_block("swiglu"))
}

/// The down projection of a block. Writes to `sublayer_out (N, C)` what the feed-forward adds to
/// the residual stream.
pub fn forward_ffn_out(
    pass: &Pass<'_>,
    layer: usize,
    weights: &BlockParams<Tensor>,
    acts: &BlockActivations,
    sublayer_out: &mut Tensor,
) -> Result<(), ModelError> {
    // 6: the down projection of the feed-forward.
    linear(pass, sublayer_out, &acts.swiglu, &weights.ffn_out)
        .with_context(|| format!("block {layer}, ffn_out"))
}

/// What the forward pass of a block saves for its backward pass.
pub struct Saved<'a> {
    /// The residual stream before the block.
    pub input: &'a Tensor,
    /// The residual stream between attention and the feed-forward network.
    pub residual_mid: &'a Tensor,
    pub acts: &'a BlockActivations,
}

/// Backward pass of one block. `dresidual (N, C)` holds the output gradient on entry and the input
/// gradient on exit. `start` selects whether matrix gradients are overwritten or accumulated; norm
/// gradients always accumulate.
pub fn backward(
    pass: &Pass<'_>,
    layer: usize,
    weights: &BlockParams<Tensor>,
    Saved { input, residual_mid, acts }: Saved<'_>,
    grads: &mut BlockParams<Tensor>,
    start: AccumulatorInit,
    dresidual: &mut Tensor,
    scratch: &mut BackwardScratch,
    qkv_scratch: &mut QkvScratch,
) -> Result<(), ModelError> {
    let k = pass.kernels;
    let in_block = |part: &'static str| move || format!("block {layer}, {part} backward");
    let BackwardScratch { dnorm, dqkv, dheads, dffn_in, dswiglu } = scratch;
    let linear = |part, dinp: &mut Tensor, dout: &Tensor, weight, inp, dweight: &mut Tensor| {
        linear_backward(pass, dinp, dout, weight, inp, dweight, start).with_context(in_block(part))
    };
    // 6
    linear("ffn_out", dswiglu, dresidual, &weights.ffn_out, &acts.swiglu, &mut grads.ffn_out)?;
    // 5
    let (dinp, dout, inp) = (dffn_in.view_mut(), dswiglu.view(), acts.ffn_in.view());
    swiglu::backward(k, swiglu::Backward { dinp, dout, inp }).with_context(in_block("swiglu"))?;
    linear("ffn_in", dnorm, dffn_in, &weights.ffn_in, &acts.ffn_norm, &mut grads.ffn_in)?;
    // 4
    let (weight, dweight) = (&weights.ffn_norm, &mut grads.ffn_norm);
    norm_backward(pass, dresidual, dnorm, weight, residual_mid, &acts.ffn_rstd, dweight)
        .with_context(in_block("ffn_norm"))?;
    // 3
    linear("attn_out", dheads, dresidual, &weights.attn_out, &acts.heads, &mut grads.attn_out)?;
    // 2
    let args = attention::Backward {
        dqkv: dqkv.view_mut(),
        dout: dheads.view(),
        out: acts.heads.view(),
        lse: acts.lse.view(),
        qkv: acts.qkv.view(),
        extents: pass.extents(),
        precision: pass.precision,
    };
    attention::backward(k, args).with_context(in_block("attention"))?;
    // 1
    pass.rotate(dqkv, rope::Direction::Inverse).with_context(in_block("rope"))?;
    qkv_scratch
        .backward(k, weights.into(), acts.qk_norm.as_ref(), dqkv, grads, start)
        .with_context(in_block("qkv_bias or qk_norm"))?;
    linear("qkv", dnorm, dqkv, &weights.qkv, &acts.attn_norm, &mut grads.qkv)?;
    // The norm at the start of the block.
    let (weight, dweight) = (&weights.attn_norm, &mut grads.attn_norm);
    norm_backward(pass, dresidual, dnorm, weight, input, &acts.attn_rstd, dweight)
        .with_context(in_block("attn_norm"))
}

/// Gradients of RMSNorm, accumulated into `dinp` and `dweight`.
fn norm_backward(
    pass: &Pass<'_>,
    dinp: &mut Tensor,
    dout: &Tensor,
    weight: &Tensor,
    inp: &Tensor,
    rstd: &Tensor,
    dweight: &mut Tensor,
) -> Result<(), OpError> {
    let (dinp, dweight) = (dinp.view_mut(), dweight.view_mut());
    let [dout, weight, inp, rstd] = [dout, weight, inp, rstd].map(Tensor::view);
    rmsnorm::backward(pass.kernels, rmsnorm::Backward { dinp, dweight, dout, inp, weight, rstd })
}

/// `out = inp · weightᵀ`.
fn linear(pass: &Pass<'_>, out: &mut Tensor, inp: &Tensor, weight: &Tensor) -> Result<(), OpError> {
    let args = matmul::Forward {
        out: out.view_mut(),
        inp: inp.view(),
        weight: weight.view(),
        precision: pass.precision,
    };
    matmul::forward(pass.kernels, args)
}

/// Gradients of [`linear`]. Overwrites `dinp`; `start` selects whether `dweight` accumulates.
fn linear_backward(
    pass: &Pass<'_>,
    dinp: &mut Tensor,
    dout: &Tensor,
    weight: &Tensor,
    inp: &Tensor,
    dweight: &mut Tensor,
    start: AccumulatorInit,
) -> Result<(), OpError> {
    let precision = pass.precision;
    let (dinp, weight) = (dinp.view_mut(), weight.view());
    let args = matmul::BackwardInput { dinp, dout: dout.view(), weight, precision };
    matmul::backward_input(pass.kernels, args)?;
    let (dweight, dout, inp) = (dweight.view_mut(), dout.view(), inp.view());
    let args = matmul::BackwardWeight { dweight, dout, inp, precision, start };
    matmul::backward_weight(pass.kernels, args)
}
