//! The operations that a model is made of, and the values between them.

use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::tensor::DType;

use crate::config::Dims;
use crate::lora::AdaptedMatrix;
use crate::params::MatrixWeight;

/// What an operation computes from its input `inp`. Every executor has an arm for each variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind {
    /// RMSNorm of each row, with this scale.
    RmsNorm(WeightId),
    /// `inp · weightᵀ`, and the shape of the result.
    Linear(WeightId, ValueShape),
    /// This value plus `inp · weightᵀ`, rounded once. The weight has no gradient.
    FrozenLinear(WeightId, ValueId),
    /// `inp · alpha / R`, between the factors of an adapter.
    LoraScale,
    /// Each R columns of `inp` times one factor `Bᵀ`, side by side, and the shape of the result.
    LoraB(StackedFactors, ValueShape),
    /// Adds a bias to queries, keys and values (Qwen 2).
    QkvBias(WeightId),
    /// RMSNorm of each query head and each key head, with these two scales (Qwen 3).
    QkNorm([WeightId; 2]),
    /// The rotary position embedding of queries and keys.
    Rope,
    /// Causal grouped-query attention.
    Attention,
    /// `silu(gate) * up`, where `inp` holds both side by side.
    SwiGlu,
    /// A residual connection: `inp` plus this value, which is the residual stream.
    Add(ValueId),
    /// The logits `inp · weightᵀ`. They are too large to keep, so training computes them together
    /// with the cross-entropy loss and its gradient, some rows at a time.
    LmHead(WeightId),
}

/// The factors B of the matrices that a weight stacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StackedFactors {
    pub(super) weight: MatrixWeight,
    /// The others follow it.
    pub(super) first: WeightId,
}

impl StackedFactors {
    /// The index of each factor among the weights of the block, and its matrix among `all`.
    pub fn among(self, all: &[AdaptedMatrix]) -> impl Iterator<Item = (usize, &AdaptedMatrix)> {
        (self.first.index..).zip(all.iter().filter(move |it| it.matrix.weight == self.weight))
    }
}

/// What differentiation and buffer planning need to know about an operation.
#[derive(Clone, Copy, Debug)]
pub struct OpSignature {
    /// The name in error messages.
    pub name: &'static str,
    /// Its first weight, whose name tells operations of one kind apart.
    pub weight: Option<WeightId>,
    /// An operand besides the input.
    pub operand: Option<ValueId>,
    /// Whether its kernel adds to that operand, in place.
    pub accumulates: bool,
    /// The shape of its output. `None`: that of its operand, or else of its input.
    pub shape: Option<ValueShape>,
    /// Whether its kernels overwrite their input, forward and backward.
    pub is_in_place: bool,
    /// Whether its backward pass reads its input.
    pub saves_input: bool,
    /// Whether its backward pass reads its output.
    pub saves_output: bool,
    /// Further outputs, which only its backward pass reads. See [`Op::extra`].
    pub extras: &'static [ValueShape],
}

impl OpKind {
    /// The properties that do not depend on the executor.
    pub fn signature(self) -> OpSignature {
        let plain = |name, weight| OpSignature {
            name,
            weight,
            operand: None,
            accumulates: false,
            shape: None,
            is_in_place: false,
            saves_input: false,
            saves_output: false,
            extras: &[],
        };
        let in_place = |name, weight| OpSignature { is_in_place: true, ..plain(name, weight) };
        let saving_input =
            |name, weight, shape| OpSignature { shape, saves_input: true, ..plain(name, weight) };
        match self {
            Self::RmsNorm(weight) => OpSignature {
                extras: &[ValueShape::Rstd],
                ..saving_input("rmsnorm", Some(weight), Some(ValueShape::Branch))
            },
            Self::Linear(weight, shape) => saving_input("matmul", Some(weight), Some(shape)),
            Self::FrozenLinear(weight, start) => OpSignature {
                operand: Some(start),
                accumulates: true,
                ..plain("matmul", Some(weight))
            },
            Self::LoraScale => in_place("scale", None),
            Self::LoraB(factors, shape) => saving_input("matmul", Some(factors.first), Some(shape)),
            Self::QkvBias(bias) => in_place("bias", Some(bias)),
            Self::QkNorm([q_norm, _]) => OpSignature {
                extras: &[ValueShape::QkHeads, ValueShape::QkRstd],
                ..in_place("qk_norm", Some(q_norm))
            },
            Self::Rope => in_place("rope", None),
            Self::Attention => OpSignature {
                saves_output: true,
                extras: &[ValueShape::Lse],
                ..saving_input("attention", None, Some(ValueShape::Heads))
            },
            Self::SwiGlu => saving_input("swiglu", None, Some(ValueShape::Hidden)),
            Self::Add(other) => OpSignature {
                operand: Some(other),
                shape: Some(ValueShape::Stream),
                ..plain("residual add", None)
            },
            Self::LmHead(weight) => {
                saving_input("matmul and cross_entropy", Some(weight), Some(ValueShape::Logits))
            }
        }
    }

    /// The name of its weight if it has one, such as `ffn_in`; else its own, such as `rope`.
    pub fn label(self) -> &'static str {
        let signature = self.signature();
        signature.weight.map_or(signature.name, |weight| weight.name)
    }
}

/// One operation of a forward pass: `out = kind(inp)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Op {
    /// The function, with its weights.
    pub kind: OpKind,
    /// The list's input, or the output of an earlier operation.
    pub inp: ValueId,
    /// No other operation writes this value.
    pub out: ValueId,
}

impl Op {
    /// The value that holds entry `index` of `OpSignature::extras`.
    pub fn extra(&self, index: usize) -> ValueId {
        ValueId(self.out.0 + 1 + index)
    }

    /// The values that it writes besides its output.
    pub(crate) fn extras(self) -> impl Iterator<Item = ValueId> {
        (0..self.kind.signature().extras.len()).map(move |index| self.extra(index))
    }

    /// The values of the forward pass that its backward pass reads.
    pub(crate) fn saved(self) -> impl Iterator<Item = ValueId> {
        let signature = self.kind.signature();
        let inp = signature.saves_input.then_some(self.inp);
        let out = signature.saves_output.then_some(self.out);
        inp.into_iter().chain(out).chain(self.extras())
    }
}

/// An activation or its gradient: an index into [`OpList::shapes`](super::OpList::shapes).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueId(pub usize);

/// A weight of a block or of the head. Only one operation may use it, because that operation may
/// overwrite its gradient.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WeightId {
    /// Its position among the weights of the block or head, in canonical order.
    pub index: usize,
    /// Its field in [`BlockParams`](crate::BlockParams) or
    /// [`HeadParams`](crate::HeadParams).
    pub name: &'static str,
}

/// The shape of a value, in terms of the model's sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueShape {
    /// `(N, C)`, in the type of the residual stream.
    Stream,
    /// `(N, C)`, in the type of the other activations: the input or the output of a sublayer.
    Branch,
    /// `(N, (H + 2K)·D)`: queries, keys, values.
    Qkv,
    /// `(N, H·D)`.
    Heads,
    /// `(N, 2F)`: gate, then up.
    Gates,
    /// `(N, F)`.
    Hidden,
    /// `(N, this)`: between the factors of an adapter.
    LowRank(usize),
    /// `(N, V)`.
    Logits,
    /// `(N)` of f32: the reciprocal RMS of each row.
    Rstd,
    /// `(B, H, T)` of f32: the log-sum-exp of each query's scores.
    Lse,
    /// `(N·(H + K), D)`: all query heads by token, then all key heads by token.
    QkHeads,
    /// `(N·(H + K))` of f32: the reciprocal RMS of each of those heads.
    QkRstd,
}

impl ValueShape {
    /// The element type and the extents, for `b` sequences of `t` tokens.
    pub fn resolve(
        self,
        dims: &Dims,
        precision: Profile,
        b: usize,
        t: usize,
    ) -> (DType, Vec<usize>) {
        let n = b * t;
        let activation = precision.activation_dtype();
        match self {
            Self::Stream => (precision.stream_dtype(), vec![n, dims.width]),
            Self::Branch => (activation, vec![n, dims.width]),
            Self::Qkv => (activation, vec![n, dims.qkv_width()]),
            Self::Heads => (activation, vec![n, dims.heads_width()]),
            Self::Gates => (activation, vec![n, 2 * dims.ffn]),
            Self::Hidden => (activation, vec![n, dims.ffn]),
            Self::LowRank(columns) => (activation, vec![n, columns]),
            Self::Logits => (activation, vec![n, dims.vocab]),
            Self::Rstd => (DType::F32, vec![n]),
            Self::Lse => (DType::F32, vec![b, dims.heads, t]),
            Self::QkHeads => (activation, vec![n * (dims.heads + dims.kv_heads), dims.head_dim]),
            Self::QkRstd => (DType::F32, vec![n * (dims.heads + dims.kv_heads)]),
        }
    }
}
