//! Low-rank adaptation (LoRA; Hu et al. 2021, arXiv:2106.09685, eq. 3) of all block matrices.
//!
//! ```text
//! weight (O, I) = frozen (O, I) + alpha / R · B (O, R) · A (R, I)
//! ```
//!
//! Training merges a matrix just before each matmul that reads it. So it runs the same model as
//! inference and export, bit for bit, and neither the program nor the decoder knows of adapters.
//! See docs/reference/arithmetic.md, "LoRA".

mod scratch;

use half::bf16;
use neuroshard_base::crypto::Hash;
use neuroshard_base::rng;
use neuroshard_base::validation::ValidationErrors;
use neuroshard_kernels::ops::matmul::{self, AccumulatorInit};
use neuroshard_kernels::ops::{Kernels, OpError, Precision, blas, elementwise};
use neuroshard_kernels::tensor::{DType, Tensor, View, ViewMut};
pub(super) use scratch::LoraScratch;
use serde::{Deserialize, Serialize};

use super::config::Dims;
use super::params::{BlockMatrix, compute_dtype, is_block_matrix};

/// The adapter of a model whose own weights are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lora {
    /// The inner dimension of the two factors (R).
    pub rank: usize,
    /// Their product is multiplied by `alpha / rank`.
    pub alpha: f64,
    /// The hash of the frozen weights. `None` in a federation, whose genesis file names them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<Hash>,
}

/// The tensors of a block's adapter: `A (R, I)` and `Bᵀ (R, O)` for each of [`BlockMatrix::all`].
pub const LORA_FACTORS: [&str; 14] = [
    "q.lora_a",
    "q.lora_b",
    "k.lora_a",
    "k.lora_b",
    "v.lora_a",
    "v.lora_b",
    "o.lora_a",
    "o.lora_b",
    "gate.lora_a",
    "gate.lora_b",
    "up.lora_a",
    "up.lora_b",
    "down.lora_a",
    "down.lora_b",
];

impl Lora {
    /// With a fixed alpha, the best learning rate hardly depends on the rank.
    pub(super) const DEFAULT_ALPHA: f64 = 32.0;

    /// `alpha / rank`.
    pub fn scale(&self) -> f32 {
        (self.alpha / self.rank as f64) as f32
    }

    /// The shape of each of [`LORA_FACTORS`].
    pub fn shapes(&self, dims: &Dims) -> Vec<Vec<usize>> {
        let factors = |matrix: BlockMatrix| [matrix.columns, matrix.rows.len()];
        BlockMatrix::all(dims).into_iter().flat_map(factors).map(|n| vec![self.rank, n]).collect()
    }

    pub(super) fn validate(&self, width: usize, errors: &mut ValidationErrors) {
        errors.require_within("model.lora_rank", self.rank, 1..=width);
        let reason = format!("{} is not between 0.001 and 100000", self.alpha);
        errors.require((1e-3..=1e5).contains(&self.alpha), "model.lora_alpha", reason);
    }
}

/// The matrices that a block's `weight`, such as `qkv`, stacks, each with the positions of its two
/// factors in [`LORA_FACTORS`].
pub fn adapted_matrices(dims: &Dims, weight: &str) -> Vec<(BlockMatrix, [usize; 2])> {
    let all = BlockMatrix::all(dims).into_iter().enumerate();
    let stacked = all.filter(|(_, matrix)| matrix.weight.name() == weight);
    stacked.map(|(index, matrix)| (matrix, [2 * index, 2 * index + 1])).collect()
}

/// The type in which the frozen weight `name` is kept.
pub fn frozen_dtype(precision: Precision, name: &str) -> DType {
    if is_block_matrix(name) && precision != Precision::F32 {
        DType::Bf16
    } else {
        compute_dtype(precision, name)
    }
}

/// `weight (O, I) += b (R, O)ᵀ · scaled_a (R, I)`, in f32 in every profile.
pub fn add_low_rank(
    kernels: &dyn Kernels,
    weight: ViewMut<'_>,
    scaled_a: View<'_>,
    b: View<'_>,
) -> Result<(), OpError> {
    let args = matmul::BackwardWeight {
        dweight: weight,
        dout: b,
        inp: scaled_a,
        precision: Precision::F32,
        start: AccumulatorInit::Existing,
    };
    matmul::backward_weight(kernels, args)
}

/// Turns the base model's weight `name`, in `values`, into the one that training in `precision`
/// computes with. `read` supplies a tensor of the adapter by name. Without LoRA this does nothing.
///
/// # Errors
/// Those of `read`, and if the device has no memory for the weight.
pub fn merge_adapter<E: From<OpError>>(
    kernels: &dyn Kernels,
    dims: &Dims,
    precision: Precision,
    name: &str,
    values: &mut [f32],
    read: impl Fn(&str, &mut [f32]) -> Result<(), E>,
) -> Result<(), E> {
    let (Some(lora), Some((block, weight))) = (dims.lora, name.rsplit_once('.')) else {
        return Ok(());
    };
    let upload = |factor: usize, columns: usize| -> Result<Tensor, E> {
        let mut host = Tensor::zeros(DType::F32, &[lora.rank, columns]);
        read(&format!("{block}.{}", LORA_FACTORS[factor]), host.host_mut())?;
        Ok(elementwise::to_device(kernels, host.view())?)
    };
    for (matrix, [a, b]) in adapted_matrices(dims, weight) {
        let shape @ [rows, columns] = matrix.shape();
        let values = &mut values[matrix.rows.start * columns..][..rows * columns];
        if frozen_dtype(precision, name) == DType::Bf16 {
            values.iter_mut().for_each(|x| *x = bf16::from_f32(*x).to_f32());
        }
        let mut merged = elementwise::to_device(kernels, View::from_slice(values, &shape))?;
        let mut a = upload(a, columns)?;
        blas::scale(kernels, a.view_mut(), lora.scale())?;
        add_low_rank(kernels, merged.view_mut(), a.view(), upload(b, rows)?.view())?;
        elementwise::copy(kernels, ViewMut::from_slice(values, &shape), merged.view())?;
    }
    Ok(())
}

/// Whether the weight `name` is a factor of an adapter.
pub(super) fn is_lora_factor(name: &str) -> bool {
    name.contains(".lora_")
}

/// Whether the weight `name` is the factor A of an adapter.
pub fn is_lora_a(name: &str) -> bool {
    name.ends_with(".lora_a")
}

/// Fills `values` with the initial factor `name`, from its element `first` on. B is zero, and A is
/// normal with the variance that PEFT uses, `1 / (3 I)`.
pub(super) fn fill_initial_factor(
    dims: &Dims,
    seed: u64,
    name: &str,
    first: usize,
    values: &mut [f32],
) {
    let shapes = dims.trainable_shapes();
    let found = shapes.iter().position(|(known, _)| known == name);
    let Some(tensor) = found.filter(|_| is_lora_a(name)) else { return values.fill(0.0) };
    let std = 1.0 / (3.0 * shapes[tensor].1[1] as f64).sqrt();
    let step = FIRST_RNG_STEP + tensor as u64;
    let address = rng::Address { seed, purpose: rng::Purpose::Init, step, index: first as u64 };
    rng::fill_normal(address, std, values);
}

/// Beyond the random numbers of a base model that was pretrained with the same seed.
const FIRST_RNG_STEP: u64 = 1 << 24;
