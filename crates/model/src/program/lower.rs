//! Turns a list of operations into kernel calls, by a table of patterns. No fusion changes a bit.
//!
//! # Adding a fusion
//!
//! 1. Give it a method in its operation's `Kernel` trait, whose default body runs the single
//!    operations. A backend may then replace that, and the profiler must describe it.
//! 2. Add a [`Fusion`], its pattern and its [`Call`], and follow the compile errors.

use neuroshard_kernels::ops::operand::{OperandForm, Rounding};
use neuroshard_kernels::ops::{DeviceType, Profile};

use super::call::{AddNorm, Call, CallList, Value};
use super::list::{BackwardOp, OpGradient, OpList};
use super::op::{Op, OpKind, ValueId};

/// A way to compute several operations with fewer passes over memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fusion {
    /// A residual addition and the norm after it, also between two blocks.
    AddNorm,
    /// A linear layer's input is rounded both ways at once, and saved as an operand.
    InputOperands,
    /// Its output gradient is rounded both ways at once.
    GradientOperands,
    /// Both of these for the LM head, one chunk of rows at a time.
    HeadOperands,
}

/// Rewrites the calls wherever its pattern occurs.
type Pattern = fn(&mut CallList);

const PATTERNS: &[(Fusion, Pattern)] = &[
    (Fusion::AddNorm, fuse_add_norms),
    (Fusion::InputOperands, prepare_inputs),
    (Fusion::GradientOperands, prepare_gradients),
    (Fusion::HeadOperands, prepare_head),
];

/// A set of [`Fusion`]s. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fusions(u32);

impl Fusions {
    /// Those that help a forward pass alone.
    pub const FORWARD: Self = Self(1 << Fusion::AddNorm as u32);

    pub fn all() -> Self {
        PATTERNS.iter().map(|(fusion, _)| *fusion).collect()
    }

    /// Those that make training faster. A CPU rounds its operands while it packs them.
    pub fn fastest(device: DeviceType, precision: Profile) -> Self {
        let prepares = device == DeviceType::Gpu && precision.rounds_operands();
        if prepares { Self::all() } else { Self::FORWARD }
    }

    pub fn contains(self, fusion: Fusion) -> bool {
        self.0 & 1 << fusion as u32 != 0
    }

    pub fn iter(self) -> impl Iterator<Item = Fusion> {
        PATTERNS.iter().map(|(fusion, _)| *fusion).filter(move |fusion| self.contains(*fusion))
    }
}

impl FromIterator<Fusion> for Fusions {
    fn from_iter<I: IntoIterator<Item = Fusion>>(fusions: I) -> Self {
        Self(fusions.into_iter().fold(0, |bits, fusion| bits | 1 << fusion as u32))
    }
}

/// The calls of `list`.
pub(crate) fn lower(list: &OpList, fusions: Fusions) -> CallList {
    let mut calls = CallList {
        values: list.shapes.iter().map(|&shape| Value { shape, form: None }).collect(),
        forward: list.forward.iter().copied().map(Call::Forward).collect(),
        output_only: Vec::new(),
        recomputation: Vec::new(),
        backward: list.backward.iter().flat_map(backward_calls).collect(),
        output: list.output,
        doutput: list.doutput,
        dinput: list.dinput,
    };
    for (_, pattern) in PATTERNS.iter().filter(|(fusion, _)| fusions.contains(*fusion)) {
        pattern(&mut calls);
    }
    calls.output_only = needed_for(&calls.forward, vec![calls.output]);
    calls.recomputation = needed_for(&calls.forward, backward_reads(&calls).collect());
    calls
}

/// The pattern of [`Fusion::AddNorm`], if the norm reads the sum as the value `normalized`.
pub(crate) fn add_norm(add: &Call, norm: &Call, normalized: ValueId) -> Option<AddNorm> {
    let Call::Forward(add) = add else { return None };
    let Call::Forward(norm) = norm else { return None };
    let OpKind::Add(residual) = add.kind else { return None };
    let OpKind::RmsNorm(weight) = norm.kind else { return None };
    let out = norm.out;
    let rstd = norm.extra(0);
    (norm.inp == normalized).then_some(AddNorm {
        inp: add.inp,
        residual,
        sum: add.out,
        weight,
        out,
        rstd,
    })
}

fn backward_calls(op: &BackwardOp) -> Vec<Call> {
    match *op {
        BackwardOp::Gradient(OpGradient {
            op: Op { kind: OpKind::Linear(weight, _), inp, .. },
            dout,
            dinp,
            ..
        }) => vec![
            Call::InputGradient { weight, dinp, dout },
            Call::WeightGradient { weight, dout, inp },
        ],
        op => vec![Call::Backward(op)],
    }
}

fn fuse_add_norms(calls: &mut CallList) {
    for at in (1..calls.forward.len()).rev() {
        if let [add @ Call::Forward(op), norm] = &calls.forward[at - 1..=at]
            && let Some(fused) = add_norm(add, norm, op.out)
        {
            calls.forward.splice(at - 1..=at, [Call::AddNorm(fused)]);
        }
    }
}

fn prepare_inputs(calls: &mut CallList) {
    for at in (0..calls.forward.len()).rev() {
        let Call::Forward(op @ Op { kind: OpKind::Linear(weight, _), inp, .. }) = calls.forward[at]
        else {
            continue;
        };
        // Otherwise both the values and the operand would be saved, as for attention's output.
        if backward_reads(calls).filter(|read| *read == inp).count() > 1 {
            continue;
        }
        let [rows, columns] = new_operands(calls, inp, Rounding::Nearest);
        let prepare = Call::Prepare { weight, inp, by_rows: Some(rows), by_columns: Some(columns) };
        calls.forward.splice(at..=at, [prepare, Call::Forward(Op { inp: rows, ..op })]);
        for call in &mut calls.backward {
            if let Call::WeightGradient { inp: saved, .. } = call
                && *saved == inp
            {
                *saved = columns;
            }
        }
    }
}

fn prepare_gradients(calls: &mut CallList) {
    for at in (1..calls.backward.len()).rev() {
        let [Call::InputGradient { weight, dinp, dout }, Call::WeightGradient { inp, .. }] =
            calls.backward[at - 1..=at]
        else {
            continue;
        };
        let [rows, columns] = new_operands(calls, dout, Rounding::Dithered);
        let prepared = [
            Call::Prepare { weight, inp: dout, by_rows: Some(rows), by_columns: Some(columns) },
            Call::InputGradient { weight, dinp, dout: rows },
            Call::WeightGradient { weight, dout: columns, inp },
        ];
        calls.backward.splice(at - 1..=at, prepared);
    }
}

fn prepare_head(calls: &mut CallList) {
    if let Some(&Call::Backward(BackwardOp::Gradient(gradient))) = calls.backward.first()
        && let OpKind::LmHead(_) = gradient.op.kind
    {
        let [a, b] = new_operands(calls, gradient.dout, Rounding::Dithered);
        let [c, d] = new_operands(calls, gradient.op.inp, Rounding::Nearest);
        calls.backward[0] = Call::PreparedHead { gradient, operands: [a, b, c, d] };
    }
}

/// New values for the forms of `matrix`: by rows, and by columns.
fn new_operands(calls: &mut CallList, matrix: ValueId, rounding: Rounding) -> [ValueId; 2] {
    [OperandForm::Rows(rounding), OperandForm::Columns].map(|form| {
        calls.values.push(Value { shape: calls.values[matrix.0].shape, form: Some(form) });
        ValueId(calls.values.len() - 1)
    })
}

fn backward_reads(calls: &CallList) -> impl Iterator<Item = ValueId> {
    calls.backward.iter().flat_map(|call| call.access().reads)
}

/// The part of `forward` that computes the `needed` values.
fn needed_for(forward: &[Call], mut needed: Vec<ValueId>) -> Vec<Call> {
    let mut kept = Vec::new();
    for mut call in forward.iter().copied().rev() {
        if let Call::Prepare { by_rows, by_columns, .. } = &mut call {
            for operand in [by_rows, by_columns] {
                operand.take_if(|operand| !needed.contains(operand));
            }
        }
        let access = call.access();
        if access.writes.iter().any(|value| needed.contains(value)) {
            needed.extend(access.reads);
            kept.push(call);
        }
    }
    kept.reverse();
    kept
}
