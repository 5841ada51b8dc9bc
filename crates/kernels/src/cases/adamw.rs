//! AdamW over all tensors of a model. It reads four arrays and writes three, and also writes the
//! bf16 copy that matmuls read.

use crate::ops::Profile;
use crate::ops::adamw::{Scalars, Tensors, update};
use crate::tensor::DType;

use super::case::{read, read_written, written};
use super::{Case, Fill, Selection};

const SCALARS: Scalars = Scalars {
    grad_scale: 0.7,
    beta1: 0.9,
    one_minus_beta1: 0.1,
    beta2: 0.95,
    one_minus_beta2: 0.05,
    step_size: 1e-3,
    inv_sqrt_bias2: 1.1,
    eps: 1e-8,
};

/// A single given size is also measured as this many tensors.
const PARTS: usize = 8;

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let mut cases = Vec::new();
    for precision in selection.row_op_precisions() {
        for (place, counts) in tensors(selection) {
            cases.push(case("update", precision, &counts).with_place(place.clone()));
            // GPUs have one kernel for a few tensors, and another for many.
            if let [n] = counts[..] {
                let parts: Vec<_> = (0..PARTS).map(|part| (n + part) / PARTS).collect();
                cases.push(case("update_parts", precision, &parts).with_place(place));
            }
        }
    }
    cases
}

/// The sizes of all tensors of each model, or the given sizes. `norm` uses it too.
pub(super) fn tensors(selection: &Selection) -> Vec<(String, Vec<usize>)> {
    if !selection.shapes.is_empty() {
        let asked = selection.extents::<1>(|_| Vec::new());
        return asked.into_iter().map(|(place, [n])| (place, vec![n])).collect();
    }
    selection.models.iter().map(|model| (model.name.clone(), model.tensor_lens.clone())).collect()
}

/// One update of tensors with these `counts` of elements.
pub fn case(pass: &'static str, precision: Profile, counts: &[usize]) -> Case {
    let copies = precision.is_mixed_precision();
    let each = if copies { 5 } else { 4 };
    let mut tensors = Vec::new();
    for &n in counts {
        tensors.extend([read_written(DType::F32, &[n]), read_written(DType::F32, &[n])]);
        tensors.extend([
            read_written(DType::F32, &[n]).with_fill(Fill::Positive),
            read(DType::F32, &[n]),
        ]);
        if copies {
            tensors.push(written(DType::Bf16, &[n]));
        }
    }
    let all = counts.iter().sum();
    let case =
        Case::with_host_result("adamw", pass, precision, &[all], tensors, move |k, tensors| {
            let mut all = Vec::with_capacity(tensors.len() / each);
            for tensors in tensors.chunks_exact_mut(each) {
                let [param, m, v, grad, copy @ ..] = tensors else { continue };
                let param = param.view_mut();
                let m = m.view_mut();
                let v = v.view_mut();
                let copy = copy.first_mut().map(|copy| copy.view_mut());
                all.push(Tensors { param, m, v, grad: grad.view(), copy, decay: 0.9999 });
            }
            update(k, &mut all, SCALARS).map(|()| Vec::new())
        });
    case.flops(15 * all)
}
