//! A list of operations, and the backward pass that follows from it.

use neuroshard_kernels::ops::Profile;

use super::op::{Op, OpKind, ValueId, ValueShape};

/// The forward and the backward pass of a block or of the head. Each value is written once.
#[derive(Debug)]
pub struct OpList {
    /// The shape of each value, by [`ValueId`].
    pub shapes: Vec<ValueShape>,
    /// Computes [`Self::output`] from [`Self::INPUT`].
    pub forward: Vec<Op>,
    /// Computes [`Self::dinput`] from [`Self::doutput`], and the gradients of the weights.
    pub backward: Vec<BackwardOp>,
    /// The output of the last operation.
    pub output: ValueId,
    /// The gradient of the output. [`OpKind::LmHead`] ignores it, and starts from the loss.
    pub doutput: ValueId,
    /// The gradient of the input.
    pub dinput: ValueId,
    /// The length of [`Self::recomputation`].
    recomputed_ops: usize,
}

/// One operation of a backward pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackwardOp {
    /// The backward pass of a forward operation. Never of [`OpKind::Add`], whose operands share the
    /// gradient of the sum.
    Gradient(OpGradient),
    /// `sum = a + b`: the gradient of a value that two operations read.
    Sum {
        /// The gradient from the later readers.
        a: ValueId,
        /// The gradient from an earlier reader.
        b: ValueId,
        /// The result.
        sum: ValueId,
    },
    /// Rounds the gradient of an f32 residual stream for a sublayer with bf16 activations.
    Round {
        /// The gradient of the sum of an [`OpKind::Add`].
        inp: ValueId,
        /// The gradient of the sublayer's output.
        out: ValueId,
    },
}

/// Computes the gradients of an operation's input and weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpGradient {
    /// The forward operation.
    pub op: Op,
    /// The gradient of its output.
    pub dout: ValueId,
    /// The gradient of its input.
    pub dinp: ValueId,
    /// The input's gradient from later readers, which `dinp` includes. Only for
    /// [`OpKind::RmsNorm`], whose kernel accumulates.
    pub existing: Option<ValueId>,
}

impl OpList {
    /// The residual stream `(N, C)` before the first operation.
    pub const INPUT: ValueId = ValueId(0);

    /// The list that `describe` writes. It receives the input, and returns the output.
    ///
    /// # Panics
    /// If the result of an operation does not contribute to the output.
    pub(crate) fn build(
        precision: Profile,
        describe: impl FnOnce(&mut Builder, ValueId) -> ValueId,
    ) -> Self {
        let mut builder =
            Builder { precision, shapes: vec![ValueShape::Stream], forward: Vec::new() };
        let output = describe(&mut builder, Self::INPUT);
        let Builder { shapes, forward, .. } = builder;

        let mut pass = Differentiator { gradients: vec![None; shapes.len()], shapes, ops: vec![] };
        let doutput = pass.new_value_like(output);
        pass.accumulate(output, doutput);
        for op in forward.iter().rev() {
            pass.differentiate(*op);
        }
        let dinput = pass.gradient(Self::INPUT);

        // Outputs are numbered in order, so the highest saved value is the last to be computed.
        let last_saved = forward.iter().flat_map(|op| op.saved()).map(|value| value.0).max();
        let recomputed_ops = forward.partition_point(|op| Some(op.out.0) <= last_saved);
        let Differentiator { shapes, ops: backward, .. } = pass;
        Self { shapes, forward, backward, output, doutput, dinput, recomputed_ops }
    }

    /// The start of the forward pass, up to the last value that the backward pass reads.
    pub fn recomputation(&self) -> &[Op] {
        &self.forward[..self.recomputed_ops]
    }
}

/// Collects the operations of a forward pass.
pub(crate) struct Builder {
    precision: Profile,
    shapes: Vec<ValueShape>,
    forward: Vec<Op>,
}

impl Builder {
    /// Appends an operation on `inp`, and returns its output.
    pub fn apply(&mut self, kind: OpKind, inp: ValueId) -> ValueId {
        let signature = kind.signature();
        assert_ne!(signature.operand, Some(inp), "the operands of {} must differ", signature.name);
        let out = ValueId(self.shapes.len());
        let has_one_dtype = self.precision.stream_dtype() == self.precision.activation_dtype();
        let inherited = self.shapes[signature.operand.unwrap_or(inp).0];
        self.shapes.push(match signature.shape.unwrap_or(inherited) {
            // Values of one shape share their buffers, and need no conversion.
            ValueShape::Branch if has_one_dtype => ValueShape::Stream,
            shape => shape,
        });
        self.shapes.extend(signature.extras);
        self.forward.push(Op { kind, inp, out });
        out
    }
}

/// Writes a backward pass. The gradients of a value are summed from its last reader to its first.
struct Differentiator {
    shapes: Vec<ValueShape>,
    ops: Vec<BackwardOp>,
    /// The gradient so far of each value of the forward pass.
    gradients: Vec<Option<ValueId>>,
}

impl Differentiator {
    fn differentiate(&mut self, op: Op) {
        let dout = self.gradient(op.out);
        if let OpKind::Add(other) = op.kind {
            let mut dinp = dout;
            if self.shapes[op.inp.0] == ValueShape::Branch {
                dinp = self.new_value_like(op.inp);
                self.ops.push(BackwardOp::Round { inp: dout, out: dinp });
            }
            self.accumulate(op.inp, dinp);
            self.accumulate(other, dout);
            return;
        }
        if let OpKind::FrozenLinear(_, start) = op.kind {
            self.accumulate(start, dout);
        }
        let accumulates = matches!(op.kind, OpKind::RmsNorm(_));
        let existing = if accumulates { self.gradients[op.inp.0].take() } else { None };
        let dinp = self.new_value_like(op.inp);
        self.ops.push(BackwardOp::Gradient(OpGradient { op, dout, dinp, existing }));
        self.accumulate(op.inp, dinp);
    }

    /// Adds `term` to the gradient of `value`.
    fn accumulate(&mut self, value: ValueId, term: ValueId) {
        let mut sum = term;
        if let Some(existing) = self.gradients[value.0] {
            sum = self.new_value_like(value);
            self.ops.push(BackwardOp::Sum { a: existing, b: term, sum });
        }
        self.gradients[value.0] = Some(sum);
    }

    fn gradient(&self, value: ValueId) -> ValueId {
        let Some(gradient) = self.gradients[value.0] else { panic!("{value:?} is never used") };
        gradient
    }

    fn new_value_like(&mut self, value: ValueId) -> ValueId {
        self.shapes.push(self.shapes[value.0]);
        ValueId(self.shapes.len() - 1)
    }
}
