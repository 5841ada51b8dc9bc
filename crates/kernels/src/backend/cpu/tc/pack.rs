//! Packs operands for the kernel: widened to f32, together with their exponent fields.

use half::bf16;

use super::fields::{panel_fields, row_fields};
use super::lanes::TensorCoreLanes;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::ops::attention::KEY_TILE;

/// Widens `count` numbers. Elements from `count` to `total` become zero.
///
/// # Safety
/// `V`'s instruction set is available; `count` elements can be read, and `total` written.
#[inline(always)]
pub(super) unsafe fn widen<V: Lanes>(src: *const bf16, count: usize, dst: *mut f32, total: usize) {
    // SAFETY: by this function's contract.
    unsafe {
        let mut i = 0;
        while i + V::LEN <= count {
            V::load_bf16(src.add(i)).store(dst.add(i));
            i += V::LEN;
        }
        while i < total {
            let some = count.saturating_sub(i).min(V::LEN);
            V::load_bf16_first(src.add(i.min(count)), some)
                .store_first(dst.add(i), V::LEN.min(total - i));
            i += V::LEN;
        }
    }
}

/// Widens `rows` rows of `columns` numbers, `src_stride` apart, and transposes them to `columns`
/// rows, `dst_stride` apart. Output rows are written in whole vectors, so the elements after `rows`
/// become zero up to the end of the vector.
///
/// # Safety
/// `V`'s instruction set is available; the input rows can be read; every output row has space for
/// `rows` elements rounded up to `V::LEN`.
#[inline(always)]
pub(super) unsafe fn transpose<V: Lanes>(
    src: *const bf16,
    src_stride: usize,
    (rows, columns): (usize, usize),
    dst: *mut f32,
    dst_stride: usize,
) {
    let mut block = [0.0f32; 256];
    for row in (0..rows).step_by(V::LEN) {
        let height = V::LEN.min(rows - row);
        for column in (0..columns).step_by(V::LEN) {
            let width = V::LEN.min(columns - column);
            // SAFETY: rows below `rows` and columns below `columns`; the block holds a square of
            // the widest vector.
            unsafe {
                let src = src.add(row * src_stride + column);
                for r in 0..height {
                    let x = if width == V::LEN {
                        V::load_bf16(src.add(r * src_stride))
                    } else {
                        V::load_bf16_first(src.add(r * src_stride), width)
                    };
                    x.store(block.as_mut_ptr().add(r * V::LEN));
                }
                let dst = dst.add(column * dst_stride + row);
                if height == V::LEN && width == V::LEN {
                    V::transpose(block.as_ptr(), V::LEN, (V::LEN, V::LEN), dst, dst_stride);
                } else {
                    V::transpose(block.as_ptr(), V::LEN, (height, width), dst, dst_stride);
                }
            }
        }
    }
}

/// The numbers of one head in packed rows. Row `r` begins at `r * stride`.
#[derive(Clone, Copy)]
pub(super) struct Head<'a> {
    pub data: &'a [bf16],
    pub stride: usize,
    pub rows: usize,
    /// Elements of a row (D).
    pub width: usize,
}

impl<'a> Head<'a> {
    /// At most `count` rows from `first` on.
    pub fn rows(self, first: usize, count: usize) -> Self {
        let rows = self.rows.saturating_sub(first).min(count);
        let data = &self.data[(first * self.stride).min(self.data.len())..];
        Self { data, rows, ..self }
    }

    fn check(&self) {
        let last = self.rows.saturating_sub(1) * self.stride + self.width;
        assert!(self.rows == 0 || self.data.len() >= last, "rows of a head");
    }

    /// Packs the rows as a left operand `(rows, to_stride)`. Missing rows are zero.
    pub fn left(self, level: SimdLevel, to: LeftMut<'_>) {
        let head = self;
        at_level!(level, left(head: Head<'_>, to: LeftMut<'_>));
    }

    /// Packs the transposed rows as a left operand `(D, to_stride)`. `largest` is `(pieces, D)`:
    /// one value for each piece of [`KEY_TILE`] elements.
    pub fn left_transposed(self, level: SimdLevel, to: LeftMut<'_>) {
        let head = self;
        at_level!(level, left_transposed(head: Head<'_>, to: LeftMut<'_>));
    }

    /// Packs the rows as the columns of a panel `(k, 2·LEN)`. Returns the largest field.
    pub fn panel_transposed(self, level: SimdLevel, data: &mut [f32], fields: &mut [u32]) -> u32 {
        let head = self;
        at_level!(level, panel_transposed(
            head: Head<'_>, data: &mut [f32], fields: &mut [u32]
        ) -> u32)
    }

    /// Packs the columns from `first` on as a panel `(rows, 2·LEN)`. Returns the largest field.
    pub fn panel(
        self,
        level: SimdLevel,
        first: usize,
        data: &mut [f32],
        fields: &mut [u32],
    ) -> u32 {
        let head = self;
        at_level!(level, panel(
            head: Head<'_>, first: usize, data: &mut [f32], fields: &mut [u32]
        ) -> u32)
    }
}

/// Output of a packed left operand.
pub(super) struct LeftMut<'a> {
    pub data: &'a mut [f32],
    pub fields: &'a mut [u32],
    pub stride: usize,
    pub largest: &'a mut [u32],
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn left<V: TensorCoreLanes>(head: Head<'_>, to: LeftMut<'_>) {
    head.check();
    let lines = to.data.chunks_exact_mut(to.stride).zip(to.fields.chunks_exact_mut(to.stride));
    for (r, ((data, fields), largest)) in lines.zip(to.largest).enumerate() {
        let count = if r < head.rows { head.width } else { 0 };
        // SAFETY: the check covers these rows; whole rows can be written.
        unsafe {
            let source = head.data.as_ptr().wrapping_add(r * head.stride);
            widen::<V>(source, count, data.as_mut_ptr(), to.stride);
            *largest = row_fields::<V>(data.as_ptr(), fields.as_mut_ptr(), to.stride);
        }
    }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn left_transposed<V: TensorCoreLanes>(head: Head<'_>, to: LeftMut<'_>) {
    head.check();
    let d = head.width;
    let stride = to.stride;
    let pieces = stride / KEY_TILE;
    assert!(to.data.len() >= d * stride && to.fields.len() >= d * stride, "rows");
    assert!(head.rows <= stride && to.largest.len() >= pieces * d, "rows");
    if head.rows < stride {
        to.data.fill(0.0);
    }
    // SAFETY: the check covers these rows; rows of whole tiles can be written.
    unsafe {
        let extents = (head.rows, d);
        transpose::<V>(head.data.as_ptr(), head.stride, extents, to.data.as_mut_ptr(), stride);
        for (i, largest) in to.largest[..pieces * d].iter_mut().enumerate() {
            let at = i % d * stride + i / d * KEY_TILE;
            let data = to.data.as_ptr().add(at);
            let fields = to.fields.as_mut_ptr().add(at);
            *largest = row_fields::<V>(data, fields, KEY_TILE);
        }
    }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn panel_transposed<V: TensorCoreLanes>(
    head: Head<'_>,
    data: &mut [f32],
    fields: &mut [u32],
) -> u32 {
    head.check();
    let width = 2 * V::LEN;
    let k = data.len() / width;
    assert!(head.rows <= width && head.width <= k && fields.len() >= k * V::LEN, "panel");
    if (head.rows, head.width) != (width, k) {
        data.fill(0.0);
    }
    // SAFETY: the check covers these rows; rows of whole panels can be written.
    unsafe {
        let extents = (head.rows, head.width);
        transpose::<V>(head.data.as_ptr(), head.stride, extents, data.as_mut_ptr(), width);
        panel_fields::<V>(data.as_ptr(), fields.as_mut_ptr(), k)
    }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn panel<V: TensorCoreLanes>(
    head: Head<'_>,
    first: usize,
    data: &mut [f32],
    fields: &mut [u32],
) -> u32 {
    head.check();
    let width = 2 * V::LEN;
    let k = data.len() / width;
    let columns = width.min(head.width - first);
    assert!(fields.len() >= k * V::LEN, "panel");
    // SAFETY: the check covers these rows; whole rows can be written.
    unsafe {
        for (r, line) in data.chunks_exact_mut(width).enumerate() {
            let count = if r < head.rows { columns } else { 0 };
            let source = head.data.as_ptr().wrapping_add(r * head.stride + first);
            widen::<V>(source, count, line.as_mut_ptr(), width);
        }
        panel_fields::<V>(data.as_ptr(), fields.as_mut_ptr(), k)
    }
}
