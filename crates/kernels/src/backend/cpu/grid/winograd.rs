//! The micro-kernel for integers with Winograd's inner product (1968):
//!
//! ```text
//! a0·b0 + a1·b1 = (a0 + b1)·(a1 + b0) − a0·a1 − b0·b1
//! ```
//!
//! The last two terms belong to one row or one column, so each is summed only once. If two of
//! every three pairs go through the identity, there are as many additions as multiplications. That
//! fills a CPU which adds in four vector pipes and multiplies in two.
//!
//! No integer exceeds 4,096, so a factor fits i16, and the i32 sums wrap to the exact result.

#![allow(clippy::needless_range_loop, reason = "only LTO would inline `zip`")]

use std::ptr::NonNull;

use super::integer::{IntegerTile, each_row, pairs_of, vectors_from};
use super::layout::PANEL;
use super::multiply::{GroupProduct, TURN_OUTPUTS};
use crate::backend::cpu::lanes::Lanes;
#[cfg(target_arch = "x86_64")]
use crate::backend::cpu::lanes::{Avx2, Avx512};
#[cfg(target_arch = "x86_64")]
use crate::backend::cpu::level::Isa;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::matmul::prefetch::Prefetcher;

/// Computes a product that [suits](GroupProduct::suits_winograd) it.
pub(super) fn multiply(level: SimdLevel, product: &GroupProduct<'_>) {
    // SAFETY: the level proves that the CPU has the features of each function.
    #[cfg(target_arch = "x86_64")]
    unsafe {
        match (level.0, level.has_vnni()) {
            (Isa::Avx512, true) => return avx512_vnni(product),
            (Isa::Avx2, true) => return avx_vnni(product),
            _ => {}
        }
    }
    at_level!(level, without_vnni(product: &GroupProduct<'_>));
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma,avx512f,avx512bw,avx512dq,avx512vl,avx512vnni")]
fn avx512_vnni(product: &GroupProduct<'_>) {
    // SAFETY: the features are enabled.
    unsafe { product.winograd_tiles::<Avx512, true, 8>() }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma,avxvnni")]
fn avx_vnni(product: &GroupProduct<'_>) {
    // SAFETY: the features are enabled.
    unsafe { product.winograd_tiles::<Avx2, true, 4>() }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn without_vnni<V: Lanes>(product: &GroupProduct<'_>) {
    // SAFETY: by this function's contract.
    unsafe {
        if const { V::LEN == 16 } {
            product.winograd_tiles::<V, false, 8>();
        } else {
            product.winograd_tiles::<V, false, 4>();
        }
    }
}

impl GroupProduct<'_> {
    /// Whether the product is large enough to repay the terms of its rows and columns.
    pub(super) fn suits_winograd(&self) -> bool {
        (PANEL + 1..=MAX_ROWS).contains(&self.a.lines) && self.pairs() >= MIN_PAIRS
    }

    /// Computes all outputs. Beside the sums of its `ROWS`, a tile needs eight registers.
    ///
    /// # Safety
    /// `V`'s instruction set is available, and VNNI if it is asked for. `ROWS` divides [`PANEL`].
    #[inline(always)]
    unsafe fn winograd_tiles<V: Lanes, const VNNI: bool, const ROWS: usize>(&self) {
        let next = &mut { self.lookahead.operand };
        // SAFETY: by this function's contract.
        unsafe {
            let row_terms = &self.row_terms::<V, VNNI>();
            for j in 0..self.b.lines.div_ceil(VECTORS * V::LEN) {
                let column = j * VECTORS * V::LEN;
                let mut terms = Terms { rows: row_terms, columns: [V::splat(0.0); VECTORS] };
                self.winograd_tile::<V, VNNI, ROWS, true>(&mut terms, [0, column], next);
                for i in 1..self.a.lines.div_ceil(ROWS) {
                    self.winograd_tile::<V, VNNI, ROWS, false>(
                        &mut terms,
                        [i * ROWS, column],
                        next,
                    );
                }
            }
        }
    }

    /// Minus the sum of `a0·a1` of each row, as i32.
    ///
    /// # Safety
    /// As [`Self::winograd_tiles`].
    #[inline(always)]
    unsafe fn row_terms<V: Lanes, const VNNI: bool>(&self) -> [f32; MAX_ROWS] {
        let mut terms = [0.0; MAX_ROWS];
        for vector in 0..self.a.lines.div_ceil(V::LEN) {
            let row = vector * V::LEN;
            let mut at = pairs_of(&self.a, row);
            // SAFETY: whole vectors within a panel and `terms`; the rest is this function's
            // contract.
            unsafe {
                let mut sum = V::splat(0.0);
                for _ in 0..self.pairs() / 3 {
                    let [a0, a1] = [V::load(at.as_ptr()), V::load(at.add(PANEL).as_ptr())];
                    sum = sum.add_dot_i16::<VNNI>(a0, a1);
                    at = at.add(TRIPLE);
                }
                V::splat(0.0).sub_i32(sum).store(terms[row..][..V::LEN].as_mut_ptr());
            }
        }
        terms
    }

    /// Computes the tile at (`row`, `column`). The `FIRST` of its columns also sums their terms,
    /// while it has their integers in registers anyway.
    ///
    /// # Safety
    /// As [`Self::winograd_tiles`]. The tile's first output exists.
    #[inline(always)]
    unsafe fn winograd_tile<V: Lanes, const VNNI: bool, const ROWS: usize, const FIRST: bool>(
        &self,
        terms: &mut Terms<'_, V>,
        [row, column]: [usize; 2],
        next: &mut Prefetcher,
    ) {
        for _ in 0..(ROWS * VECTORS * V::LEN).div_ceil(TURN_OUTPUTS) {
            next.advance();
        }
        let left = pairs_of(&self.a, row);
        let right = vectors_from::<V, VECTORS>(&self.b, column);
        let mut outputs = self.output_rows(row, column);
        let triples = self.pairs() / 3;
        let end = triples * TRIPLE;
        let turn = triples.div_ceil(ROWS) * TRIPLE;
        let row_terms = &terms.rows[row..][..ROWS];
        // SAFETY: by this function's contract; all offsets are within the pairs of both groups.
        unsafe {
            let mut tile = IntegerTile::<V, ROWS, VECTORS>::zero();
            each_row!(|r| for v in 0..VECTORS {
                tile.0[v][r] = V::splat(row_terms[r]);
            });
            let mut offset = 0;
            while offset != end {
                let stop = end.min(offset.wrapping_add(turn));
                outputs.prefetch_next::<V>(VECTORS * V::LEN);
                loop {
                    tile.add_two_pairs::<VNNI, FIRST>(left, right, offset, &mut terms.columns);
                    tile.add_pair::<VNNI>(left, right, offset.wrapping_add(2 * PANEL));
                    offset = offset.wrapping_add(TRIPLE);
                    if offset == stop {
                        break;
                    }
                }
            }
            for pair in 3 * triples..self.pairs() {
                tile.add_pair::<VNNI>(left, right, pair * PANEL);
            }
            each_row!(|r| for v in 0..VECTORS {
                tile.0[v][r] = tile.0[v][r].sub_i32(terms.columns[v]);
            });
            self.store_tile(&tile, row, column);
        }
    }
}

/// What the identity adds to the sums, and must be taken away again.
struct Terms<'a, V> {
    /// Negated.
    rows: &'a [f32; MAX_ROWS],
    columns: [V; VECTORS],
}

impl<V: Lanes, const ROWS: usize> IntegerTile<V, ROWS, VECTORS> {
    /// Adds `(a0 + b1)·(a1 + b0)` of the two pairs from `offset` on. With `FIRST`, it also adds
    /// `b0·b1` to `column_terms`.
    ///
    /// # Safety
    /// As [`Self::add_pair`], for both pairs.
    #[inline(always)]
    unsafe fn add_two_pairs<const VNNI: bool, const FIRST: bool>(
        &mut self,
        left: NonNull<f32>,
        right: [NonNull<f32>; VECTORS],
        offset: usize,
        column_terms: &mut [V; VECTORS],
    ) {
        // SAFETY: by this function's contract.
        unsafe {
            let mut b0 = [V::splat(0.0); VECTORS];
            let mut b1 = [V::splat(0.0); VECTORS];
            for v in 0..VECTORS {
                b0[v] = V::load(right[v].add(offset).as_ptr());
                b1[v] = V::load(right[v].add(offset).add(PANEL).as_ptr());
                if FIRST {
                    column_terms[v] = column_terms[v].add_dot_i16::<VNNI>(b0[v], b1[v]);
                }
            }
            each_row!(|r| {
                let a0 = V::splat(left.add(offset).add(r).read());
                let a1 = V::splat(left.add(offset).add(PANEL + r).read());
                for v in 0..VECTORS {
                    let factors = [a0.add_i16(b1[v]), a1.add_i16(b0[v])];
                    self.0[v][r] = self.0[v][r].add_dot_i16::<VNNI>(factors[0], factors[1]);
                }
            });
        }
    }
}

/// The width of a tile.
const VECTORS: usize = 2;
/// The words of three pairs of a panel.
const TRIPLE: usize = 3 * PANEL;
/// No strip of a matmul has more, nor any tile of keys.
const MAX_ROWS: usize = 128;
const MIN_PAIRS: usize = 32;
