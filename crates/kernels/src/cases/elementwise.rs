//! Fill, copy, add, the two conversions, and the search for NaN or infinity.

use crate::backend::cuda::device::CudaError;
use crate::backend::cuda::{CommStream, Cuda, InPlaceAdd};
use crate::ops::elementwise::*;
use crate::ops::{OpError, Profile};
use crate::tensor::DType;

use super::case::{read, read_written, written};
use super::{Case, Selection};

pub(super) fn cases(selection: &Selection) -> Vec<Case> {
    let model_extents = |width| vec![("", [selection.tokens * width])];
    let mut cases = Vec::new();
    for (place, [n]) in selection.extents(|dims| model_extents(dims.width)) {
        for precision in selection.row_op_precisions() {
            cases.extend(of_type(n, precision).map(|case| case.with_place(&place)));
            if precision.is_mixed_precision() {
                cases.extend(conversions(n, precision).map(|case| case.with_place(&place)));
            }
        }
    }
    cases
}

fn of_type(n: usize, precision: Profile) -> [Case; 4] {
    let x = precision.activation_dtype();
    let shape = &[n];
    let tensors = [written(x, shape), read(x, shape)];
    let copied = Case::new(OP, "copy", precision, shape, tensors, |k, [out, inp]| {
        copy(k, out.view_mut(), inp.view())
    });
    let tensors = [read_written(x, shape), read(x, shape)];
    let added = Case::new(OP, "add", precision, shape, tensors, |k, [out, inp]| {
        add(k, out.view_mut(), inp.view())
    });
    [fill_case(n, precision, 0.5), copied, added.flops(n), first_non_finite_case(n, precision)]
}

/// Sets `n` elements to `value`.
pub fn fill_case(n: usize, precision: Profile, value: f32) -> Case {
    let tensors = [written(precision.activation_dtype(), &[n])];
    Case::new(OP, "fill", precision, &[n], tensors, move |k, [out]| fill(k, out.view_mut(), value))
}

/// Searches `n` elements.
pub fn first_non_finite_case(n: usize, precision: Profile) -> Case {
    let tensors = vec![read(precision.activation_dtype(), &[n])];
    Case::with_host_result(OP, "first_non_finite", precision, &[n], tensors, |k, tensors| {
        let place = first_non_finite(k, tensors[0].view())?;
        Ok(place.iter().flat_map(|place| place.to_le_bytes()).collect())
    })
}

/// Adds all but the first of `n` elements, which are then not aligned to 16 bytes.
pub fn add_unaligned_case(n: usize, precision: Profile) -> Case {
    let x = precision.activation_dtype();
    let tensors = [read_written(x, &[n]), read(x, &[n])];
    Case::new(OP, "add_unaligned", precision, &[n], tensors, move |k, [out, inp]| {
        add(k, out.view_mut().rows(n.min(1)..n), inp.view().rows(n.min(1)..n))
    })
}

/// The sum of a reduce-scatter, which on a GPU has its own kernel and stream. It has two parts, and
/// the second is not aligned.
pub fn add_between_ranks_case(n: usize) -> Case {
    let tensors = [read_written(DType::F32, &[n]), read(DType::F32, &[n])];
    Case::new(OP, "add_between_ranks", Profile::F32, &[n], tensors, move |k, [out, inp]| {
        let Some(gpu) = Cuda::from_kernels(k) else { return add(k, out.view_mut(), inp.view()) };
        let failed =
            |e: CudaError| OpError::Launch { op: "elementwise::add", cause: e.to_string() };
        let stream = CommStream::new(gpu).map_err(failed)?;
        let middle = (n / 2) | 1;
        let mut parts = Vec::new();
        for rows in [0..middle, middle..n] {
            let out = stream.tensor_address(out.view_mut().rows(rows.clone()))?;
            let inp = stream.tensor_address(inp.view_mut().rows(rows.clone()))?;
            parts.push(InPlaceAdd { out, inp, count: rows.len() });
        }
        k.synchronize()?;
        let prepared = stream.prepare(&[&parts])?;
        stream.add(&prepared[0])?;
        stream.device().synchronize().map_err(failed)
    })
}

fn conversions(n: usize, precision: Profile) -> [Case; 2] {
    let tensors = [written(DType::Bf16, &[n]), read(DType::F32, &[n])];
    let rounded = Case::new(OP, "round", precision, &[n], tensors, |k, [out, inp]| {
        round(k, out.view_mut(), inp.view())
    });
    let tensors = [written(DType::F32, &[n]), read(DType::Bf16, &[n])];
    let widened = Case::new(OP, "widen", precision, &[n], tensors, |k, [out, inp]| {
        widen(k, out.view_mut(), inp.view())
    });
    [rounded, widened]
}

const OP: &str = "elementwise";
