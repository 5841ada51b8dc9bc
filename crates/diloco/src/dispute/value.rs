//! The values of a trace: matrices, and records stored in them. Tensors here are in host memory.

use std::ops::Range;

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_kernels::tensor::{DType, MemMut, Tensor};

use super::Error;

/// The type and shape of a value, which also fix its division into tiles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Format {
    pub dtype: DType,
    pub rows: usize,
    pub columns: usize,
    /// Rows and columns of a tile. Those at the edges may be smaller.
    pub tile: [usize; 2],
}

/// A rectangle of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Window {
    pub rows: Range<usize>,
    pub columns: Range<usize>,
}

impl Format {
    /// A matrix, or with one row a vector. Square tiles make rows and columns equally cheap to
    /// open.
    pub fn matrix(dtype: DType, rows: usize, columns: usize) -> Self {
        Self { dtype, rows, columns, tile: [16, 16] }
    }

    /// `count` records of at most `bytes` each, padded with zeros.
    pub fn records(count: usize, bytes: usize) -> Self {
        Self { dtype: DType::U32, rows: count, columns: bytes.div_ceil(4), tile: [1, 256] }
    }

    pub fn len(&self) -> usize {
        self.rows * self.columns
    }

    pub fn whole(&self) -> Window {
        Window::new(0..self.rows, 0..self.columns)
    }

    /// Describes a tile's position, as the end of a sentence. Omitted for records, where it is
    /// meaningless.
    pub fn describe(&self, tile: &Window) -> String {
        let span = |range: &Range<usize>| format!("{} to {}", range.start, range.end - 1);
        match (self.tile[0], self.rows) {
            (1, _) => String::new(),
            (_, 1) => format!(", elements {}", span(&tile.columns)),
            _ => format!(", rows {}, columns {}", span(&tile.rows), span(&tile.columns)),
        }
    }

    /// The whole rows that have these elements of the flattened value.
    pub fn rows_with(&self, elements: &Range<usize>) -> Window {
        Window::new(covering(elements, self.columns), 0..self.columns)
    }

    /// The elements of the flattened value in these rows.
    pub fn elements_in(&self, rows: &Range<usize>) -> Range<usize> {
        scaled(rows, self.columns)
    }
}

impl Window {
    pub fn new(rows: Range<usize>, columns: Range<usize>) -> Self {
        Self { rows, columns }
    }

    pub fn shape(&self) -> [usize; 2] {
        [self.rows.len(), self.columns.len()]
    }

    /// The intersection, which may be empty.
    pub fn intersect(&self, other: &Self) -> Self {
        let both = |a: &Range<usize>, b: &Range<usize>| a.start.max(b.start)..a.end.min(b.end);
        Self::new(both(&self.rows, &other.rows), both(&self.columns, &other.columns))
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty() || self.columns.is_empty()
    }

    /// The same elements, counted from row `row` and column `column`.
    pub fn relative_to(&self, row: usize, column: usize) -> Self {
        Self::new(shifted_down(&self.rows, row), shifted_down(&self.columns, column))
    }
}

/// The units of `size` elements that `range` touches.
pub(super) fn covering(range: &Range<usize>, size: usize) -> Range<usize> {
    range.start / size..range.end.div_ceil(size)
}

/// The elements of the units `range`, each of `size` elements.
pub(super) fn scaled(range: &Range<usize>, size: usize) -> Range<usize> {
    range.start * size..range.end * size
}

pub(super) fn shifted(range: &Range<usize>, by: usize) -> Range<usize> {
    range.start + by..range.end + by
}

pub(super) fn shifted_down(range: &Range<usize>, by: usize) -> Range<usize> {
    range.start - by..range.end - by
}

/// The bytes of a host tensor.
pub(super) fn bytes(tensor: &Tensor) -> &[u8] {
    tensor.view().host_bytes().unwrap_or_default()
}

pub(super) fn bytes_mut(tensor: &mut Tensor) -> &mut [u8] {
    match tensor.view_mut().into_mem() {
        MemMut::Host(bytes) => bytes,
        MemMut::Device { .. } => unreachable!("values are in host memory"),
    }
}

/// The bytes of each row of `window` in a tensor whose rows have `width` elements.
pub(super) fn row_bytes(
    dtype: DType,
    width: usize,
    window: &Window,
) -> impl Iterator<Item = Range<usize>> + use<> {
    let columns = window.columns.clone();
    window.rows.clone().map(move |row| scaled(&shifted(&columns, row * width), dtype.size_bytes()))
}

/// Copies the elements that two tensors share. Each holds a window of the same value, row by row.
pub(super) fn copy_overlap(to: &mut Tensor, at: &Window, from: &[u8], held: &Window) {
    let both = at.intersect(held);
    let dtype = to.dtype();
    if both.is_empty() {
        return;
    }
    let rows = |of: &Window| {
        row_bytes(dtype, of.columns.len(), &both.relative_to(of.rows.start, of.columns.start))
    };
    let to = bytes_mut(to);
    for (at, held) in rows(at).zip(rows(held)) {
        to[at].copy_from_slice(&from[held]);
    }
}

/// The part `wanted` of a value, from a tensor of any shape with the elements of `held`.
pub(super) fn crop(tensor: &Tensor, held: &Window, wanted: &Window) -> Tensor {
    let mut out = Tensor::zeros(tensor.dtype(), &wanted.shape());
    copy_overlap(&mut out, wanted, bytes(tensor), held);
    out
}

/// Canonicalizes NaNs: the arithmetic contract does not fix their sign or payload.
pub(super) fn canonicalize_nans(tensor: &mut Tensor) {
    match tensor.dtype() {
        DType::F32 => {
            let canonical = |x: &mut f32| *x = if x.is_nan() { f32::from_bits(NAN) } else { *x };
            tensor.host_mut().iter_mut().for_each(canonical);
        }
        DType::Bf16 => {
            let nan = half::bf16::from_bits((NAN >> 16) as u16);
            let canonical = |x: &mut half::bf16| *x = if x.is_nan() { nan } else { *x };
            tensor.host_mut().iter_mut().for_each(canonical);
        }
        DType::U32 => {}
    }
}

/// A record as a value of `format`, which has room for it.
pub(super) fn encode_record(record: &impl BorshSerialize, format: &Format) -> Tensor {
    let mut out = Tensor::zeros(DType::U32, &[1, format.columns]);
    // Only a record that derives from a false claim can be too long. It is then truncated.
    _ = record.serialize(&mut bytes_mut(&mut out));
    out
}

pub(super) fn decode_record<T: BorshDeserialize>(tensor: &Tensor) -> Result<T, Error> {
    T::deserialize(&mut bytes(tensor)).map_err(|_| Error::Invalid("an operand is malformed"))
}

const NAN: u32 = 0x7fff_ffff;
