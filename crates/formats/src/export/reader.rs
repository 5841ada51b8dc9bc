//! Reads the values of safetensors files, from any position and on any thread.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use half::{bf16, f16};
use neuroshard_kernels::tensor::{DType, Element, ViewMut};
use safetensors::Dtype;

use super::Error;
use super::header::TensorEntry;

/// The open files of a weight, which may stack several tensors.
#[derive(Debug)]
pub struct HfWeightReader {
    parts: Vec<TensorReader>,
}

impl HfWeightReader {
    pub(super) fn new(parts: Vec<TensorReader>) -> Self {
        Self { parts }
    }

    /// Overwrites `rows` with those of the weight from `first_row` on. bf16 is rounded to nearest.
    ///
    /// # Errors
    /// If a file cannot be read, or has an infinite value or NaN.
    ///
    /// # Panics
    /// If `rows` is not f32 or bf16 in host memory, or exceeds the weight (a caller bug).
    pub fn read_rows(&self, first_row: usize, rows: ViewMut<'_>) -> Result<(), Error> {
        let first = first_row * rows.shape()[1..].iter().product::<usize>();
        match rows.dtype() {
            DType::Bf16 => self.read_elements::<bf16>(first, rows.host().expect("host memory")),
            _ => self.read_elements::<f32>(first, rows.host().expect("f32 in host memory")),
        }
    }

    pub(super) fn read_elements<E: Float>(
        &self,
        mut first: usize,
        mut values: &mut [E],
    ) -> Result<(), Error> {
        for part in &self.parts {
            let count = part.len.saturating_sub(first).min(values.len());
            let (own, rest) = values.split_at_mut(count);
            part.read(first, own)?;
            values = rest;
            first = first.saturating_sub(part.len);
        }
        assert!(values.is_empty(), "the elements are within the weight");
        Ok(())
    }
}

/// A tensor of f32, bf16 or f16 in an open file.
#[derive(Debug)]
pub(super) struct TensorReader {
    file: File,
    path: PathBuf,
    name: String,
    dtype: Dtype,
    /// Where its bytes begin.
    offset: u64,
    /// The number of its elements.
    len: usize,
}

impl TensorReader {
    /// Opens the tensor `name`, which is `entry` in the file `path`.
    pub fn open(path: &Path, name: &str, entry: &TensorEntry) -> Result<Self, Error> {
        Ok(Self {
            file: File::open(path).map_err(Error::io("open", path))?,
            path: path.to_owned(),
            name: name.to_owned(),
            dtype: entry.dtype,
            offset: entry.offset,
            len: entry.shape.iter().product(),
        })
    }

    /// Reads the elements from `first` on. An infinite value or NaN is an error.
    pub fn read<E: Float>(&self, first: usize, values: &mut [E]) -> Result<(), Error> {
        if self.dtype == E::STORED_AS {
            return self.read_unconverted(first, values);
        }
        match self.dtype {
            Dtype::BF16 => self.read_converted::<bf16, E>(first, values),
            Dtype::F16 => self.read_converted::<f16, E>(first, values),
            _ => self.read_converted::<f32, E>(first, values),
        }
    }

    fn read_converted<S: Stored, E: Float>(
        &self,
        first: usize,
        values: &mut [E],
    ) -> Result<(), Error> {
        let mut buffer = vec![S::zeroed(); values.len().min(PIECE_ELEMENTS)];
        for (index, piece) in values.chunks_mut(PIECE_ELEMENTS).enumerate() {
            let stored = &mut buffer[..piece.len()];
            self.read_unconverted(first + index * PIECE_ELEMENTS, stored)?;
            for (value, stored) in piece.iter_mut().zip(stored) {
                *value = E::nearest(stored.widen());
            }
        }
        Ok(())
    }

    /// Both the files and all supported machines are little-endian.
    fn read_unconverted<S: Stored>(&self, first: usize, values: &mut [S]) -> Result<(), Error> {
        let at = self.offset + (first * size_of::<S>()) as u64;
        let bytes = bytemuck::cast_slice_mut(values);
        self.file.read_exact_at(bytes, at).map_err(Error::io("read", &self.path))?;
        // Without an early exit, the compiler can vectorize this.
        let mut all_are_finite = true;
        for value in &*values {
            all_are_finite &= value.is_finite();
        }
        if all_are_finite {
            return Ok(());
        }
        let i = values.iter().take_while(|x| x.is_finite()).count();
        let value = values[i].widen();
        let what =
            format!("tensor {}: element {} is {value}, which is not finite", self.name, first + i);
        Err(Error::rejected(&self.path, what, "save a model that has not diverged"))
    }
}

/// A type of the elements in a file.
pub(super) trait Stored: bytemuck::Pod {
    const STORED_AS: Dtype;
    /// The same value in f32.
    fn widen(self) -> f32;
    fn is_finite(self) -> bool;
}

/// A type that elements are read as.
pub(super) trait Float: Stored + Element {
    /// The nearest value, with ties to even.
    fn nearest(x: f32) -> Self;
}

impl Stored for f32 {
    const STORED_AS: Dtype = Dtype::F32;
    #[inline(always)]
    fn widen(self) -> f32 {
        self
    }
    #[inline(always)]
    fn is_finite(self) -> bool {
        self.is_finite()
    }
}

impl Stored for bf16 {
    const STORED_AS: Dtype = Dtype::BF16;
    #[inline(always)]
    fn widen(self) -> f32 {
        f32::from_bits(u32::from(self.to_bits()) << 16)
    }
    #[inline(always)]
    fn is_finite(self) -> bool {
        self.is_finite()
    }
}

impl Stored for f16 {
    const STORED_AS: Dtype = Dtype::F16;
    #[inline(always)]
    fn widen(self) -> f32 {
        self.to_f32()
    }
    #[inline(always)]
    fn is_finite(self) -> bool {
        self.is_finite()
    }
}

impl Float for f32 {
    #[inline(always)]
    fn nearest(x: f32) -> Self {
        x
    }
}

impl Float for bf16 {
    #[inline(always)]
    fn nearest(x: f32) -> Self {
        Self::from_f32(x)
    }
}

/// Elements that are converted at a time. They stay in the L2 cache.
const PIECE_ELEMENTS: usize = 1 << 16;
