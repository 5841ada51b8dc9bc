//! The cases of the self-test, which together launch every training kernel.

use neuroshard_kernels::backend::cuda::device::CudaError;
use neuroshard_kernels::backend::cuda::{CommStream, Cuda, InPlaceAdd};
use neuroshard_kernels::ops::{Kernels, OpError, Precision, elementwise};
use neuroshard_kernels::tensor::Tensor;
use neuroshard_train::bench::{Case, CaseTensor, Fill, Selection, Traffic};
use neuroshard_train::model;

/// The cases of `op`, in the reference profiles and in `tc`.
pub fn cases(op: &str, tc: Precision) -> Vec<Case> {
    let all = [Precision::F32, Precision::Bf16, tc];
    let select = |precisions: &[Precision], shapes: &[&[usize]]| {
        let ops = vec![op.to_owned()];
        let shapes = shapes.iter().map(|it| it.to_vec()).collect();
        let models = Vec::from_iter(small_model().map(|dims| (String::new(), dims)));
        let selection = Selection { ops, shapes, models, ..Selection::ragged(precisions.to_vec()) };
        // An operation may have no shape in a list.
        selection.cases().unwrap_or_default()
    };
    let more = match op {
        // Without shapes, these take all tensors of the model in one launch.
        "adamw" | "norm" => select(&all, &[]),
        "elementwise" => vec![
            add_case("add_unaligned", Precision::F32, add_unaligned),
            add_case("add_unaligned", tc, add_unaligned),
            add_case("add_between_ranks", Precision::F32, add_between_ranks),
        ],
        _ => select(&[tc], TC_SHAPES),
    };
    select(&all, SHAPES).into_iter().chain(more).collect()
}

fn small_model() -> Option<model::Dims> {
    let [width, layers, heads, ffn, vocab] = [8, 1, 2, 24, 40].map(Some);
    let config = model::Config { width, layers, heads, ffn, vocab, ..Default::default() };
    config.dims().ok()
}

type Add = fn(&dyn Kernels, [&mut Tensor; 2]) -> Result<(), OpError>;

fn add_case(name: &'static str, precision: Precision, add: Add) -> Case {
    let dtype = precision.activation_dtype();
    let shape = vec![ADD_LEN];
    let tensor = CaseTensor { dtype, shape, fill: Fill::Numbers, traffic: Traffic::Both };
    Case::new("elementwise", name, precision, &[ADD_LEN], [tensor.clone(), tensor], add)
}

fn add_unaligned(kernels: &dyn Kernels, [out, inp]: [&mut Tensor; 2]) -> Result<(), OpError> {
    elementwise::add(kernels, out.view_mut().rows(1..ADD_LEN), inp.view().rows(1..ADD_LEN))
}

/// The sum of a reduce-scatter, which on a GPU has its own kernel and stream.
fn add_between_ranks(kernels: &dyn Kernels, [out, inp]: [&mut Tensor; 2]) -> Result<(), OpError> {
    let Some(gpu) = Cuda::from_kernels(kernels) else {
        return elementwise::add(kernels, out.view_mut(), inp.view());
    };
    let failed = |e: CudaError| OpError::Launch { op: "elementwise::add", cause: e.to_string() };
    let stream = CommStream::new(gpu).map_err(failed)?;
    let out = stream.tensor_address(out.view_mut())?;
    let inp = stream.tensor_address(inp.view_mut())?;
    gpu.synchronize()?;
    let prepared = stream.prepare(&[&[InPlaceAdd { out, inp, count: ADD_LEN }]])?;
    stream.add(&prepared[0])?;
    stream.device().synchronize().map_err(failed)
}

const ADD_LEN: usize = 4097;
/// Shapes for every profile, in the format of `bench kernels --shape`. Rows are aligned and
/// unaligned, and no size is a multiple of a tile.
const SHAPES: &[&[usize]] = &[&[4097], &[7, 40], &[9, 1027], &[67, 51, 69], &[1, 70, 2, 1, 32]];
/// More shapes for `tc`: rows too long for shared memory, and sums long enough to reuse the
/// pipeline stages of the warpgroup kernels.
const TC_SHAPES: &[&[usize]] = &[
    &[2, 51_208],
    &[2, 3203],
    &[264, 328, 72],
    &[8, 8, 328],
    &[1, 330, 2, 1, 64],
    &[1, 330, 1, 1, 128],
];
