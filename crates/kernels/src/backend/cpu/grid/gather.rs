//! Brings the lines of an operand into the lanes of vectors, where `pack` rounds them.

#![allow(clippy::needless_range_loop, reason = "only LTO would inline `zip`")]

use super::layout::{PANEL, PanelRow};
use super::pack::{GridOperand, PARTIALS};
use crate::backend::cpu::activation::Activation;
use crate::backend::cpu::lanes::Lanes;

/// Copies bf16 lines that are the columns of a matrix to the pairs of their panels, which are
/// `depth` rows apart. It reads the matrix row by row, so that it uses whole cache lines at
/// once. The rest of a vector or a pair is zero.
///
/// # Safety
/// `V`'s instruction set is available. `from` is within its data, and has one group.
#[inline(always)]
pub(super) unsafe fn copy_columns<V: Lanes, E: Activation>(
    from: &GridOperand<'_, E>,
    pairs: &mut [PanelRow],
    depth: usize,
) {
    let GridOperand { data, lines, k, k_stride, .. } = *from;
    assert!((lines - 1) / PANEL * depth + k.div_ceil(2) <= pairs.len(), "space for all panels");
    let words = pairs.as_mut_ptr().cast::<f32>();
    let whole = lines / PANEL;
    let ahead = k_stride.wrapping_mul(2 * PREFETCH_PANELS.div_ceil(whole.max(1)));
    // SAFETY: by this function's contract and the assertion; prefetching is harmless anywhere.
    unsafe {
        for i in 0..k / 2 {
            let mut even = data.as_ptr().add(2 * i * k_stride);
            let mut to = words.add(i * PANEL);
            for _ in 0..whole {
                let odd = even.wrapping_add(k_stride);
                V::prefetch(even.wrapping_add(ahead).cast());
                V::prefetch(odd.wrapping_add(ahead).cast());
                for vector in 0..PANEL / V::LEN {
                    let lane = vector * V::LEN;
                    let pair = [E::load(even.wrapping_add(lane)), E::load(odd.wrapping_add(lane))];
                    V::store_pairs(pair[0], pair[1], to.wrapping_add(lane).cast());
                }
                even = even.wrapping_add(PANEL);
                to = to.wrapping_add(depth.wrapping_mul(PANEL));
            }
        }
        // What is left: an odd element of the whole panels, and all of an incomplete one.
        for vector in 0..lines.div_ceil(V::LEN) {
            let first = vector * V::LEN;
            let count = V::LEN.min(lines - first);
            let to = words.add(first / PANEL * depth * PANEL + first % PANEL);
            for i in if first / PANEL < whole { k / 2 } else { 0 }..k.div_ceil(2) {
                let even = data.as_ptr().add(2 * i * k_stride + first);
                let has_odd = 2 * i + 1 < k;
                let odd =
                    if has_odd { E::load_first(even.add(k_stride), count) } else { V::splat(0.0) };
                V::store_pairs(E::load_first(even, count), odd, to.add(i * PANEL).cast());
            }
        }
    }
}

/// Copies bf16 lines that are the rows of a matrix to the `pairs` of their panel, from `lane` on.
/// The rest of the vector or of a pair is zero.
///
/// # Safety
/// As [`copy_columns`]. `from` has at most `V::LEN` lines, and `lane + V::LEN <= PANEL`.
#[inline(always)]
pub(super) unsafe fn copy_rows<V: Lanes, E: Activation>(
    from: &GridOperand<'_, E>,
    pairs: &mut [PanelRow],
    lane: usize,
) {
    let GridOperand { data, lines, k, line_stride, .. } = *from;
    let pairs = &mut pairs[..k.div_ceil(2)];
    let words = data.as_ptr().cast::<f32>();
    if words.is_aligned() && (k | line_stride).is_multiple_of(2) {
        let to = pairs.as_mut_ptr().cast::<f32>().wrapping_add(lane);
        // SAFETY: by this function's contract; there is a row for each pair.
        return unsafe { transpose::<V>(words, [lines, k / 2], line_stride / 2, to, PANEL) };
    }
    for (i, pair) in pairs.iter_mut().enumerate() {
        pair[lane..][..V::LEN].fill(0.0);
        for line in 0..lines {
            let row = from.row(line);
            let even = row[2 * i].value().to_bits();
            let odd = row.get(2 * i + 1).map_or(0, |x| x.value().to_bits());
            pair[lane + line] = f32::from_bits(odd | even >> 16);
        }
    }
}

/// Finds or makes a vector for each element of k, with an f32 line in each lane, and returns the
/// first of them and their stride. Zeros fill the other lanes, and pad k to whole [`PARTIALS`].
///
/// # Safety
/// As [`copy_rows`]. `buffer` has space for a group of vectors.
#[inline(always)]
pub(super) unsafe fn gather<V: Lanes, E: Activation>(
    from: &GridOperand<'_, E>,
    buffer: *mut f32,
) -> (*const f32, usize) {
    let GridOperand { data, lines, k, line_stride, k_stride, .. } = *from;
    let words = data.as_ptr().cast::<f32>();
    if line_stride == 1 && lines == V::LEN && k.is_multiple_of(PARTIALS) {
        return (words, k_stride);
    }
    // SAFETY: by this function's contract.
    unsafe {
        if line_stride == 1 {
            for i in 0..k {
                V::load_first(words.add(i * k_stride), lines).store(buffer.add(i * V::LEN));
            }
        } else {
            transpose::<V>(words, [lines, k], line_stride, buffer, V::LEN);
        }
        for i in k..k.next_multiple_of(PARTIALS) {
            V::splat(0.0).store(buffer.add(i * V::LEN));
        }
    }
    (buffer, V::LEN)
}

/// Writes each column of a matrix of words as a vector. These are `to_stride` words apart.
///
/// # Safety
/// `V`'s instruction set is available, `rows <= V::LEN`, and both pointers are valid for this.
#[inline(always)]
unsafe fn transpose<V: Lanes>(
    from: *const f32,
    [rows, columns]: [usize; 2],
    stride: usize,
    to: *mut f32,
    to_stride: usize,
) {
    for block in 0..columns.div_ceil(V::LEN) {
        let first = block * V::LEN;
        let count = V::LEN.min(columns - first);
        // SAFETY: by this function's contract.
        unsafe {
            let from = from.add(first);
            let to = to.add(first * to_stride);
            if rows == V::LEN && count == V::LEN {
                // The same columns of the next lines.
                for row in V::LEN..2 * V::LEN {
                    V::prefetch(from.wrapping_add(row.wrapping_mul(stride)));
                }
                // Constant extents remove all checks.
                V::transpose(from, stride, (V::LEN, V::LEN), to, to_stride);
            } else {
                V::transpose(from, stride, (rows, count), to, to_stride);
            }
        }
    }
}

/// How far [`copy_columns`] prefetches ahead, in pairs of a panel.
const PREFETCH_PANELS: usize = 32;
