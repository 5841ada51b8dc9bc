//! Matmuls in their three layouts, at the shapes of a model's layers.

use std::sync::Arc;

use crate::ops::matmul::*;
use crate::ops::operand::Rounding::{Dithered, Nearest};
use crate::ops::operand::{Multiply, Product, multiply, prepare_both};
use crate::ops::packing::{MatrixSource, MatrixSpec, MatrixUsage, WeightPacker};
use crate::ops::{Profile, elementwise};
use crate::tensor::DType;

use super::case::{read, read_written, written};
use super::{Case, Fill, ModelShapes, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let n = selection.tokens;
    let layers = |dims: &ModelShapes| {
        vec![
            ("qkv", [n, dims.width, (dims.heads + 2 * dims.kv_heads) * dims.head_dim]),
            ("attn_out", [n, dims.heads * dims.head_dim, dims.width]),
            ("ffn_in", [n, dims.width, 2 * dims.ffn]),
            ("ffn_out", [n, dims.ffn, dims.width]),
            ("lm_head", [n, dims.width, dims.vocab]),
        ]
    };
    let mut cases = Vec::new();
    for (place, shape) in selection.extents(layers) {
        for &precision in &selection.precisions {
            let from_zero = |shape, it| backward_weight_case(shape, it, AccumulatorInit::Zero);
            let layouts = [forward_case, backward_input_case, from_zero];
            for case in layouts {
                let case = case(shape, precision).with_reference(|| case(shape, Profile::F32));
                cases.push(case.with_place(&place));
            }
        }
    }
    cases
}

fn flops([n, i, o]: [usize; 3]) -> usize {
    2 * n * i * o
}

/// The output, at the shape `N, I, O`.
pub fn forward_case(shape: [usize; 3], precision: Profile) -> Case {
    let [n, i, o] = shape;
    let x = precision.activation_dtype();
    let tensors = [written(x, &[n, o]), read(x, &[n, i]), read(x, &[o, i])];
    let case = Case::new("matmul", "forward", precision, &shape, tensors, move |k, t| {
        let [out, inp, weight] = t;
        let out = out.view_mut();
        let inp = inp.view();
        let weight = weight.view();
        forward(k, Forward { out, inp, weight, precision })
    });
    case.flops(flops(shape)).compute_bound()
}

/// The same in `grid` with a packed weight, as in decoding.
pub(super) fn packed_case(shape: [usize; 3]) -> Case {
    let [n, i, o] = shape;
    let x = DType::Bf16;
    let precision = Profile::Grid;
    let tensors = [written(x, &[n, o]), read(x, &[n, i]), read(x, &[o, i])];
    Case::new("matmul", "forward_packed", precision, &shape, tensors, move |k, t| {
        let [out, inp, weight] = t;
        let specs = [MatrixSpec { shape: [o, i], usage: MatrixUsage::Matmul }];
        let mut packer = WeightPacker::new(k, &specs, precision)?;
        let mut copy = k.zeros(x, &[o, i])?;
        elementwise::copy(k, copy.view_mut(), weight.view())?;
        packer.pack(0, MatrixSource::Tensor(Arc::new(copy)))?;
        let weight = &packer.finish()[0];
        forward_packed(k, ForwardPacked { out: out.view_mut(), inp: inp.view(), weight })
    })
}

/// The gradient of the input, at the shape `N, I, O`.
pub fn backward_input_case(shape: [usize; 3], precision: Profile) -> Case {
    let [n, i, o] = shape;
    let x = precision.activation_dtype();
    let tensors = [written(x, &[n, i]), read(x, &[n, o]), read(x, &[o, i])];
    let case = Case::new("matmul", "backward_input", precision, &shape, tensors, move |k, t| {
        let [dinp, dout, weight] = t;
        let dinp = dinp.view_mut();
        let dout = dout.view();
        let weight = weight.view();
        backward_input(k, BackwardInput { dinp, dout, weight, precision })
    });
    case.flops(flops(shape)).compute_bound()
}

/// The gradient of the weight, at the shape `N, I, O`.
pub fn backward_weight_case(shape: [usize; 3], precision: Profile, start: AccumulatorInit) -> Case {
    let [n, i, o] = shape;
    let x = precision.activation_dtype();
    let sums = if start == AccumulatorInit::Zero { written } else { read_written };
    let tensors = [sums(DType::F32, &[o, i]), read(x, &[n, o]), read(x, &[n, i])];
    let case = Case::new("matmul", "backward_weight", precision, &shape, tensors, move |k, t| {
        let [dweight, dout, inp] = t;
        let dweight = dweight.view_mut();
        let dout = dout.view();
        let inp = inp.view();
        backward_weight(k, BackwardWeight { dweight, dout, inp, precision, start })
    });
    case.flops(flops(shape)).compute_bound()
}

/// A linear layer in `grid` with prepared operands, which a GPU rounds both ways in one pass:
/// forward, and backward. The weight is prepared too if it `is_cached`.
pub fn linear_case(shape: [usize; 3], is_cached: bool) -> Case {
    let [n, i, o] = shape;
    let precision = Profile::Grid;
    let [out, dinp, dinp_alone] = [[n, o], [n, i], [n, i]].map(|it| written(DType::Bf16, &it));
    let [values, dout] = [[o, i], [n, o]].map(|it| read(DType::Bf16, &it));
    let [inp, added] = [[n, i], [n, o]].map(|it| read_written(DType::Bf16, &it));
    let dweight = read_written(DType::F32, &[o, i]);
    let tensors = [out, dinp, dinp_alone, inp, values, dout, added, dweight];
    Case::new("matmul", "linear", precision, &shape, tensors, move |k, tensors| {
        let [out, dinp, dinp_alone, inp, values, dout, added, dweight] = tensors;
        // The layout of prepared operands depends on the device, so they are not compared.
        let mut memory = Vec::new();
        for shape in [[n, i], [n, o], [o, i]] {
            let spec = read(DType::Bf16, &[k.operand_len(precision, shape)]).with_fill(Fill::NaN);
            memory.push([spec.make(k, 0)?, spec.make(k, 0)?]);
        }
        let [for_inp, for_dout, for_weight] = &mut memory[..] else { unreachable!("it has three") };
        let inps = prepare_both(k, for_inp.each_mut(), inp.view(), Nearest, precision)?;
        let douts = prepare_both(k, for_dout.each_mut(), dout.view(), Dithered, precision)?;
        let mut weights = [values.view().into(); 2];
        if is_cached {
            weights = prepare_both(k, for_weight.each_mut(), values.view(), Nearest, precision)?;
        }
        let existing = AccumulatorInit::Existing;
        for (out, operands, product) in [
            (out, [inps[0], weights[0]], Product::Forward(AccumulatorInit::Zero)),
            // LoRA's frozen matmuls add to their output.
            (added, [inp.view().into(), values.view().into()], Product::Forward(existing)),
            (dinp, [douts[0], weights[1]], Product::BackwardInput),
            (dinp_alone, [dout.view().into(), weights[1]], Product::BackwardInput),
            (dweight, [douts[1], inps[1]], Product::BackwardWeight(existing)),
        ] {
            multiply(k, Multiply { out: out.view_mut(), operands, product, precision })?;
        }
        Ok(())
    })
}
