//! The cases of the self-test, which together launch every kernel of training and decoding.

use neuroshard_kernels::cases::{
    Case, Selection, adamw, attention, elementwise, matmul, norm, quantize, rmsnorm, rope, waves,
};
use neuroshard_kernels::ops::attention::Extents;
use neuroshard_kernels::ops::quantize::Quantizer;
use neuroshard_kernels::ops::rmsnorm::GROUP_ROWS;
use neuroshard_kernels::ops::rope::Direction;
use neuroshard_kernels::ops::{DeviceType, Profile};

/// The cases of `op` whose kernels only `profile` uses or, for `None`, that every profile may use.
/// The last ones fill a GPU with this many `multiprocessors` several times.
pub fn cases_of_profile(
    op: &str,
    profile: Option<Profile>,
    multiprocessors: Option<usize>,
) -> Vec<Case> {
    let only_user = |case: &Case| {
        let own = case.precision;
        // All profiles have bf16 activations and f32 weights, and so share the other kernels.
        let is_own = own.is_exact() || matches!(op, "matmul" | "attention");
        (is_own && own.runs_on(DeviceType::Gpu)).then_some(own)
    };
    let mut all = cases(op);
    if let Some(count) = multiprocessors {
        for precision in Profile::all_on(DeviceType::Gpu) {
            all.extend(waves::cases(op, precision, count));
        }
    }
    all.into_iter().filter(|case| only_user(case) == profile).collect()
}

/// The cases of `op`, in every profile for which GPUs have kernels.
fn cases(op: &str) -> Vec<Case> {
    // Gradients and master weights are f32 in every profile.
    let all: &[Profile] = match op {
        "adamw" | "blas" | "elementwise" => &[Profile::F32, Profile::Bf16],
        _ => &[Profile::Bf16, Profile::Grid],
    };
    let select = |precisions: &[Profile], shapes: &[&[usize]]| {
        let ops = vec![op.to_owned()];
        let shapes = shapes.iter().map(|it| it.to_vec()).collect();
        let selection = Selection { ops, shapes, ..Selection::ragged(precisions.to_vec()) };
        // An operation may have no shape in a list.
        selection.cases().unwrap_or_default()
    };
    let more = match op {
        "adamw" => all.iter().map(|&it| adamw::case("update", it, TENSOR_LENS)).collect(),
        "norm" => vec![norm::case(TENSOR_LENS)],
        "elementwise" => vec![
            elementwise::add_unaligned_case(LEN, Profile::F32),
            elementwise::add_unaligned_case(LEN, Profile::Bf16),
            elementwise::add_between_ranks_case(LEN),
        ],
        "blas" => Vec::new(),
        _ => select(&[Profile::Bf16], BF16_SHAPES),
    };
    let on_grid = match op {
        "matmul" | "attention" => select(&[Profile::Grid], GRID_SHAPES),
        // Rows too long for shared memory, aligned and unaligned.
        "rmsnorm" => select(&[Profile::Grid], &[&[2, 12_808], &[2, 12_803]]),
        _ => Vec::new(),
    };
    let special = match op {
        "attention" => decoding_and_documents(),
        "rope" => {
            let positions = DOCUMENTS.map(|length| 0..length).into();
            vec![rope::case([1, ROWS, 1, 0, 64], Profile::Bf16, Direction::Forward, positions)]
        }
        // A private step looks rows up in a gradient.
        "embedding" => select(&[Profile::F32], SHAPES),
        // Its input has more than one group in each direction.
        "matmul" => vec![matmul::linear_case([264, 264, 8], false)],
        "rmsnorm" => vec![rmsnorm::backward_case([4 * GROUP_ROWS, 8], Profile::Grid, 2)],
        "quantize" => {
            let case = |quantizer| quantize::case(LEN, quantizer, &[0.3, 0.0, 0.1]);
            vec![case(Quantizer::Sign), case(Quantizer::Int2)]
        }
        _ => Vec::new(),
    };
    select(all, SHAPES).into_iter().chain(more).chain(on_grid).chain(special).collect()
}

/// Every decoding kernel, with one new token or several, and document masking in each profile.
fn decoding_and_documents() -> Vec<Case> {
    let decoding = [
        (Profile::Bf16, 3, 32),
        (Profile::Bf16, 1, 64),
        (Profile::Bf16, 3, 128),
        (Profile::Grid, 3, 48),
        (Profile::Grid, 1, 128),
    ];
    let decoding = decoding.map(|(precision, tokens, head_dim)| {
        let seq_len = CACHED + tokens;
        let extents = Extents { sequences: 1, seq_len, heads: 2, kv_heads: 1, head_dim };
        attention::decode_case(extents, precision, &[0..CACHED, CACHED..seq_len].map(|it| [it]))
    });
    let extents = Extents { sequences: 1, seq_len: ROWS, heads: 1, kv_heads: 1, head_dim: 64 };
    let documents =
        [Profile::Bf16, Profile::Grid].map(|it| attention::documents_case(extents, it, &DOCUMENTS));
    decoding.into_iter().chain(documents).collect()
}

/// Tokens in the KV cache: more than one tile of keys.
const CACHED: usize = 131;
/// The second document begins at an odd row.
const DOCUMENTS: [usize; 2] = [5, 18];
const ROWS: usize = DOCUMENTS[0] + DOCUMENTS[1];
/// The tensors of a small model, which one launch takes together.
const TENSOR_LENS: &[usize] = &[320, 8, 192, 64, 8, 384, 192, 8];
const LEN: usize = 4097;
/// Shapes for every profile, in the format of `bench --shape`. Rows are aligned and
/// unaligned, and no size is a multiple of a tile.
const SHAPES: &[&[usize]] = &[&[4097], &[7, 40], &[9, 1027], &[67, 51, 69], &[1, 70, 2, 1, 32]];
/// More shapes for `bf16`: rows too long for shared memory, and sums long enough to reuse the
/// pipeline stages of the warpgroup kernels.
const BF16_SHAPES: &[&[usize]] = &[
    &[2, 51_208],
    &[2, 12_803],
    &[264, 328, 72],
    &[8, 8, 328],
    &[1, 330, 2, 1, 64],
    &[1, 330, 1, 1, 128],
];
/// The same for `grid`, with three groups in every layout.
const GRID_SHAPES: &[&[usize]] =
    &[&[8, 584, 136], &[584, 136, 8], &[8, 136, 584], &[1, 266, 1, 1, 64], &[1, 200, 1, 1, 128]];
