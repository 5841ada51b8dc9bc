//! The number formats of exported weights. All are little-endian.

use std::path::Path;

use half::{bf16, f16};
use neuroshard_base::naming::named;
use neuroshard_kernels::ops::Profile;
use neuroshard_kernels::tensor::DType;
use neuroshard_model::{Dims, compute_dtype, is_block_matrix, is_embedding, is_vector};

use super::Error;

/// The number format of exported weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ExportDtype {
    /// Unchanged.
    F32,
    /// Rounded to the nearest bf16, ties to even.
    Bf16,
    /// Rounded to the nearest f16, ties to even.
    F16,
    /// Blocks of 32 weights: an f16 scale, and 32 signed bytes. Only in GGUF.
    Q8_0,
}

impl ExportDtype {
    /// Encodes whole blocks of `values`, which belong to the tensor `name` of the file `path`.
    pub(super) fn encode(self, path: &Path, name: &str, values: &[f32]) -> Result<Vec<u8>, Error> {
        let largest = match self {
            Self::F32 => return Ok(bytemuck::cast_slice(values).to_vec()),
            Self::Bf16 => bf16::MAX.to_f32(),
            Self::F16 => f16::MAX.to_f32(),
            Self::Q8_0 => f16::MAX.to_f32() * 127.0,
        };
        if let Some(value) = values.iter().find(|x| x.is_nan() || x.abs() > largest) {
            let what = format!("tensor {name}: {value} does not fit the data type");
            return Err(Error::rejected(
                path,
                what,
                format!("export with {}", named("ExportDtype::F32")),
            ));
        }
        Ok(match self {
            Self::Bf16 => values.iter().flat_map(|&x| bf16::from_f32(x).to_le_bytes()).collect(),
            Self::F16 => values.iter().flat_map(|&x| f16::from_f32(x).to_le_bytes()).collect(),
            _ => values.chunks(Q8_BLOCK).flat_map(quantize).collect(),
        })
    }
}

/// Rounds the master weight `name` to bf16 if the forward pass of `precision` does.
///
/// A short fine-tune moves most weights by less than one step of bf16. The master weights have
/// those changes, so they are another model than the one that was evaluated.
pub fn round_as_computed(precision: Profile, dims: &Dims, name: &str, values: &mut [f32]) {
    // The forward pass never rounds the sum of a matrix and its adapter.
    if dims.lora.is_some() && is_block_matrix(name) {
        return;
    }
    let is_multiplied = !is_vector(name) && (dims.tied || !is_embedding(name));
    let matmul_rounds = is_multiplied && precision.is_mixed_precision();
    if matmul_rounds || compute_dtype(precision, name) == DType::Bf16 {
        for value in values {
            *value = bf16::from_f32(*value).to_f32();
        }
    }
}

/// One block of [`ExportDtype::Q8_0`].
fn quantize(block: &[f32]) -> impl Iterator<Item = u8> {
    let scale = block.iter().fold(0.0, |most: f32, x| most.max(x.abs())) / 127.0;
    let inverse = if scale == 0.0 { 0.0 } else { scale.recip() };
    let weights = block.iter().map(move |x| (x * inverse).round() as i8 as u8);
    f16::from_f32(scale).to_le_bytes().into_iter().chain(weights)
}

pub(super) const Q8_BLOCK: usize = 32;
