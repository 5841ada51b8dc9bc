//! The kernel calls that [`lower`](super::lower()) makes of a list of operations.

use neuroshard_kernels::ops::operand::OperandForm;

use super::list::{BackwardOp, OpGradient};
use super::op::{Op, ValueId, ValueShape, WeightId};

/// The calls of a block or of the head. They compute the same bits as its operations.
#[derive(Debug)]
pub(crate) struct CallList {
    /// By [`ValueId`]: those of the operations, and then the prepared operands.
    pub values: Vec<Value>,
    /// Computes the output, and all that the backward pass reads.
    pub forward: Vec<Call>,
    /// The part of [`Self::forward`] that computes the output.
    pub output_only: Vec<Call>,
    /// The part of [`Self::forward`] that computes what the backward pass reads.
    pub recomputation: Vec<Call>,
    pub backward: Vec<Call>,
    /// As in [`OpList`](super::OpList).
    pub output: ValueId,
    pub doutput: ValueId,
    pub dinput: ValueId,
}

/// A tensor, or a matrix that is prepared for a matmul.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Value {
    pub shape: ValueShape,
    pub form: Option<OperandForm>,
}

/// What an executor does next. A linear layer may read prepared operands in place of its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    /// A single operation.
    Forward(Op),
    /// A single operation, but never the gradient of a linear layer.
    Backward(BackwardOp),
    /// The gradient of a linear layer's input.
    InputGradient {
        weight: WeightId,
        dinp: ValueId,
        dout: ValueId,
    },
    /// The gradient of its weight.
    WeightGradient {
        weight: WeightId,
        dout: ValueId,
        inp: ValueId,
    },
    AddNorm(AddNorm),
    /// Rounds `inp` for the matmuls with `weight`.
    Prepare {
        weight: WeightId,
        inp: ValueId,
        by_rows: Option<ValueId>,
        by_columns: Option<ValueId>,
    },
    /// The gradient of the LM head, with memory for the operands of one chunk of rows: the gradient
    /// of the logits by rows and by columns, and then the input.
    PreparedHead {
        gradient: OpGradient,
        operands: [ValueId; 4],
    },
}

/// A residual addition, and the RMSNorm of its sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AddNorm {
    pub inp: ValueId,
    pub residual: ValueId,
    pub sum: ValueId,
    pub weight: WeightId,
    pub out: ValueId,
    pub rstd: ValueId,
}

/// The values that one call touches.
pub(crate) struct Access {
    pub reads: Vec<ValueId>,
    /// The output comes first.
    pub writes: Vec<ValueId>,
    /// The operand that its kernel turns into the output.
    pub in_place: Option<ValueId>,
}

impl Call {
    /// Its name for errors and for the profiler: that of its weight, if it has one.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Forward(op)
            | Self::Backward(BackwardOp::Gradient(OpGradient { op, .. }))
            | Self::PreparedHead { gradient: OpGradient { op, .. }, .. } => op.kind.label(),
            Self::Backward(BackwardOp::Sum { .. }) => "sum",
            Self::Backward(BackwardOp::Round { .. }) => "residual add",
            Self::InputGradient { weight, .. }
            | Self::WeightGradient { weight, .. }
            | Self::AddNorm(AddNorm { weight, .. })
            | Self::Prepare { weight, .. } => weight.name,
        }
    }

    pub fn access(&self) -> Access {
        let plain = |reads, writes| Access { reads, writes, in_place: None };
        match *self {
            Self::Forward(op) => Access::forward(op),
            Self::Backward(BackwardOp::Gradient(gradient)) => Access::gradient(gradient),
            Self::Backward(BackwardOp::Sum { a, b, sum }) => {
                Access { reads: vec![a, b], writes: vec![sum], in_place: Some(a) }
            }
            Self::Backward(BackwardOp::Round { inp, out }) => plain(vec![inp], vec![out]),
            Self::InputGradient { dinp, dout, .. } => plain(vec![dout], vec![dinp]),
            Self::WeightGradient { dout, inp, .. } => plain(vec![dout, inp], vec![]),
            Self::AddNorm(AddNorm { inp, residual, sum, out, rstd, .. }) => {
                plain(vec![inp, residual], vec![sum, out, rstd])
            }
            Self::Prepare { inp, by_rows, by_columns, .. } => {
                plain(vec![inp], by_rows.into_iter().chain(by_columns).collect())
            }
            Self::PreparedHead { gradient, operands } => {
                let mut access = Access::gradient(gradient);
                access.writes.extend(operands);
                access
            }
        }
    }
}

impl Access {
    fn forward(op: Op) -> Self {
        let signature = op.kind.signature();
        Self {
            reads: [op.inp].into_iter().chain(signature.operand).collect(),
            writes: [op.out].into_iter().chain(op.extras()).collect(),
            in_place: if signature.accumulates {
                signature.operand
            } else {
                signature.is_in_place.then_some(op.inp)
            },
        }
    }

    fn gradient(gradient: OpGradient) -> Self {
        let incoming = [gradient.dout].into_iter().chain(gradient.existing);
        let is_in_place = gradient.op.kind.signature().is_in_place;
        Self {
            reads: incoming.chain(gradient.op.saved()).collect(),
            writes: vec![gradient.dinp],
            in_place: if is_in_place { Some(gradient.dout) } else { gradient.existing },
        }
    }
}
