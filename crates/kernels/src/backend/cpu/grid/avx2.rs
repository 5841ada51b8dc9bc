//! The AVX2 micro-kernel for whole tiles of 3 rows by 32 columns.
//!
//! On Zen 3, a separate load costs about as much as an arithmetic instruction. So this kernel has
//! 12 accumulators, and reads half of the right operand through memory operands of `vpmaddwd`. It
//! is assembly because the compiler would load those once, and spill accumulators instead.

use std::arch::asm;
use std::arch::x86_64::*;

use super::layout::{PANEL, PanelRow, UNROLL};
use super::multiply::GroupProduct;
use crate::backend::cpu::lanes::{Avx2, Lanes};

/// Computes the columns of `product` that fill whole tiles, and returns their number.
#[target_feature(enable = "avx2,fma")]
pub(super) fn multiply_whole_tiles(product: &GroupProduct<'_>) -> usize {
    let GroupProduct { a, b, .. } = product;
    assert!(product.pairs() >= UNROLL, "a group is not empty");
    let mut next = product.lookahead.operand;
    let whole_rows = a.lines / ROWS * ROWS;
    for j in 0..b.lines / COLUMNS {
        let column = j * COLUMNS;
        let right = [b.panel(column), b.panel(column + PANEL)];
        for i in 0..a.lines / ROWS {
            next.advance();
            tile::<ROWS>(product, right, i * ROWS, column);
        }
        match a.lines - whole_rows {
            1 => tile::<1>(product, right, whole_rows, column),
            2 => tile::<2>(product, right, whole_rows, column),
            _ => {}
        }
    }
    b.lines / COLUMNS * COLUMNS
}

/// Computes `R` rows from (`row`, `column`) on. `right` are the panels of the columns.
#[inline]
#[target_feature(enable = "avx2,fma")]
fn tile<const R: usize>(
    product: &GroupProduct<'_>,
    right: [&[PanelRow]; 2],
    row: usize,
    column: usize,
) {
    let GroupProduct { a, b, out, .. } = product;
    assert!(row + R <= a.lines && column + COLUMNS <= b.lines, "a whole tile");
    let (out, stride) = out.at(row, column);
    let right = [right[0].as_ptr().cast::<f32>(), right[1].as_ptr().cast()];
    let mut left = [std::ptr::null(); ROWS];
    // SAFETY: AVX2 and FMA are enabled, the product fits its output, and a panel has its steps and
    // then whole iterations.
    unsafe {
        for (r, line) in left[..R].iter_mut().enumerate() {
            *line = a.panel(row + r).as_ptr().cast::<f32>().add((row + r) % PANEL);
            Avx2::prefetch(out.add(r * stride));
            Avx2::prefetch(out.add(r * stride + PANEL));
        }
        let sums = dot_products::<R>(left, right, product.pairs());
        for r in 0..R {
            let row_step = Avx2::splat(*left[r]);
            for v in 0..VECTORS {
                let at = out.add(r * stride + v * Avx2::LEN);
                let old = if product.accumulates { Avx2::load(at) } else { Avx2::splat(0.0) };
                let unit = Avx2::load(right[v / 2].add(v % 2 * Avx2::LEN)).mul(row_step);
                old.add_product(Avx2(_mm256_cvtepi32_ps(sums[r][v])), unit).store(at);
            }
        }
    }
}

/// Adds one pair of row `$r` to its four accumulators, if the tile has that row.
#[rustfmt::skip]
macro_rules! row_step {
    ($at:literal, $r:literal, $s0:literal, $s1:literal, $s2:literal, $s3:literal) => {
        concat!(
            ".if {rows} > ", $r, "\n",
            "vpbroadcastd ymm15, dword ptr [{a", $r, "} + {i} + ", $at, "]\n",
            "vpmaddwd ymm14, ymm15, ymm12\n",
            "vpaddd ymm", $s0, ", ymm", $s0, ", ymm14\n",
            "vpmaddwd ymm14, ymm15, ymm13\n",
            "vpaddd ymm", $s1, ", ymm", $s1, ", ymm14\n",
            "vpmaddwd ymm14, ymm15, [{b1} + ", $at, "]\n",
            "vpmaddwd ymm15, ymm15, [{b1} + ", $at, " + 32]\n",
            "vpaddd ymm", $s2, ", ymm", $s2, ", ymm14\n",
            "vpaddd ymm", $s3, ", ymm", $s3, ", ymm15\n",
            ".endif\n",
        )
    };
}

/// Adds the pair at the byte offset `$at` to all accumulators.
#[rustfmt::skip]
macro_rules! pair_step {
    ($at:literal) => {
        concat!(
            "vmovdqu ymm12, [{b0} + {i} + ", $at, "]\n",
            "vmovdqu ymm13, [{b0} + {i} + ", $at, " + 32]\n",
            row_step!($at, 0, 0, 1, 2, 3),
            row_step!($at, 1, 4, 5, 6, 7),
            row_step!($at, 2, 8, 9, 10, 11),
        )
    };
}

/// The i32 dot products of the first `R` lines of `left` with the two panels of `right`.
///
/// # Safety
/// Each of these points to its steps, which `pairs` rows follow: a positive multiple of [`UNROLL`].
#[inline]
#[target_feature(enable = "avx2,fma")]
unsafe fn dot_products<const R: usize>(
    left: [*const f32; ROWS],
    right: [*const f32; 2],
    pairs: usize,
) -> [[__m256i; VECTORS]; ROWS] {
    const { assert!(UNROLL == 2 && size_of::<PanelRow>() == 64, "the offsets in the loop") };
    let mut sums = [[_mm256_setzero_si256(); VECTORS]; ROWS];
    let end = (1 + pairs) * PANEL;
    // SAFETY: `i` counts up to zero, so the loop reads the `pairs` rows before `end`.
    unsafe {
        asm!(
            ".p2align 5",
            "2:",
            pair_step!(0),
            pair_step!(64),
            // Intel CPUs do not fuse an indexed memory operand, so this pointer moves instead.
            "add {b1}, 128",
            "add {i}, 128",
            "jnz 2b",
            rows = const R,
            i = inout(reg) (pairs * size_of::<PanelRow>()).wrapping_neg() => _,
            a0 = in(reg) left[0].wrapping_add(end),
            a1 = in(reg) left[1].wrapping_add(end),
            a2 = in(reg) left[2].wrapping_add(end),
            b0 = in(reg) right[0].wrapping_add(end),
            b1 = inout(reg) right[1].wrapping_add(PANEL) => _,
            inout("ymm0") sums[0][0], inout("ymm1") sums[0][1],
            inout("ymm2") sums[0][2], inout("ymm3") sums[0][3],
            inout("ymm4") sums[1][0], inout("ymm5") sums[1][1],
            inout("ymm6") sums[1][2], inout("ymm7") sums[1][3],
            inout("ymm8") sums[2][0], inout("ymm9") sums[2][1],
            inout("ymm10") sums[2][2], inout("ymm11") sums[2][3],
            out("ymm12") _, out("ymm13") _, out("ymm14") _, out("ymm15") _,
            options(readonly, nostack)
        );
    }
    sums
}

const ROWS: usize = 3;
const VECTORS: usize = 4;
const COLUMNS: usize = 2 * PANEL;
