//! One transformer block: forward, and backward as its mirror image. Steps have the same numbers in
//! both.

use super::ModelError;
use super::WithContext;
use super::activations::BackwardScratch;
use super::activations::BlockActivations;
use super::params::BlockParams;
use super::pass::Pass;
use crate::ops::OpError;
use crate::ops::attention;
use crate::ops::matmul;
use crate::ops::matmul::AccumulatorInit;
use crate::ops::rmsnorm;
use crate::ops::rope;
use crate::ops::swiglu;
use crate::tensor::Tensor;

/// Runs a block from its normalized input up to SwiGLU. This computes all activations that backward
/// needs.
///
/// `input` is `(N, C)`, and `acts.attn_norm` is its norm. Overwrites `residual_mid` and the rest of
/// `acts`. `sublayer_out` is scratch memory.
pub fn forward(
    pass: &Pass<'_>,
    layer: usize,
    weights: &BlockParams<Tensor>,
    input: &Tensor,
    acts: &mut BlockActivations,
    residual_mid: &mut Tensor,
    sublayer_out: &mut Tensor,
) -> Result<(), ModelError> {
    let k = pass.kernels;
    let in_block = |part: &'static str| move || format!("block {layer}, {part}");
    // 1: queries, keys and values, with rotary position embedding.
    linear(pass, &mut acts.qkv, &acts.attn_norm, &weights.qkv).with_context(in_block("qkv"))?;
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

/// The down projection of a block. Writes to `sublayer_out (N, C)` what the feed-forward adds to the
/// residual stream.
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

/// Gradients of one block. `dresidual (N, C)` is first the gradient of the block's output, and
/// becomes that of its input. `start` says whether gradients of matrices are overwritten or added
/// to. Gradients of norms are always added to.
pub fn backward(
    pass: &Pass<'_>,
    layer: usize,
    weights: &BlockParams<Tensor>,
    (input, residual_mid): (&Tensor, &Tensor),
    acts: &BlockActivations,
    (grads, start): (&mut BlockParams<Tensor>, AccumulatorInit),
    dresidual: &mut Tensor,
    scratch: &mut BackwardScratch,
) -> Result<(), ModelError> {
    let k = pass.kernels;
    let in_block = |part: &'static str| move || format!("block {layer}, {part} backward");
    let BackwardScratch { dnorm, dqkv, dheads, dffn_in, dswiglu } = scratch;
    // 6
    linear_backward(
        pass,
        dswiglu,
        dresidual,
        &weights.ffn_out,
        &acts.swiglu,
        (&mut grads.ffn_out, start),
    )
    .with_context(in_block("ffn_out"))?;
    // 5
    let args = swiglu::Backward {
        dinp: dffn_in.view_mut(),
        dout: dswiglu.view(),
        inp: acts.ffn_in.view(),
    };
    swiglu::backward(k, args).with_context(in_block("swiglu"))?;
    linear_backward(
        pass,
        dnorm,
        dffn_in,
        &weights.ffn_in,
        &acts.ffn_norm,
        (&mut grads.ffn_in, start),
    )
    .with_context(in_block("ffn_in"))?;
    // 4
    let args = rmsnorm::Backward {
        dinp: dresidual.view_mut(),
        dweight: grads.ffn_norm.view_mut(),
        dout: dnorm.view(),
        inp: residual_mid.view(),
        weight: weights.ffn_norm.view(),
        rstd: acts.ffn_rstd.view(),
    };
    rmsnorm::backward(k, args).with_context(in_block("ffn_norm"))?;
    // 3
    linear_backward(
        pass,
        dheads,
        dresidual,
        &weights.attn_out,
        &acts.heads,
        (&mut grads.attn_out, start),
    )
    .with_context(in_block("attn_out"))?;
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
    linear_backward(pass, dnorm, dqkv, &weights.qkv, &acts.attn_norm, (&mut grads.qkv, start))
        .with_context(in_block("qkv"))?;
    // The norm at the start of the block.
    let args = rmsnorm::Backward {
        dinp: dresidual.view_mut(),
        dweight: grads.attn_norm.view_mut(),
        dout: dnorm.view(),
        inp: input.view(),
        weight: weights.attn_norm.view(),
        rstd: acts.attn_rstd.view(),
    };
    rmsnorm::backward(k, args).with_context(in_block("attn_norm"))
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

/// Gradients of [`linear`]. Overwrites `dinp`; `start` says whether `dweight` is added to.
fn linear_backward(
    pass: &Pass<'_>,
    dinp: &mut Tensor,
    dout: &Tensor,
    weight: &Tensor,
    inp: &Tensor,
    (dweight, start): (&mut Tensor, AccumulatorInit),
) -> Result<(), OpError> {
    let precision = pass.precision;
    let (dinp, weight) = (dinp.view_mut(), weight.view());
    let args = matmul::BackwardInput { dinp, dout: dout.view(), weight, precision };
    matmul::backward_input(pass.kernels, args)?;
    let (dweight, dout, inp) = (dweight.view_mut(), dout.view(), inp.view());
    let args = matmul::BackwardWeight { dweight, dout, inp, precision, start };
    matmul::backward_weight(pass.kernels, args)
}
