//! Selects cases by operation, profile and shape. Shapes come from models or from the user.

use neuroshard_base::diagnostic::Diagnose;

use crate::ops::Profile;
use crate::tensor::DType;

use super::{
    Case, adamw, attention, blas, cross_entropy, cut, digest, elementwise, embedding, matmul, norm,
    quantize, rmsnorm, rope, swiglu,
};

#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// Names of operations. Empty: all.
    pub ops: Vec<String>,
    /// Profiles. Where two of them have the same kernels, only the first is used.
    pub precisions: Vec<Profile>,
    /// The models whose shapes are used.
    pub models: Vec<ModelShapes>,
    /// Tokens in a call (N).
    pub tokens: usize,
    /// Tokens in a sequence (T), for operations that need it.
    pub seq_len: usize,
    /// Shapes that replace those of the models. Each operation uses the shapes with the right
    /// number of values.
    pub shapes: Vec<Vec<usize>>,
}

/// The sizes at which a transformer calls the kernels.
#[derive(Clone, Debug)]
pub struct ModelShapes {
    pub name: String,
    pub width: usize,
    pub heads: usize,
    pub kv_heads: usize,
    pub head_dim: usize,
    pub ffn: usize,
    pub vocab: usize,
    /// The number of elements of each tensor of weights.
    pub tensor_lens: Vec<usize>,
}

/// An operation: its name, the meaning of its `--shape`, and its cases.
type Operation = (&'static str, &'static str, fn(&Selection) -> Vec<Case>);

pub const OPERATIONS: [Operation; 14] = [
    ("embedding", "NxCxV", embedding::cases),
    ("rmsnorm", "NxC", rmsnorm::cases),
    ("matmul", "NxIxO", matmul::cases),
    ("rope", "BxTxHxKxD", rope::cases),
    ("attention", "BxTxHxKxD", attention::cases),
    ("swiglu", "NxF", swiglu::cases),
    ("cut", "NxC", cut::cases),
    ("cross_entropy", "NxV", cross_entropy::cases),
    ("adamw", "N", adamw::cases),
    ("norm", "N", norm::cases),
    ("elementwise", "N", elementwise::cases),
    ("digest", "N", digest::cases),
    ("blas", "NxC", blas::cases),
    ("quantize", "N", quantize::cases),
];

/// Why a selection has no cases.
#[derive(Debug, thiserror::Error)]
pub enum SelectionError {
    /// No operation has this name.
    #[error("there is no operation `{0}`; choose from {names}", names = operation_names())]
    UnknownOperation(String),
    /// The shapes match none of the operations.
    #[error("no operation has such a shape; choose from {}", operation_names())]
    NoCases,
}

impl Diagnose for SelectionError {}

fn operation_names() -> String {
    OPERATIONS.map(|(name, extents, _)| format!("{name} ({extents})")).join(", ")
}

impl Selection {
    /// Small irregular shapes. No size is a multiple of a tile or a warp, or equal to another size.
    pub fn ragged(precisions: Vec<Profile>) -> Self {
        let shapes: [&[usize]; 14] = [
            &[1],
            &[4097],
            &[70_001],
            &[1, 1],
            &[7, 40],
            &[65, 1027],
            &[131, 520],
            &[1, 1, 1],
            &[67, 136, 200],
            &[131, 51, 149],
            // Every sum has two groups of the grid.
            &[261, 270, 290],
            &[2, 70, 6, 2, 32],
            &[1, 197, 3, 1, 64],
            &[1, 140, 2, 1, 128],
        ];
        let shapes = shapes.map(<[usize]>::to_vec).into();
        Self { precisions, shapes, tokens: 1, seq_len: 1, ..Self::default() }
    }

    /// All selected cases. It is an error if an operation does not exist, or if there are no cases.
    pub fn cases(&self) -> Result<Vec<Case>, SelectionError> {
        for op in &self.ops {
            if !OPERATIONS.iter().any(|(name, ..)| name == op) {
                return Err(SelectionError::UnknownOperation(op.clone()));
            }
        }
        let chosen = |name: &str| self.ops.is_empty() || self.ops.iter().any(|op| op == name);
        let operations = OPERATIONS.iter().filter(|(name, ..)| chosen(name));
        let cases: Vec<Case> = operations.flat_map(|(.., cases)| cases(self)).collect();
        if cases.is_empty() { Err(SelectionError::NoCases) } else { Ok(cases) }
    }

    /// The shapes of an operation: those given by the user, else those of `model_extents` for each
    /// model. Each label names the model and the part.
    pub(super) fn extents<const N: usize>(
        &self,
        model_extents: impl Fn(&ModelShapes) -> Vec<(&'static str, [usize; N])>,
    ) -> Vec<(String, [usize; N])> {
        if !self.shapes.is_empty() {
            let fit = |shape: &Vec<usize>| <[usize; N]>::try_from(&shape[..]).ok();
            return self.shapes.iter().filter_map(fit).map(|e| (String::new(), e)).collect();
        }
        let mut all = Vec::new();
        for model in &self.models {
            for (place, extents) in model_extents(model) {
                let place = format!("{} {place}", model.name);
                all.push((place.trim_end().to_owned(), extents));
            }
        }
        all
    }

    /// Number of sequences, and their length.
    pub(super) fn sequences(&self) -> [usize; 2] {
        let seq_len = self.seq_len.clamp(1, self.tokens.max(1));
        [(self.tokens / seq_len).max(1), seq_len]
    }

    /// The profiles for row operations, without those that give the same results.
    pub(super) fn row_op_precisions(&self) -> Vec<Profile> {
        self.distinct_precisions(|it| [it.activation_dtype(); 2])
    }

    /// The same for operations on the residual stream, in whose type `grid` differs from `bf16`.
    pub(super) fn stream_op_precisions(&self) -> Vec<Profile> {
        self.distinct_precisions(|it| [it.stream_dtype(), it.activation_dtype()])
    }

    fn distinct_precisions(&self, dtypes: fn(Profile) -> [DType; 2]) -> Vec<Profile> {
        let mut found: Vec<Profile> = Vec::new();
        for &precision in &self.precisions {
            if !found.iter().any(|&earlier| dtypes(earlier) == dtypes(precision)) {
                found.push(precision);
            }
        }
        found
    }
}
