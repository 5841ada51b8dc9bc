//! The model as data: the transformer block and the head, each described once as a list of
//! operations.
//!
//! [`block`] and [`head`] write the forward lists. The backward lists follow from them, in reverse
//! order. These lists are the specification. [`lower()`] turns them into kernel calls, which may be
//! fused. Three executors interpret them, and none knows the sequence:
//!
//! | executor | file | runs |
//! |---|---|---|
//! | training | `model/executor/` | the calls, forward and backward, in preallocated buffers |
//! | decoding | `model/decode/decoder.rs` | the forward calls, with packed weights and a KV cache |
//! | the judge of disputes | `dispute/model.rs` | the operations, any tile on its own |
//!
//! Buffers, recomputation and the memory forecast follow from the calls (`model/buffer_plan.rs`).
//! The embedding lookup and the cuts between blocks are not part of the lists.
//!
//! # Adding an operation
//!
//! 1. Add a variant to [`OpKind`], and apply it in [`block`] or [`head`]. If it has a weight, add a
//!    line to [`BlockParams`].
//! 2. Follow the compile errors. No `match` on [`OpKind`] has a wildcard, so they lead to
//!    [`OpKind::signature`] and to every executor.
//! 3. Add it to the f64 reference, `crates/train/tests/numerics/reference/`, which is independent
//!    on purpose.
//!
//! The tests then compare training with the reference, and decoding and the judge with training.
//! A fraud proof refers to operations by position, so changing the lists of an existing
//! architecture changes the protocol. Put a new operation behind an option of [`Dims`].

mod call;
mod list;
mod lower;
mod op;

use OpKind::{
    Add, Attention, FrozenLinear, Linear, LmHead, LoraB, LoraScale, QkNorm, QkvBias, RmsNorm, Rope,
    SwiGlu,
};
pub(crate) use call::{Access, AddNorm, Call, CallList, Value};
use list::Builder;
pub use list::{BackwardOp, OpGradient, OpList};
pub use lower::{Fusion, Fusions};
pub(crate) use lower::{add_norm, lower};
use neuroshard_kernels::ops::Profile;
pub use op::{Op, OpKind, StackedFactors, ValueId, ValueShape, WeightId};

use super::config::Dims;
use super::lora::AdaptedMatrix;
use super::params::{BlockParams, HeadParams, MatrixWeight};

/// A transformer block, from the residual stream `x (N, C)` to the next.
fn block(p: &mut Builder, x: ValueId, w: &BlockParams<WeightId>, dims: &Dims) -> ValueId {
    let linear = |p: &mut Builder, weight, shape, x| linear(p, x, w, dims, weight, shape);

    // Attention.
    let normed = p.apply(RmsNorm(w.attn_norm), x);
    let mut qkv = linear(p, MatrixWeight::Qkv, ValueShape::Qkv, normed);
    if let Some(bias) = w.qkv_bias {
        qkv = p.apply(QkvBias(bias), qkv);
    }
    if let (Some(q_norm), Some(k_norm)) = (w.q_norm, w.k_norm) {
        qkv = p.apply(QkNorm([q_norm, k_norm]), qkv);
    }
    let qkv = p.apply(Rope, qkv);
    let heads = p.apply(Attention, qkv);
    let out = linear(p, MatrixWeight::AttnOut, ValueShape::Branch, heads);
    let x = p.apply(Add(x), out);

    // The feed-forward network.
    let normed = p.apply(RmsNorm(w.ffn_norm), x);
    let gates = linear(p, MatrixWeight::FfnIn, ValueShape::Gates, normed);
    let hidden = p.apply(SwiGlu, gates);
    let out = linear(p, MatrixWeight::FfnOut, ValueShape::Branch, hidden);
    p.apply(Add(x), out)
}

/// A linear layer of a block, with its adapter if the model has one.
fn linear(
    p: &mut Builder,
    x: ValueId,
    w: &BlockParams<WeightId>,
    dims: &Dims,
    weight: MatrixWeight,
    shape: ValueShape,
) -> ValueId {
    let matrix = *weight.select(w.as_ref());
    let Some(AdaptedMatrix { a, a_rows, .. }) = AdaptedMatrix::stacked_in(dims, weight).pop()
    else {
        return p.apply(Linear(matrix, shape), x);
    };
    let low = p.apply(Linear(w.lora[a], ValueShape::LowRank(a_rows.end)), x);
    let low = p.apply(LoraScale, low);
    let change = p.apply(LoraB(StackedFactors { weight, first: w.lora[a + 1] }, shape), low);
    p.apply(FrozenLinear(matrix, change), x)
}

/// The head, from the residual stream `x (N, C)` after the last block to the logits.
fn head(p: &mut Builder, x: ValueId, w: &HeadParams<WeightId>) -> ValueId {
    let normed = p.apply(RmsNorm(w.final_norm), x);
    p.apply(LmHead(w.lm_head), normed)
}

/// The operations of a model. All of its blocks run the same list, each with its own weights.
#[derive(Debug)]
pub struct ModelProgram {
    /// Its weights are those of [`BlockParams::into_vec`].
    pub block: OpList,
    /// Its weights are those of [`HeadParams::into_vec`]. Ends with [`OpKind::LmHead`].
    pub head: OpList,
}

impl ModelProgram {
    /// The program of the architecture that `dims` selects, with the types of `precision`.
    pub fn new(dims: &Dims, precision: Profile) -> Self {
        let block_weights = number_block_weights(dims);
        let head_weights = HeadParams {
            final_norm: WeightId { index: 0, name: "final_norm" },
            lm_head: WeightId { index: 1, name: "lm_head" },
        };
        Self {
            block: OpList::build(precision, |p, x| block(p, x, &block_weights, dims)),
            head: OpList::build(precision, |p, x| head(p, x, &head_weights)),
        }
    }
}

fn number_block_weights(dims: &Dims) -> BlockParams<WeightId> {
    let mut count = 0;
    let Ok(ids) = BlockParams::shapes(dims).try_map(|name, _| {
        count += 1;
        Ok::<_, std::convert::Infallible>(WeightId { index: count - 1, name })
    });
    ids
}
