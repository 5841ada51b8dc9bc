//! The types in which tensors are stored. In memory and in hashes, they are always f32.

use std::borrow::Cow;
use std::io;

use half::f16;
use neuroshard_base::files::StoredFile;
use serde::{Deserialize, Serialize};

/// The element type of a tensor on disk. A 16-bit type is only used if it loses nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoredDtype {
    F32,
    Bf16,
    F16,
}

impl StoredDtype {
    /// The smallest type that holds every bit of `values`.
    pub(super) fn smallest_for(values: &[f32]) -> Self {
        let is_f16 = |x: &f32| f16::from_f32(*x).to_f32().to_bits() == x.to_bits();
        if values.iter().all(|x| x.to_bits() as u16 == 0) {
            Self::Bf16
        } else if values.iter().all(is_f16) {
            Self::F16
        } else {
            Self::F32
        }
    }

    /// The size on disk of elements that take `f32_bytes` in memory.
    pub(super) fn stored_bytes(self, f32_bytes: u64) -> u64 {
        if self == Self::F32 { f32_bytes } else { f32_bytes / 2 }
    }

    pub(super) fn to_safetensors(self) -> safetensors::Dtype {
        match self {
            Self::F32 => safetensors::Dtype::F32,
            Self::Bf16 => safetensors::Dtype::BF16,
            Self::F16 => safetensors::Dtype::F16,
        }
    }

    /// Converts the bytes of f32 elements, which this type must hold, to their bytes on disk.
    pub(super) fn encode(self, bytes: &[u8]) -> Cow<'_, [u8]> {
        let words = bytes.as_chunks::<4>().0.iter();
        let halves: Vec<[u8; 2]> = match self {
            Self::F32 => return bytes.into(),
            Self::Bf16 => words.map(|word| [word[2], word[3]]).collect(),
            Self::F16 => {
                words.map(|&word| f16::from_f32(f32::from_le_bytes(word)).to_le_bytes()).collect()
            }
        };
        halves.into_flattened().into()
    }

    /// Fills `bytes` with f32 elements, from those of this type at offset `at` of `file`.
    pub(super) fn read(self, file: &StoredFile, mut at: u64, bytes: &mut [u8]) -> io::Result<()> {
        if self == Self::F32 {
            return file.read_exact_at(bytes, at);
        }
        for words in bytes.as_chunks_mut::<4>().0.chunks_mut(READ_ELEMENTS) {
            let mut halves = vec![[0; 2]; words.len()];
            file.read_exact_at(halves.as_flattened_mut(), at)?;
            at += 2 * halves.len() as u64;
            for (word, half) in words.iter_mut().zip(halves) {
                *word = if self == Self::Bf16 {
                    [0, 0, half[0], half[1]]
                } else {
                    f16::from_le_bytes(half).to_f32().to_le_bytes()
                };
            }
        }
        Ok(())
    }
}

/// Elements that are converted at a time.
const READ_ELEMENTS: usize = 1 << 20;
