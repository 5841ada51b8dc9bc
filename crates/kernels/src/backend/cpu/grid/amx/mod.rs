//! The matmul of two packed groups with AMX's `tdpbf16ps`, whose f32 sums are exact on a grid.
//!
//! Four tile registers hold 32 by 32 sums. They start each group at zero, and vector instructions
//! add them to the sums of the earlier groups.

mod detect;
mod registers;

pub(in crate::backend::cpu) use detect::{check_sums, detect};
use registers::TileRegisters;

use super::layout::{PANEL, PackedGroup, PanelRow};
use super::multiply::{GroupProduct, TURN_OUTPUTS};
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};

/// The sums of the tile registers, in whole cache lines.
#[repr(align(64))]
struct Sums([[f32; SIDE]; SIDE]);

pub(super) fn multiply(level: SimdLevel, product: &GroupProduct<'_>) {
    assert!(level.has_amx(), "a level with tiles");
    at_level!(level, run(product: &GroupProduct<'_>));
}

/// # Safety
/// AMX and `V`'s instruction set are available.
#[inline(always)]
unsafe fn run<V: Lanes>(product: &GroupProduct<'_>) {
    let GroupProduct { a, b, .. } = product;
    let mut next = product.lookahead.operand;
    let mut sums = Sums([[0.0; SIDE]; SIDE]);
    // SAFETY: by this function's contract.
    let mut registers = unsafe { TileRegisters::configure() };
    for row in (0..a.lines).step_by(SIDE) {
        let left = tiles_from(a, row);
        let rows = SIDE.min(a.lines - row);
        for column in (0..b.lines).step_by(SIDE) {
            let right = tiles_from(b, column);
            let columns = SIDE.min(b.lines - column);
            registers.clear();
            for i in 0..a.depth.min(b.depth) / PANEL {
                registers.multiply([&left[0][i], &left[1][i]], [&right[0][i], &right[1][i]]);
            }
            for _ in 0..SIDE * SIDE / TURN_OUTPUTS {
                next.advance();
            }
            let (out, stride) = product.out.at(row, column);
            // SAFETY: the product fits its output; the rest is this function's contract.
            unsafe {
                if !product.accumulates && rows == SIDE && columns == SIDE {
                    registers.store(out, stride * size_of::<f32>());
                    continue;
                }
                registers.store(sums.0.as_mut_ptr().cast(), SIDE * size_of::<f32>());
                for (r, row) in sums.0[..rows].iter().enumerate() {
                    store_row::<V>(&row[..columns], out.add(r * stride), product.accumulates);
                }
            }
        }
    }
}

/// The tiles of two panels from `line` on. If there is only one, it is repeated.
#[inline(always)]
fn tiles_from<'a>(group: &PackedGroup<'a>, line: usize) -> [&'a [[PanelRow; PANEL]]; 2] {
    let second = (line + PANEL).min(group.lines - 1);
    [group.panel(line).as_chunks().0, group.panel(second).as_chunks().0]
}

/// Writes or adds `sums` to `out`, and prefetches the next outputs of that row.
///
/// # Safety
/// `V`'s instruction set is available, and `out` has as many elements.
#[inline(always)]
unsafe fn store_row<V: Lanes>(sums: &[f32], out: *mut f32, accumulates: bool) {
    for vector in 0..sums.len().div_ceil(V::LEN) {
        let first = vector * V::LEN;
        let count = V::LEN.min(sums.len() - first);
        // SAFETY: by this function's contract; prefetching is harmless anywhere.
        unsafe {
            let at = out.add(first);
            V::prefetch(at.wrapping_add(SIDE));
            let old = if accumulates { V::load_first(at, count) } else { V::splat(0.0) };
            V::load_first(sums.as_ptr().add(first), count).add(old).store_first(at, count);
        }
    }
}

/// Rows and columns of the sums.
const SIDE: usize = 2 * PANEL;
