//! The micro-kernel for panels of integers: `vpmaddwd`, VNNI's `vpdpwssd`, or NEON's `smlal`.
//!
//! A tile has as many accumulators as the registers allow. Where two threads share a core, the
//! number of instructions limits the speed, and a larger tile has fewer loads for each product.

#![allow(clippy::needless_range_loop, reason = "only LTO would inline `zip`")]

use std::ptr::NonNull;

use half::bf16;

use super::layout::{PANEL, PackedGroup, UNROLL};
use super::multiply::{GroupProduct, TURN_OUTPUTS};
use crate::backend::cpu::lanes::Lanes;
#[cfg(target_arch = "x86_64")]
use crate::backend::cpu::lanes::{Avx2, Avx512};
#[cfg(target_arch = "x86_64")]
use crate::backend::cpu::level::Isa;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::matmul::prefetch::Prefetcher;
use crate::backend::cpu::scratch::LINE;

pub(super) fn multiply(level: SimdLevel, product: &GroupProduct<'_>) {
    if level.uses_winograd() && product.suits_winograd() {
        return super::winograd::multiply(level, product);
    }
    // SAFETY: the level proves that the CPU has the features of each function.
    #[cfg(target_arch = "x86_64")]
    let first_column = unsafe {
        match (level.0, level.has_vnni()) {
            (Isa::Avx512, true) => return avx512_vnni(product),
            (Isa::Avx2, true) => return avx_vnni(product),
            (Isa::Avx2, false) if product.a.lines >= PANEL => {
                super::avx2::multiply_whole_tiles(product)
            }
            _ => 0,
        }
    };
    #[cfg(not(target_arch = "x86_64"))]
    let first_column = 0;
    at_level!(level, without_vnni(product: &GroupProduct<'_>, first_column: usize));
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma,avx512f,avx512bw,avx512dq,avx512vl,avx512vnni")]
fn avx512_vnni(product: &GroupProduct<'_>) {
    // SAFETY: the features are enabled.
    unsafe { product.all_tiles::<Avx512, true>(0) }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,fma,avxvnni")]
fn avx_vnni(product: &GroupProduct<'_>) {
    // SAFETY: the features are enabled.
    unsafe { product.all_tiles::<Avx2, true>(0) }
}

/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn without_vnni<V: Lanes>(product: &GroupProduct<'_>, first_column: usize) {
    // SAFETY: by this function's contract.
    unsafe { product.all_tiles::<V, false>(first_column) }
}

/// Repeats `$body` for each of the `ROWS` rows of a tile. Development builds would not unroll a
/// loop over the largest tile, and would then keep its sums in memory.
macro_rules! each_row {
    (|$r:ident| $body:expr) => {
        each_row!($r, $body, 0 1 2 3 4 5 6 7)
    };
    ($r:ident, $body:expr, $($row:literal)*) => {{
        const { assert!(ROWS <= [$($row),*].len()) };
        $(
            let $r: usize = $row;
            if $r < ROWS {
                $body
            }
        )*
    }};
}
pub(super) use each_row;

/// The i32 sums of `ROWS` rows by `VECTORS` vectors of columns.
pub(super) struct IntegerTile<V, const ROWS: usize, const VECTORS: usize>(pub [[V; ROWS]; VECTORS]);

impl<V: Lanes, const ROWS: usize, const VECTORS: usize> IntegerTile<V, ROWS, VECTORS> {
    /// # Safety
    /// `V`'s instruction set is available.
    #[inline(always)]
    pub unsafe fn zero() -> Self {
        // SAFETY: by this function's contract.
        Self([[unsafe { V::splat(0.0) }; ROWS]; VECTORS])
    }

    /// Adds the products of `pairs` pairs, from those at `left` and `right` on.
    ///
    /// A burst of prefetches would stall its loads. So it prefetches one row of `outputs` at a
    /// time, spread over the whole sum, unless that is too short.
    ///
    /// # Safety
    /// `V`'s instruction set is available, and VNNI if it is asked for. `left` is the tile's first
    /// line, and `right` are its vectors, in panels that have these pairs. `pairs` is a multiple of
    /// [`UNROLL`].
    #[inline(always)]
    unsafe fn add_products<const VNNI: bool>(
        &mut self,
        left: NonNull<f32>,
        right: [NonNull<f32>; VECTORS],
        pairs: usize,
        mut outputs: OutputRows,
    ) {
        if pairs < MIN_TURN_PAIRS * ROWS {
            for i in 0..pairs / UNROLL {
                for u in 0..UNROLL {
                    // SAFETY: by this function's contract.
                    unsafe { self.add_pair::<VNNI>(left, right, pair_offset(i, u)) };
                }
            }
            return;
        }
        let turn = pairs.div_ceil(ROWS);
        let end = pairs * PANEL;
        let mut offset = 0;
        while offset != end {
            let stop = end.min(offset.wrapping_add(turn.wrapping_mul(PANEL)));
            // SAFETY: by this function's contract.
            unsafe {
                outputs.prefetch_next::<V>(VECTORS * V::LEN);
                loop {
                    self.add_pair::<VNNI>(left, right, offset);
                    offset = offset.wrapping_add(PANEL);
                    if offset == stop {
                        break;
                    }
                }
            }
        }
    }

    /// Adds the products of the pair that is `offset` words after `left` and `right`.
    ///
    /// # Safety
    /// As [`Self::add_products`].
    #[inline(always)]
    pub unsafe fn add_pair<const VNNI: bool>(
        &mut self,
        left: NonNull<f32>,
        right: [NonNull<f32>; VECTORS],
        offset: usize,
    ) {
        // SAFETY: by this function's contract.
        unsafe {
            let mut y = [V::splat(0.0); VECTORS];
            for v in 0..VECTORS {
                y[v] = V::load(right[v].add(offset).as_ptr());
            }
            each_row!(|r| {
                let x = V::splat(left.add(offset).add(r).read());
                for v in 0..VECTORS {
                    self.0[v][r] = self.0[v][r].add_dot_i16::<VNNI>(x, y[v]);
                }
            });
        }
    }
}

/// Rows of outputs to prefetch: their f32 sums, and their place in bf16. Each is an address, which
/// need not be valid, and the distance to the next row.
pub(super) struct OutputRows {
    sums: (*mut f32, usize),
    rounded: (*const bf16, usize),
}

impl OutputRows {
    /// # Safety
    /// `V`'s instruction set is available.
    #[inline(always)]
    pub unsafe fn prefetch_next<V: Lanes>(&mut self, columns: usize) {
        // SAFETY: by this function's contract; prefetching is harmless anywhere.
        unsafe {
            for line in 0..columns.div_ceil(LINE) {
                V::prefetch(self.sums.0.wrapping_add(line * LINE));
            }
            for line in 0..columns.div_ceil(2 * LINE) {
                V::prefetch(self.rounded.0.wrapping_add(line * 2 * LINE).cast());
            }
        }
        self.sums.0 = self.sums.0.wrapping_add(self.sums.1);
        self.rounded.0 = self.rounded.0.wrapping_add(self.rounded.1);
    }
}

impl GroupProduct<'_> {
    /// Computes the outputs from `first_column` on, which starts a vector.
    ///
    /// # Safety
    /// `V`'s instruction set is available, and VNNI if it is asked for.
    #[inline(always)]
    unsafe fn all_tiles<V: Lanes, const VNNI: bool>(&self, first_column: usize) {
        let mut column = first_column;
        let mut next = self.lookahead.operand;
        while column < self.b.lines {
            let vectors = (self.b.lines - column).div_ceil(V::LEN);
            // Three and one would compute five vectors, where two and two suffice.
            let is_wide = vectors == 3 || vectors > 4;
            // SAFETY: by this function's contract.
            column += unsafe {
                match self.a.lines {
                    1 => self.few_rows::<V, VNNI, 1>(column),
                    2 => self.few_rows::<V, VNNI, 2>(column),
                    3..=16 => self.few_rows::<V, VNNI, 4>(column),
                    _ if const { V::LEN == 16 } && is_wide => {
                        self.many_rows::<V, VNNI, 8, 3>(column, &mut next)
                    }
                    _ if const { V::LEN == 16 } => {
                        self.many_rows::<V, VNNI, 8, 2>(column, &mut next)
                    }
                    // VNNI needs no register for products, so 12 sums fit into 16 registers.
                    _ if VNNI && is_wide => self.many_rows::<V, VNNI, 4, 3>(column, &mut next),
                    _ => self.many_rows::<V, VNNI, 4, 2>(column, &mut next),
                }
            };
        }
    }

    /// Computes two vectors from `column` on in all rows, and returns their width. Such a matmul
    /// waits for memory, so its tiles prefetch the next columns, each an equal share.
    ///
    /// # Safety
    /// As [`Self::all_tiles`]. `ROWS` divides [`PANEL`].
    #[inline(always)]
    unsafe fn few_rows<V: Lanes, const VNNI: bool, const ROWS: usize>(
        &self,
        column: usize,
    ) -> usize {
        let Self { a, b, .. } = self;
        let row_tiles = a.lines.div_ceil(ROWS);
        let panels = 2 * V::LEN / PANEL;
        let share = PANEL.div_ceil(row_tiles);
        let right = vectors_from::<V, 2>(b, column);
        let mut ahead = steps_from(b, column).wrapping_add(panels * b.depth * PANEL);
        for i in 0..row_tiles {
            let left = pairs_of(a, i * ROWS);
            // SAFETY: by this function's contract; prefetching is harmless anywhere.
            unsafe {
                let mut tile = IntegerTile::<V, ROWS, 2>::zero();
                for step in 0..self.pairs() / UNROLL {
                    for u in 0..UNROLL {
                        for _ in 0..panels {
                            V::prefetch(ahead);
                            ahead = ahead.wrapping_add(share);
                        }
                        tile.add_pair::<VNNI>(left, right, pair_offset(step, u));
                    }
                }
                self.store_tile(&tile, i * ROWS, column);
            }
        }
        2 * V::LEN
    }

    /// Computes `VECTORS` vectors from `column` on in all rows, and returns their width.
    ///
    /// # Safety
    /// As [`Self::few_rows`].
    #[inline(always)]
    unsafe fn many_rows<V: Lanes, const VNNI: bool, const ROWS: usize, const VECTORS: usize>(
        &self,
        column: usize,
        next: &mut Prefetcher,
    ) -> usize {
        let Self { a, b, .. } = self;
        let pairs = self.pairs();
        let right = vectors_from::<V, VECTORS>(b, column);
        for i in 0..a.lines.div_ceil(ROWS) {
            let row = i * ROWS;
            let left = pairs_of(a, row);
            for _ in 0..(ROWS * VECTORS * V::LEN).div_ceil(TURN_OUTPUTS) {
                next.advance();
            }
            // SAFETY: by this function's contract.
            unsafe {
                let mut tile = IntegerTile::<V, ROWS, VECTORS>::zero();
                tile.add_products::<VNNI>(left, right, pairs, self.output_rows(row, column));
                self.store_tile(&tile, row, column);
            }
        }
        VECTORS * V::LEN
    }

    /// The outputs from (`row`, `column`) on.
    #[inline(always)]
    pub(super) fn output_rows(&self, row: usize, column: usize) -> OutputRows {
        let sums = self.out.at(row, column);
        // Prefetching the sums twice is cheaper than a branch.
        let mut rounded = (sums.0.cast_const().cast(), 0);
        if let Some((first, stride)) = self.lookahead.rounded {
            rounded = (first.wrapping_add(row * stride + column), stride);
        }
        OutputRows { sums, rounded }
    }

    /// Scales a tile by its steps, and adds it to the outputs from (`row`, `column`) on. Rows and
    /// columns beyond the product are left out.
    ///
    /// # Safety
    /// `V`'s instruction set is available. The first output exists, and the rows share a panel.
    #[inline(always)]
    pub(super) unsafe fn store_tile<V: Lanes, const ROWS: usize, const VECTORS: usize>(
        &self,
        tile: &IntegerTile<V, ROWS, VECTORS>,
        row: usize,
        column: usize,
    ) {
        let is_whole = row + ROWS <= self.a.lines && column + VECTORS * V::LEN <= self.b.lines;
        // SAFETY: by this function's contract.
        unsafe {
            // A copy, because a variable index would keep the tile out of the registers.
            let mut sums = [[V::splat(0.0); ROWS]; VECTORS];
            each_row!(|r| for v in 0..VECTORS {
                sums[v][r] = tile.0[v][r].i32_to_f32();
            });
            match (is_whole, self.accumulates) {
                (true, true) => self.store_whole::<V, ROWS, VECTORS, true>(&sums, row, column),
                (true, false) => self.store_whole::<V, ROWS, VECTORS, false>(&sums, row, column),
                (false, _) => self.store_part(&sums, row, column),
            }
        }
    }

    /// [`Self::store_tile`] within the product. `sums` are f32, and with `ADD` it accumulates.
    ///
    /// # Safety
    /// As [`Self::store_tile`]. All outputs of the tile exist.
    #[inline(always)]
    unsafe fn store_whole<V: Lanes, const ROWS: usize, const VECTORS: usize, const ADD: bool>(
        &self,
        sums: &[[V; ROWS]; VECTORS],
        row: usize,
        column: usize,
    ) {
        let row_steps = steps_from(&self.a, row);
        let (first, stride) = self.out.at(row, column);
        // SAFETY: by this function's contract.
        unsafe {
            let mut column_steps = [V::splat(0.0); VECTORS];
            for v in 0..VECTORS {
                column_steps[v] = V::load(steps_from(&self.b, column + v * V::LEN));
            }
            each_row!(|r| {
                let row_step = V::splat(row_steps.wrapping_add(r).read());
                for v in 0..VECTORS {
                    let at = first.wrapping_add(stride.wrapping_mul(r)).wrapping_add(v * V::LEN);
                    let unit = column_steps[v].mul(row_step);
                    let sum = sums[v][r];
                    let new = if ADD { V::load(at).add_product(sum, unit) } else { sum.mul(unit) };
                    new.store(at);
                }
            });
        }
    }

    /// [`Self::store_tile`] at an edge of the product. `sums` are f32.
    ///
    /// # Safety
    /// As [`Self::store_tile`].
    #[inline(always)]
    unsafe fn store_part<V: Lanes, const ROWS: usize>(
        &self,
        sums: &[[V; ROWS]],
        row: usize,
        first_column: usize,
    ) {
        let row_steps = steps_from(&self.a, row);
        for v in 0..sums.len().min((self.b.lines - first_column).div_ceil(V::LEN)) {
            let column = first_column + v * V::LEN;
            let count = V::LEN.min(self.b.lines - column);
            // SAFETY: by this function's contract, and because the product fits its output.
            unsafe {
                let column_steps = V::load(steps_from(&self.b, column));
                for r in 0..ROWS.min(self.a.lines - row) {
                    let (at, _) = self.out.at(row + r, column);
                    let old =
                        if self.accumulates { V::load_first(at, count) } else { V::splat(0.0) };
                    let unit = column_steps.mul(V::splat(row_steps.add(r).read()));
                    old.add_product(sums[v][r], unit).store_first(at, count);
                }
            }
        }
    }
}

/// The words before pair `u` of an `iteration` of an unrolled loop. Debug builds would check a
/// plain product for overflow, inside that loop.
#[inline(always)]
fn pair_offset(iteration: usize, u: usize) -> usize {
    iteration.wrapping_mul(UNROLL * PANEL).wrapping_add(u * PANEL)
}

/// The address of a line's step, which those of the next lines of its panel follow.
#[inline(always)]
fn steps_from(group: &PackedGroup<'_>, line: usize) -> *const f32 {
    group.panel(line).as_ptr().cast::<f32>().wrapping_add(line % PANEL)
}

/// The first pair of a line. The others follow, each [`PANEL`] words after the last.
///
/// Debug builds would check a raw pointer for null in the innermost loop, which costs a fifth.
#[inline(always)]
pub(super) fn pairs_of(group: &PackedGroup<'_>, line: usize) -> NonNull<f32> {
    NonNull::from(&group.panel(line)[1..].as_flattened()[line % PANEL..]).cast()
}

/// [`pairs_of`] each vector from `column` on. The first stands in for those beyond the last line.
#[inline(always)]
pub(super) fn vectors_from<V: Lanes, const VECTORS: usize>(
    group: &PackedGroup<'_>,
    column: usize,
) -> [NonNull<f32>; VECTORS] {
    let mut vectors = [pairs_of(group, column); VECTORS];
    for v in 1..VECTORS {
        if column + v * V::LEN < group.lines {
            vectors[v] = pairs_of(group, column + v * V::LEN);
        }
    }
    vectors
}

/// Fewer pairs between two prefetches would not be worth the interruption.
const MIN_TURN_PAIRS: usize = 8;
