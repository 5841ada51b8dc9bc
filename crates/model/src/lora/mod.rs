//! Low-rank adaptation (LoRA; Hu et al. 2021, arXiv:2106.09685, eq. 3) of all block matrices.
//!
//! ```text
//! out (N, O) = (alpha / R · inp (N, I) · A (R, I)ᵀ) · B (O, R)ᵀ + inp · frozen (O, I)ᵀ
//! ```
//!
//! These are operations of the model program. An adapter often changes a weight, and an output, by
//! less than the last bit of a bf16 number. So it is never added to the weights, except in `merge`
//! for exports, and the frozen matmul starts from the adapter's output and rounds their sum once.
//! An adapter can also change the rows of some `tokens` in the embedding and the LM head.
//! See docs/internals/arithmetic.md, "LoRA".

mod merge;
mod scratch;
mod token_gradients;
mod tokens;
mod untrained;

use std::ops::Range;

pub use merge::{MergeLoss, merge_adapter};
use neuroshard_base::crypto::Hash;
use neuroshard_base::rng;
use neuroshard_base::validation::ValidationErrors;
pub(super) use scratch::LoraScratch;
use serde::{Deserialize, Serialize};
pub(super) use token_gradients::TokenGradients;
pub use tokens::{TokenSet, add_token_deltas, select_rows};
pub use untrained::untrained_rows;

use super::config::Dims;
use super::params::{BlockMatrix, MatrixWeight};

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
    /// The tokens whose rows of the embedding and the LM head are trained (S of them). The
    /// adapter's tensors `embedding` and `lm_head` are `(S, C)`, and are added to those rows.
    #[serde(default, skip_serializing_if = "TokenSet::is_empty")]
    pub tokens: TokenSet,
}

/// The tensors of a block's adapter. A weight that stacks M matrices has one `A (M·R, I)`, because
/// they share their input, and then a `B (O, R)` for each.
pub const LORA_FACTORS: [&str; 11] = [
    "qkv.lora_a",
    "q.lora_b",
    "k.lora_b",
    "v.lora_b",
    "attn_out.lora_a",
    "o.lora_b",
    "ffn_in.lora_a",
    "gate.lora_b",
    "up.lora_b",
    "ffn_out.lora_a",
    "down.lora_b",
];

/// A matrix of a block, and where its factors are.
#[derive(Clone, Debug)]
pub struct AdaptedMatrix {
    pub matrix: BlockMatrix,
    /// The position in [`LORA_FACTORS`] of the tensor that has its A.
    pub a: usize,
    /// Its R rows of that tensor.
    pub a_rows: Range<usize>,
    /// The position of its B.
    pub b: usize,
}

impl AdaptedMatrix {
    /// One for each of [`BlockMatrix::all`], or none without LoRA.
    pub fn all(dims: &Dims) -> Vec<Self> {
        let Some(Lora { rank, .. }) = dims.lora else { return Vec::new() };
        let mut all = Vec::new();
        let mut a = 0;
        for stack in BlockMatrix::all(dims).chunk_by(|x, y| x.weight == y.weight) {
            for (i, matrix) in stack.iter().cloned().enumerate() {
                all.push(Self { matrix, a, a_rows: i * rank..(i + 1) * rank, b: a + 1 + i });
            }
            a += 1 + stack.len();
        }
        all
    }

    /// Those that `weight` stacks.
    pub fn stacked_in(dims: &Dims, weight: MatrixWeight) -> Vec<Self> {
        Self::all(dims).into_iter().filter(|it| it.matrix.weight == weight).collect()
    }
}

impl Dims {
    /// The shape of each of [`LORA_FACTORS`], or none without LoRA.
    pub(super) fn factor_shapes(&self) -> Vec<Vec<usize>> {
        let mut shapes = Vec::new();
        for AdaptedMatrix { matrix, a, a_rows, b } in AdaptedMatrix::all(self) {
            shapes.resize(b + 1, Vec::new());
            shapes[a] = vec![a_rows.end, matrix.columns];
            shapes[b] = vec![matrix.rows.len(), a_rows.len()];
        }
        shapes
    }

    /// The tokens whose rows an adapter trains, if there are any.
    pub fn lora_tokens(&self) -> Option<TokenSet> {
        self.lora.map(|lora| lora.tokens).filter(|tokens| !tokens.is_empty())
    }

    /// The rows of the embedding, and of an LM head, that training changes.
    pub fn trainable_rows(&self) -> usize {
        self.lora.map_or(self.vocab, |lora| lora.tokens.len())
    }
}

impl Lora {
    /// With a fixed alpha, the best learning rate hardly depends on the rank.
    pub(super) const DEFAULT_ALPHA: f64 = 32.0;

    /// `alpha / rank`.
    pub fn scale(&self) -> f32 {
        (self.alpha / self.rank as f64) as f32
    }

    pub(super) fn validate(&self, dims: &Dims, errors: &mut ValidationErrors) {
        errors.require_within("model.lora_rank", self.rank, 1..=dims.width);
        let has_rows = self.tokens.runs().all(|run| run.tokens.end <= dims.vocab);
        let reason = format!("the model has only the tokens below {}", dims.vocab);
        errors.require(has_rows, "model.lora_tokens", reason);
        let reason = format!("{} is not between 0.001 and 100000", self.alpha);
        errors.require((1e-3..=1e5).contains(&self.alpha), "model.lora_alpha", reason);
    }
}

/// Whether the weight `name` is a factor of an adapter.
pub fn is_lora_factor(name: &str) -> bool {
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
    let mut shapes = dims.trainable_shapes();
    shapes.retain(|(known, _)| is_lora_factor(known));
    let found = shapes.iter().position(|(known, _)| known == name);
    let Some(tensor) = found.filter(|_| is_lora_a(name)) else { return values.fill(0.0) };
    let std = 1.0 / (3.0 * shapes[tensor].1[1] as f64).sqrt();
    let step = FIRST_RNG_STEP + tensor as u64;
    let address = rng::Address { seed, purpose: rng::Purpose::Init, step, index: first as u64 };
    rng::fill_normal(address, std, values);
}

/// Beyond the random numbers of a base model that was pretrained with the same seed.
const FIRST_RNG_STEP: u64 = 1 << 24;
