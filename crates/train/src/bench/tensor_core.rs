//! Compares random matmuls on a device with the definition in docs/ARITHMETIC.md, section 16.2,
//! bit by bit.
//!
//! Most are weight gradients, because these keep the f32 sums without rounding. Some use the two
//! layouts that round to bf16. There are several classes of inputs; each tests another rule of the
//! definition.

use half::bf16;

use crate::ops::matmul::*;
use crate::ops::{Kernels, OpError, Precision, TensorCore, elementwise};
use crate::rng::{Address, Purpose};
use crate::tensor::{DType, HostBuffer, Tensor};

/// A class of inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InputClass {
    /// Random bits of finite numbers, with all exponents.
    Wide,
    /// Exponents that differ by less than 16, so that every term changes the sum.
    Near,
    /// Like `Near`, with some zeros of both signs and subnormals.
    Small,
    /// The rows of one factor are pairs: the second is the negative of the first. In the other
    /// factor both rows are equal, except for some last bits.
    Cancelling,
    /// Like `Wide`, with some infinities and NaNs.
    Special,
}

/// The result of one class.
#[derive(Clone, Debug)]
pub struct ClassResult {
    /// The class.
    pub class: InputClass,
    /// Number of compared outputs.
    pub outputs: u64,
    /// Number of outputs with different bits.
    pub different: u64,
    /// A description of the first one.
    pub first: Option<String>,
}

/// All classes.
pub const CLASSES: [InputClass; 5] = [
    InputClass::Wide,
    InputClass::Near,
    InputClass::Small,
    InputClass::Cancelling,
    InputClass::Special,
];

/// Compares at least `outputs` outputs of `device` with those of `model`. Each comes with the kind
/// of its tensor cores. `progress` gets the number of outputs so far, and can return false to stop.
pub fn compare(
    device: (&dyn Kernels, TensorCore),
    model: (&dyn Kernels, TensorCore),
    outputs: u64,
    progress: &mut dyn FnMut(u64) -> bool,
) -> Result<Vec<ClassResult>, OpError> {
    let result = |class| ClassResult { class, outputs: 0, different: 0, first: None };
    let mut results = CLASSES.map(result).to_vec();
    let (mut done, mut round) = (0, 0);
    // Run at least one round of each class, even for few outputs.
    while (done < outputs || round < CLASSES.len()) && progress(done) {
        let result = &mut results[round % CLASSES.len()];
        let (layout, depth) = (round / CLASSES.len(), round / (3 * CLASSES.len()));
        let side = side(outputs);
        let gemm = Gemm {
            layout: LAYOUTS[layout % LAYOUTS.len()],
            side,
            depth: DEPTHS[depth % DEPTHS.len()],
        };
        let inputs = gemm.inputs(result.class, round as u64);
        let found = gemm.run(device.0, device.1, &inputs)?;
        let expected = gemm.run(model.0, model.1, &inputs)?;
        let width = gemm.width();
        for (i, (a, b)) in found.chunks(width).zip(expected.chunks(width)).enumerate() {
            if a != b {
                result.different += 1;
                result.first.get_or_insert_with(|| {
                    let (row, column, depth) = (i / side, i % side, gemm.depth);
                    let layout = gemm.layout;
                    format!(
                        "round {round}, {layout:?}, K = {depth}, output ({row}, {column}): \
                         {a:02x?}, but the model has {b:02x?}, least significant byte first"
                    )
                });
            }
        }
        result.outputs += (side * side) as u64;
        done += (side * side) as u64;
        round += 1;
    }
    Ok(results)
}

/// A layout of matmuls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    Weight,
    Forward,
    Input,
}

/// Square matmuls of one shape.
struct Gemm {
    layout: Layout,
    /// Rows and columns of the output.
    side: usize,
    /// K.
    depth: usize,
}

impl Gemm {
    /// Both factors. In [`Layout::Weight`] they are `(K, side)`, else as the layout needs them.
    fn inputs(&self, class: InputClass, round: u64) -> [Tensor; 2] {
        let (k, side) = (self.depth, self.side);
        // Rows of `(K, side)`, so that a chain is a column.
        let mut down = [0, 1].map(|factor| numbers(class, 2 * round + factor, k * side));
        if class == InputClass::Cancelling {
            for row in (1..k).step_by(2) {
                for i in 0..side {
                    let (at, before) = (row * side + i, (row - 1) * side + i);
                    down[0][at] = -down[0][before];
                    // A bit of the number itself decides whether its last bit changes.
                    let flip = down[1][at].to_bits() & 1;
                    down[1][at] = bf16::from_bits(down[1][before].to_bits() ^ flip);
                }
            }
        }
        let [a, b] = down;
        match self.layout {
            Layout::Weight => {
                [Tensor::from_slice(&a, &[k, side]), Tensor::from_slice(&b, &[k, side])]
            }
            Layout::Forward => [across(&a, k, side), across(&b, k, side)],
            Layout::Input => [across(&a, k, side), Tensor::from_slice(&b, &[k, side])],
        }
    }

    /// Computes the output with `kernels`, as bytes.
    fn run(
        &self,
        kernels: &dyn Kernels,
        core: TensorCore,
        inputs: &[Tensor; 2],
    ) -> Result<Vec<u8>, OpError> {
        let mut on_device = Vec::new();
        for inp in inputs {
            let mut tensor = kernels.zeros(inp.dtype(), &inp.shape())?;
            elementwise::copy(kernels, tensor.view_mut(), inp.view())?;
            on_device.push(tensor);
        }
        let precision = Precision::Tc(core);
        let dtype = if self.layout == Layout::Weight { DType::F32 } else { DType::Bf16 };
        let mut out = kernels.zeros(dtype, &[self.side, self.side])?;
        let (a, b) = (on_device[0].view(), on_device[1].view());
        match self.layout {
            Layout::Weight => {
                let (dweight, start) = (out.view_mut(), AccumulatorInit::Zero);
                let args = BackwardWeight { dweight, dout: a, inp: b, precision, start };
                backward_weight(kernels, args)?;
            }
            Layout::Forward => {
                forward(kernels, Forward { out: out.view_mut(), inp: a, weight: b, precision })?;
            }
            Layout::Input => {
                let args = BackwardInput { dinp: out.view_mut(), dout: a, weight: b, precision };
                backward_input(kernels, args)?;
            }
        }
        let mut buffer = HostBuffer::zeroed(0);
        Ok(elementwise::copy_to_host(kernels, out.view(), &mut buffer)?.to_vec())
    }

    fn width(&self) -> usize {
        if self.layout == Layout::Weight { 4 } else { 2 }
    }
}

/// Transposes `(K, side)` to `(side, K)`.
fn across(down: &[bf16], k: usize, side: usize) -> Tensor {
    let turned: Vec<_> = (0..side * k).map(|i| down[i % k * side + i / k]).collect();
    Tensor::from_slice(&turned, &[side, k])
}

/// `count` random numbers of a class.
fn numbers(class: InputClass, step: u64, count: usize) -> Vec<bf16> {
    let mut numbers = Vec::with_capacity(count.next_multiple_of(8));
    let address = Address { seed: SEED, purpose: Purpose::Test, step, index: 0 };
    for index in 0..count.div_ceil(8) as u64 {
        for word in address.with_index(index).words() {
            numbers.extend([number(class, word as u16), number(class, (word >> 16) as u16)]);
        }
    }
    numbers.truncate(count);
    numbers
}

/// Creates a number of a class from 16 random bits.
fn number(class: InputClass, bits: u16) -> bf16 {
    const EXPONENT: u16 = 0x7f80;
    let finite = |bits: u16| if bits & EXPONENT == EXPONENT { bits ^ 0x4000 } else { bits };
    // Four of the bits give an exponent field in 120..=135. The field of 1.0 is 127.
    let near = |bits: u16| bits & 0x807f | (120 + (bits >> 7 & 15)) << 7;
    let bits = match class {
        InputClass::Wide => finite(bits),
        InputClass::Near | InputClass::Cancelling => near(bits),
        InputClass::Small => match bits >> 12 & 7 {
            0 | 1 => bits & 0x8000,
            2 | 3 => bits & 0x807f,
            _ => near(bits),
        },
        InputClass::Special if bits >> 7 & 63 == 0 => bits & 0x8001 | EXPONENT,
        InputClass::Special => finite(bits),
    };
    bf16::from_bits(bits)
}

/// Number of rows and columns of an output. It is small if few outputs are requested.
fn side(outputs: u64) -> usize {
    if outputs < 1 << 20 { 40 } else { 512 }
}

/// Half of the matmuls are not rounded.
const LAYOUTS: [Layout; 4] = [Layout::Weight, Layout::Forward, Layout::Weight, Layout::Input];
/// Whole groups, parts of a group, and chains of several groups.
const DEPTHS: [usize; 7] = [16, 32, 8, 64, 24, 200, 128];
const SEED: u64 = 0x7ec0;
