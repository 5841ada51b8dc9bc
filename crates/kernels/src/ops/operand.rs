//! Matmuls whose operands are values of their own.
//!
//! A [profile](Profile::rounds_operands) may round each operand of a matmul, in groups along k. The
//! input, the weight and the output gradient of a linear layer each enter two matmuls, once with
//! groups along their rows and once along their columns. [`prepare`] writes both forms in one pass,
//! and [`multiply`] reads them.
//!
//! The backend owns the layout and the size of a prepared operand. The default methods of
//! [`Kernel`] are the definition: they keep a plain copy, which the matmul then rounds.

use super::matmul::{self, AccumulatorInit, BackwardInput, BackwardWeight, Forward};
use super::{Kernels, OpError, Profile, elementwise, expect_dtype, expect_matrix, expect_shape};
use crate::tensor::{Shape, Tensor, View, ViewMut};

/// A matmul of a linear layer, and its operands in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Product {
    /// [`matmul::forward_from`], of the input and the weight.
    Forward(AccumulatorInit),
    /// [`matmul::backward_input`], of the output gradient and the weight.
    BackwardInput,
    /// [`matmul::backward_weight`], of the output gradient and the input.
    BackwardWeight(AccumulatorInit),
}

/// The direction of an operand's groups, which is that of k.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperandForm {
    Rows(Rounding),
    /// Always rounded to nearest.
    Columns,
}

/// See docs/internals/arithmetic.md, section 21.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rounding {
    Nearest,
    Dithered,
}

/// A matrix as a matmul reads it: plain values, or what [`prepare`] has made of them.
#[derive(Clone, Copy, Debug)]
pub struct Operand<'a> {
    memory: View<'a>,
    shape: Shape,
    form: Option<OperandForm>,
}

/// Arguments of [`prepare`]. Each output has the type of `inp`, and room for at least
/// [`Kernel::operand_len`] elements.
#[derive(Debug)]
pub struct Prepare<'a> {
    /// Overwritten with the form [`OperandForm::Rows`].
    pub by_rows: Option<(ViewMut<'a>, Rounding)>,
    /// Overwritten with the form [`OperandForm::Columns`].
    pub by_columns: Option<ViewMut<'a>>,
    /// A matrix of activations.
    pub inp: View<'a>,
    pub precision: Profile,
}

/// Arguments of [`multiply`].
#[derive(Debug)]
pub struct Multiply<'a> {
    /// The result of the `product`.
    pub out: ViewMut<'a>,
    /// Those that are prepared come from the same device and profile.
    pub operands: [Operand<'a>; 2],
    pub product: Product,
    pub precision: Profile,
}

/// Writes the forms of `inp` that are asked for.
pub fn prepare(kernels: &dyn Kernels, args: Prepare<'_>) -> Result<(), OpError> {
    let shape = expect_matrix("operand::prepare inp", &args.inp.shape())?;
    for out in args.outputs() {
        expect_room("operand::prepare out", kernels, out, args.precision, shape)?;
    }
    kernels.operand_prepare(args)
}

/// [`prepare`] of both forms, by rows and by columns, which it returns.
pub fn prepare_both<'a>(
    kernels: &dyn Kernels,
    [by_rows, by_columns]: [&'a mut Tensor; 2],
    inp: View<'_>,
    rounding: Rounding,
    precision: Profile,
) -> Result<[Operand<'a>; 2], OpError> {
    let args = Prepare {
        by_rows: Some((by_rows.view_mut(), rounding)),
        by_columns: Some(by_columns.view_mut()),
        inp,
        precision,
    };
    prepare(kernels, args)?;
    Ok(Operand::both([by_rows, by_columns], &inp.shape(), rounding))
}

/// Bitwise identical to the matmul of the values from which the operands were prepared.
pub fn multiply(kernels: &dyn Kernels, args: Multiply<'_>) -> Result<(), OpError> {
    const WHAT: &str = "operand::multiply operands";
    for (operand, form) in args.operands.iter().zip(args.product.forms()) {
        let shape = expect_matrix(WHAT, &operand.shape)?;
        let Some(own) = operand.form else { continue };
        if own != form {
            let why = format!("it is prepared as {own:?}, and the product needs {form:?}");
            return Err(OpError::Extent { what: WHAT, why });
        }
        expect_room(WHAT, kernels, operand.memory, args.precision, shape)?;
    }
    let [[m, k], [n, k_of_b]] = args.outer_and_k();
    expect_shape(WHAT, &[n, k_of_b], &[n, k])?;
    expect_shape("operand::multiply out", &args.out.shape(), &[m, n])?;
    kernels.operand_multiply(args)
}

fn expect_room(
    what: &'static str,
    kernels: &dyn Kernels,
    memory: View<'_>,
    precision: Profile,
    shape: [usize; 2],
) -> Result<(), OpError> {
    expect_dtype(what, memory.dtype(), precision.activation_dtype())?;
    let len = memory.shape().len();
    expect_shape(what, &[len], &[kernels.operand_len(precision, shape).max(len)])
}

impl Product {
    /// How it reads its two operands.
    pub fn forms(self) -> [OperandForm; 2] {
        match self {
            Self::Forward(_) => [OperandForm::Rows(Rounding::Nearest); 2],
            Self::BackwardInput => [OperandForm::Rows(Rounding::Dithered), OperandForm::Columns],
            Self::BackwardWeight(_) => [OperandForm::Columns; 2],
        }
    }

    /// The start value of its chains.
    pub fn start(self) -> AccumulatorInit {
        match self {
            Self::Forward(start) | Self::BackwardWeight(start) => start,
            Self::BackwardInput => AccumulatorInit::Zero,
        }
    }
}

impl<'a> From<View<'a>> for Operand<'a> {
    fn from(values: View<'a>) -> Self {
        Self { memory: values, shape: values.shape(), form: None }
    }
}

impl<'a> Operand<'a> {
    /// What [`prepare`] has written to `memory`, for a matrix of `shape`.
    pub fn prepared(memory: View<'a>, shape: &[usize], form: OperandForm) -> Self {
        Self { memory, shape: Shape::new(shape), form: Some(form) }
    }

    /// What [`prepare_both`] has returned.
    pub fn both(memory: [&'a Tensor; 2], shape: &[usize], rounding: Rounding) -> [Self; 2] {
        [
            Self::prepared(memory[0].view(), shape, OperandForm::Rows(rounding)),
            Self::prepared(memory[1].view(), shape, OperandForm::Columns),
        ]
    }

    /// The shape of the matrix that it stands for.
    pub fn shape(&self) -> Shape {
        self.shape
    }

    pub fn is_prepared(&self) -> bool {
        self.form.is_some()
    }

    /// For backends.
    pub fn memory(&self) -> View<'a> {
        self.memory
    }

    /// The start of its memory as a matrix. That has its values, unless a backend has prepared it
    /// in a layout of its own.
    pub fn plain(&self) -> View<'a> {
        let all = self.memory.reshape(&[self.memory.shape().len()]);
        all.rows(0..self.shape.len()).reshape(&self.shape)
    }
}

impl Prepare<'_> {
    /// The memory that it writes.
    pub fn outputs(&self) -> impl Iterator<Item = View<'_>> {
        let by_rows = self.by_rows.iter().map(|(memory, _)| memory);
        by_rows.chain(&self.by_columns).map(ViewMut::as_view)
    }

    /// The default body: plain copies.
    pub(crate) fn run_unfused(self, kernel: &(impl Kernel + ?Sized)) -> Result<(), OpError> {
        let shape = self.inp.shape();
        for out in self.by_rows.map(|(memory, _)| memory).into_iter().chain(self.by_columns) {
            let len = out.shape().len();
            let out = out.reshape(&[len]).rows(0..shape.len()).reshape(&shape);
            kernel.elementwise_copy(out, self.inp)?;
        }
        Ok(())
    }
}

impl Multiply<'_> {
    /// For each operand, its extent along the output, and along k.
    pub(crate) fn outer_and_k(&self) -> [[usize; 2]; 2] {
        let forms = self.product.forms();
        [0, 1].map(|index| {
            let shape = self.operands[index].shape;
            match forms[index] {
                OperandForm::Rows(_) => [shape[0], shape[1]],
                OperandForm::Columns => [shape[1], shape[0]],
            }
        })
    }
}

/// Implemented by each backend, with all methods or none. Shapes are already checked.
pub trait Kernel: matmul::Kernel + elementwise::Kernel {
    /// The size of one form of a matrix, in elements of the profile's activations.
    fn operand_len(&self, _precision: Profile, [rows, columns]: [usize; 2]) -> usize {
        rows * columns
    }
    fn operand_prepare(&self, args: Prepare<'_>) -> Result<(), OpError> {
        args.run_unfused(self)
    }
    fn operand_multiply(&self, args: Multiply<'_>) -> Result<(), OpError> {
        let Multiply { out, operands, product, precision } = args;
        let [a, b] = operands.map(|operand| operand.plain());
        match product {
            Product::Forward(start) => {
                self.matmul_forward(Forward { out, inp: a, weight: b, precision }, start)
            }
            Product::BackwardInput => {
                let args = BackwardInput { dinp: out, dout: a, weight: b, precision };
                self.matmul_backward_input(args)
            }
            Product::BackwardWeight(start) => {
                let args = BackwardWeight { dweight: out, dout: a, inp: b, precision, start };
                self.matmul_backward_weight(args)
            }
        }
    }
}
