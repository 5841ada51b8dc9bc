//! Rounds a group of k to its grid while packing it (docs/reference/arithmetic.md, 21.1).

#![allow(clippy::needless_range_loop, reason = "only LTO would inline `zip`")]

use std::mem::MaybeUninit;
use std::ops::Range;

use super::layout::{OperandSide, PANEL, PackedGroup, PanelRow, PanelWriter};
use crate::backend::cpu::activation::Activation;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::math::ROUND;
use crate::backend::cpu::matmul::prefetch::Prefetcher;
use crate::ops::matmul::GRID_GROUP;
use crate::tensor::DType;

/// An operand before it is rounded.
#[derive(Clone, Copy)]
pub(super) struct GridOperand<'a, E> {
    data: &'a [E],
    pub lines: usize,
    pub k: usize,
    /// Of the two strides, one is 1.
    line_stride: usize,
    k_stride: usize,
    is_dithered: bool,
}

impl<'a, E: Activation> GridOperand<'a, E> {
    /// The rows of a matrix, which are `stride` apart.
    pub fn rows(data: &'a [E], [lines, k]: [usize; 2], stride: usize) -> Self {
        Self { data, lines, k, line_stride: stride, k_stride: 1, is_dithered: false }
    }

    /// The columns instead of the rows.
    pub fn transposed(self) -> Self {
        let Self { lines, k, line_stride, k_stride, .. } = self;
        Self { lines: k, k: lines, line_stride: k_stride, k_stride: line_stride, ..self }
    }

    /// The same operand, to be rounded with dither instead of to nearest.
    pub fn dithered(self) -> Self {
        Self { is_dithered: true, ..self }
    }

    /// Some elements of some lines. Neither range may be empty.
    #[inline(always)]
    pub fn part(self, lines: Range<usize>, k: Range<usize>) -> Self {
        let data = &self.data[lines.start * self.line_stride + k.start * self.k_stride..];
        Self { data, lines: lines.end - lines.start, k: k.end - k.start, ..self }
    }

    /// One of [`Self::rows`].
    #[inline(always)]
    pub fn row(&self, line: usize) -> &'a [E] {
        &self.data[line * self.line_stride..][..self.k]
    }

    /// The address of the first of [`Self::rows`], and their stride. All are readable.
    pub fn first_row(&self) -> (*const E, usize) {
        (self.data[..(self.lines - 1) * self.line_stride + self.k].as_ptr(), self.line_stride)
    }

    /// Whether both are the same elements, with the same rounding.
    pub fn is_same(&self, other: &Self) -> bool {
        let key =
            |x: &Self| (x.data.as_ptr(), x.lines, x.k, x.line_stride, x.k_stride, x.is_dithered);
        key(self) == key(other)
    }

    /// Spreads prefetches of its elements over this many calls of [`Prefetcher::advance`].
    pub fn prefetcher(self, turns: usize) -> Prefetcher {
        let rows = if self.k_stride == 1 { self } else { self.transposed() };
        Prefetcher::new(rows.data.as_ptr(), [rows.lines, rows.k], rows.line_stride, turns)
    }

    /// Rounds each line, as one group, into `to`, for which `layout::packed_words` suffice.
    pub fn pack<'b>(
        &self,
        level: SimdLevel,
        side: OperandSide,
        to: &'b mut [f32],
    ) -> PackedGroup<'b> {
        assert!(self.lines > 0 && (1..=GRID_GROUP).contains(&self.k), "one group");
        let last = (self.lines - 1) * self.line_stride + (self.k - 1) * self.k_stride;
        assert!(last < self.data.len(), "the operand is within its data");
        let from = self;
        PackedGroup::new(level, side, [self.lines, self.k], to, |words, depth| {
            at_level!(level, pack<E: Activation>(
                level: SimdLevel, from: &GridOperand<'_, E>, words: &mut [PanelRow], depth: usize
            ));
        })
    }
}

/// # Safety
/// `V`'s instruction set is available. `from` is within its data, and has one group.
#[inline(always)]
unsafe fn pack<V: Lanes, E: Activation>(
    level: SimdLevel,
    from: &GridOperand<'_, E>,
    words: &mut [PanelRow],
    depth: usize,
) {
    let mut buffer = MaybeUninit::<[V; GRID_GROUP]>::uninit();
    let buffer = buffer.as_mut_ptr().cast::<V>();
    let padded = from.k.next_multiple_of(PARTIALS);
    for vector in 0..from.lines.div_ceil(V::LEN) {
        let first = vector * V::LEN;
        let part = from.part(first..from.lines.min(first + V::LEN), 0..from.k);
        let panel = &mut words[first / PANEL * depth..][..depth];
        // SAFETY: by this function's contract; `padded` vectors are written before they are read.
        unsafe {
            gather(&part, buffer);
            for i in from.k..padded {
                buffer.add(i).write(V::splat(0.0));
            }
            let group = std::slice::from_raw_parts(buffer, padded);
            let (steps, seeds) = steps_and_seeds(sum_of_squares(group));
            let pairs = &group.as_chunks().0[..from.k.div_ceil(2)];
            let to = PanelWriter::new(level, panel, first % PANEL, steps);
            if from.is_dithered {
                round::<V, E, true>(pairs, steps, seeds, to);
            } else {
                round::<V, E, false>(pairs, steps, seeds, to);
            }
        }
    }
}

/// Writes a vector for each element of k, with a line in each lane. Other lanes are zero.
///
/// # Safety
/// As [`pack`]. `from` has at most `V::LEN` lines, and `to` has space for a group.
#[inline(always)]
unsafe fn gather<V: Lanes, E: Activation>(from: &GridOperand<'_, E>, to: *mut V) {
    let GridOperand { data, lines, k, line_stride, k_stride, .. } = *from;
    let words = data.as_ptr().cast::<f32>();
    // SAFETY: by this function's contract; prefetching is harmless anywhere.
    unsafe {
        if line_stride == 1 && lines == V::LEN {
            let mut at = data.as_ptr();
            for i in 0..k {
                V::prefetch(at.cast::<f32>().wrapping_add(PANEL));
                to.add(i).write(E::load(at));
                at = at.wrapping_add(k_stride);
            }
        } else if line_stride == 1 {
            for i in 0..k {
                to.add(i).write(E::load_first(data.as_ptr().add(i * k_stride), lines));
            }
        } else if matches!(E::DTYPE, DType::F32) {
            transpose(words, [lines, k], line_stride, to);
        } else if words.is_aligned() && (k | line_stride).is_multiple_of(2) {
            // Transposing pairs takes half the shuffles. They are then widened in place.
            transpose(words, [lines, k / 2], line_stride / 2, to.add(k / 2));
            let mask = V::odd_mask();
            for i in 0..k / 2 {
                to.cast::<[V; 2]>().add(i).write(V::load_pairs(to.add(k / 2 + i).cast(), mask));
            }
        } else {
            for i in 0..k {
                let mut lanes = [0.0; PANEL];
                for line in 0..lines {
                    lanes[line] = data[line * line_stride + i].value();
                }
                to.add(i).write(V::load(lanes.as_ptr()));
            }
        }
    }
}

/// Writes each column of a matrix of words as a vector.
///
/// # Safety
/// `V`'s instruction set is available, `rows <= V::LEN`, and both pointers are valid for this.
#[inline(always)]
unsafe fn transpose<V: Lanes>(
    from: *const f32,
    [rows, columns]: [usize; 2],
    stride: usize,
    to: *mut V,
) {
    for block in 0..columns.div_ceil(V::LEN) {
        let first = block * V::LEN;
        let count = V::LEN.min(columns - first);
        // SAFETY: by this function's contract.
        unsafe {
            let from = from.add(first);
            let to = to.add(first).cast();
            if rows == V::LEN && count == V::LEN {
                // The same columns of the next lines.
                for row in V::LEN..2 * V::LEN {
                    V::prefetch(from.wrapping_add(row.wrapping_mul(stride)));
                }
                // Constant extents remove all checks.
                V::transpose(from, stride, (V::LEN, V::LEN), to, V::LEN);
            } else {
                V::transpose(from, stride, (rows, count), to, V::LEN);
            }
        }
    }
}

/// The steps, and the first hashes of the dither, of groups with these sums of `squares`.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn steps_and_seeds<V: Lanes>(squares: V) -> (V, V) {
    let mut lanes = [0.0; PANEL];
    let mut steps = [0.0; PANEL];
    let mut seeds = [0u32; PANEL];
    // SAFETY: by this function's contract; the arrays hold the widest vector.
    unsafe {
        squares.store(lanes.as_mut_ptr());
        for i in 0..V::LEN {
            steps[i] = step(lanes[i]);
            seeds[i] = lanes[i].to_bits().wrapping_mul(GOLDEN_RATIO);
        }
        (V::load(steps.as_ptr()), V::load(seeds.as_ptr().cast()))
    }
}

/// Rounds the group in each lane.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn round<V: Lanes, E: Activation, const DITHER: bool>(
    pairs: &[[V; 2]],
    steps: V,
    mut hash: V,
    mut to: PanelWriter<'_, V>,
) {
    // SAFETY: by this function's contract.
    unsafe {
        let inverse = V::splat(1.0).div(steps);
        // Adding this leaves the nearest integer in the low bits.
        let shift = V::splat(ROUND);
        for i in 0..pairs.len() {
            let mut pair = pairs[i];
            for x in &mut pair {
                if DITHER {
                    *x = x
                        .mul(inverse)
                        .add_product(hash.i32_to_f32(), V::splat(DITHER_UNIT))
                        .add(shift);
                    hash = hash.add_i32(GOLDEN_RATIO as i32);
                } else {
                    *x = shift.add_product(*x, inverse);
                }
                if matches!(E::DTYPE, DType::F32) {
                    // Beside 2^16 times itself, an integer keeps 8 bits: the nearest bf16.
                    let n = x.sub(shift);
                    *x = n.mul(V::splat(65_537.0)).add_product(n, V::splat(-65_536.0)).add(shift);
                }
            }
            to.write(i, pair);
        }
    }
    to.pad(pairs.len());
}

/// The sum of squares in each lane of a group that is padded to whole [`PARTIALS`].
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn sum_of_squares<V: Lanes>(group: &[V]) -> V {
    // SAFETY: by this function's contract.
    unsafe {
        let mut partials = [V::splat(0.0); PARTIALS];
        for x in group.as_chunks::<PARTIALS>().0 {
            for r in 0..PARTIALS {
                partials[r] = x[r].fma(x[r], partials[r]);
            }
        }
        butterfly(partials)
    }
}

/// Adds partial sums at the distances 4, 2 and 1.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
pub(super) unsafe fn butterfly<V: Lanes>(p: [V; PARTIALS]) -> V {
    // SAFETY: by this function's contract.
    unsafe {
        let even = p[0].add(p[4]).add(p[2].add(p[6]));
        let odd = p[1].add(p[5]).add(p[3].add(p[7]));
        even.add(odd)
    }
}

/// The step of a group with this sum of squares. NaN if that is not finite.
#[inline(always)]
pub(super) fn step(squares: f32) -> f32 {
    let bound = squares * MARGIN;
    let exponent = (exponent(bound) >> 1) - 11;
    if bound.is_finite() { step_of(exponent) } else { f32::NAN }
}

/// `floor(log2(x))` of a positive normal number, and -127 of a smaller one.
#[inline(always)]
pub(super) fn exponent(x: f32) -> i32 {
    (x.to_bits() >> 23) as i32 - 127
}

/// `2^exponent`, but at least 2^-60, so that the product of two steps is a normal number.
#[inline(always)]
pub(super) fn step_of(exponent: i32) -> f32 {
    f32::from_bits(((exponent.max(-60) + 127) as u32) << 23)
}

/// Interleaved partial sums of a group's squares. Results depend on it.
const PARTIALS: usize = 8;
/// Keeps a norm below 4,065 steps, so that it is below 4,096 after rounding.
const MARGIN: f32 = 65.0 / 64.0;
/// 2^32 divided by the golden ratio. Its multiples are evenly spread (Fibonacci hashing).
const GOLDEN_RATIO: u32 = 0x9e37_79b9;
/// Scales an i32 to at most half a step.
const DITHER_UNIT: f32 = 1.0 / (1u64 << 32) as f32;
