//! The KV cache. Keys and values are rounded once, when their token is appended.
//!
//! A block of 16 tokens has these rows of 16 words for each key/value head, where `W` is the head
//! width padded to a multiple of 16. A word of integers is a pair of i16.
//!
//! | rows | a word for each | contents |
//! |---|---|---|
//! | 1 | token | the step of its key |
//! | 1 | token | the step of its value |
//! | `W / 2` | token | the integers of two neighboring elements of its key |
//! | 8 for every 16 elements | element | its integers in the values of two neighboring tokens |
//!
//! So both products of one query read whole vectors. The layout is the same at every SIMD level.
//! The words of tokens that have not been appended are arbitrary.

#![allow(clippy::needless_range_loop, reason = "only LTO would inline `zip`")]

use std::ops::Range;

use half::bf16;

use super::values::{self, PackedValues};
use crate::backend::cpu::activation::Activation;
use crate::backend::cpu::grid::layout::OperandSide::Left;
use crate::backend::cpu::grid::layout::{PANEL, PackedGroup, PanelRow, PanelWriter};
use crate::backend::cpu::grid::pack;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::math::ROUND;
use crate::ops::Profile;
use crate::ops::attention::{CACHE_BLOCK, Extents, KEY_TILE, cache_shape};
use crate::ops::matmul::GRID_GROUP;

/// Where the parts of a cache are, in rows of 16 words.
#[derive(Clone, Copy)]
pub(super) struct CacheLayout {
    pub head_dim: usize,
    /// The rows of one block, with all heads and their padding.
    pub block_rows: usize,
}

/// One key/value head of a cache.
#[derive(Clone, Copy)]
pub(super) struct CachedHead<'a> {
    /// From the head's first row in the first block on.
    rows: &'a [PanelRow],
    pub layout: CacheLayout,
}

/// One head of one block.
pub(super) struct CachedBlock<'a> {
    pub key_steps: &'a PanelRow,
    pub value_steps: &'a PanelRow,
    /// `D / 2` rows.
    pub keys: &'a [PanelRow],
    /// For every 16 elements, a row for each pair of tokens.
    pub values: &'a [[PanelRow; TOKEN_PAIRS]],
}

impl CacheLayout {
    pub fn new(e: Extents) -> Self {
        let [_, width] = cache_shape(0, e.kv_heads, e.head_dim, Profile::Grid);
        let block_bytes = CACHE_BLOCK * width * size_of::<bf16>();
        Self { head_dim: e.head_dim, block_rows: block_bytes / size_of::<PanelRow>() }
    }

    /// The head width, padded to whole rows.
    #[inline(always)]
    pub fn padded_dim(self) -> usize {
        self.head_dim.next_multiple_of(PANEL)
    }

    pub fn head(self, cache: &[PanelRow], kv_head: usize) -> CachedHead<'_> {
        CachedHead { rows: &cache[kv_head * self.head_rows()..], layout: self }
    }

    /// Rounds the `keys_and_values (2K, D)` of one token into its `slot` of `block`.
    pub fn append(
        self,
        level: SimdLevel,
        block: &mut [PanelRow],
        slot: usize,
        keys_and_values: &[bf16],
    ) {
        let (keys, values) = keys_and_values.split_at(keys_and_values.len() / 2);
        let heads = keys.chunks(self.head_dim).zip(values.chunks(self.head_dim));
        for (rows, (key, value)) in block.chunks_mut(self.head_rows()).zip(heads) {
            at_level!(
                level,
                append_head(rows: &mut [PanelRow], slot: usize, key: &[bf16], value: &[bf16])
            );
        }
    }

    #[inline(always)]
    fn head_rows(self) -> usize {
        STEP_ROWS + self.padded_dim()
    }
}

impl<'a> CachedHead<'a> {
    /// The block with the positions from `16 * index` on.
    #[inline(always)]
    pub fn block(&self, index: usize) -> CachedBlock<'a> {
        let rows = &self.rows[index * self.layout.block_rows..][..self.layout.head_rows()];
        CachedBlock {
            key_steps: &rows[0],
            value_steps: &rows[1],
            keys: &rows[STEP_ROWS..][..self.layout.head_dim / 2],
            values: rows[STEP_ROWS + self.layout.padded_dim() / 2..].as_chunks().0,
        }
    }

    /// The keys at the `positions` of a tile, as a left operand in `to`.
    pub fn pack_keys<'b>(
        &self,
        level: SimdLevel,
        positions: &Range<usize>,
        to: &'b mut [f32],
    ) -> PackedGroup<'b> {
        let head = self;
        let first_block = positions.start / CACHE_BLOCK;
        PackedGroup::new(
            level,
            Left,
            [positions.len(), self.layout.head_dim],
            to,
            |words, depth| {
                at_level!(
                    level,
                    copy_keys(
                        level: SimdLevel,
                        head: &CachedHead<'_>,
                        first_block: usize,
                        words: &mut [PanelRow],
                        depth: usize,
                    )
                );
            },
        )
    }

    /// The values at the `positions` of a tile, as a left operand in `to`.
    pub fn pack_values<'b>(
        &self,
        level: SimdLevel,
        positions: &Range<usize>,
        to: &'b mut [f32],
    ) -> PackedValues<'b> {
        let head = self;
        let shape = [self.layout.head_dim, positions.len()];
        let integers = PackedGroup::new(level, Left, shape, to, |words, depth| {
            at_level!(
                level,
                copy_values(
                    level: SimdLevel,
                    head: &CachedHead<'_>,
                    positions: &Range<usize>,
                    words: &mut [PanelRow],
                    depth: usize,
                )
            );
        });
        PackedValues { integers, steps: self.value_steps(positions) }
    }

    /// The steps of the values at the `positions` of a tile, followed by zeros.
    #[inline(always)]
    pub fn value_steps(&self, positions: &Range<usize>) -> [f32; KEY_TILE] {
        let mut steps = [0.0; KEY_TILE];
        for i in 0..positions.len().div_ceil(CACHE_BLOCK) {
            let block = self.block(positions.start / CACHE_BLOCK + i);
            steps.as_chunks_mut().0[i] = *block.value_steps;
        }
        steps[positions.len()..].fill(0.0);
        steps
    }
}

/// Rounds `group`, whose length is even, to the integers in `pairs`, and returns their step. This
/// is [`GridOperand::pack`](pack::GridOperand::pack) for a single line. It is fast only where it
/// is inlined into a function of `at_level!`.
#[inline(always)]
pub(super) fn round_group<E: Activation>(group: &[E], pairs: &mut [f32]) -> f32 {
    let mut p = [0.0f32; 8];
    let (runs, rest) = group.as_chunks::<8>();
    for run in runs {
        for r in 0..8 {
            p[r] = run[r].value().mul_add(run[r].value(), p[r]);
        }
    }
    for r in 0..rest.len() {
        p[r] = rest[r].value().mul_add(rest[r].value(), p[r]);
    }
    let step = pack::step(sum_of_partials(p));
    let inverse = 1.0 / step;
    let integers = &mut bytemuck::cast_slice_mut::<f32, i16>(pairs)[..group.len()];
    for i in 0..group.len() {
        let n = (group[i].value() * inverse + ROUND) - ROUND;
        // Beside 2^16 times itself, an integer keeps 8 bits: the nearest bf16.
        let n = n * 65_537.0 - n * 65_536.0;
        integers[i] = (n + ROUND).to_bits() as i16;
    }
    step
}

/// Adds partial sums at the distances 4, 2 and 1.
#[inline(always)]
pub(super) fn sum_of_partials(p: [f32; 8]) -> f32 {
    ((p[0] + p[4]) + (p[2] + p[6])) + ((p[1] + p[5]) + (p[3] + p[7]))
}

/// Writes one token to the `rows` of a head. Outside `at_level!`, each FMA would be a call.
///
/// # Safety
/// Always safe: it uses no vectors.
#[inline(always)]
#[allow(clippy::extra_unused_type_parameters, reason = "for `at_level!`")]
unsafe fn append_head<V: Lanes>(rows: &mut [PanelRow], slot: usize, key: &[bf16], value: &[bf16]) {
    let (steps, integers) = rows.split_at_mut(STEP_ROWS);
    let (keys, values) = integers.split_at_mut(integers.len() / 2);
    let mut pairs = [0.0; GRID_GROUP / 2];
    steps[0][slot] = round_group(key, &mut pairs);
    for i in 0..key.len() / 2 {
        keys[i][slot] = pairs[i];
    }
    steps[1][slot] = values::step(value);
    let inverse = 1.0 / steps[1][slot];
    for (panel, elements) in value.chunks(PANEL).enumerate() {
        let row: &mut [[i16; 2]; PANEL] =
            bytemuck::cast_mut(&mut values[panel * TOKEN_PAIRS + slot / 2]);
        for i in 0..elements.len() {
            row[i][slot % 2] = (elements[i].value() * inverse + ROUND).to_bits() as i16;
        }
    }
}

/// Fills each panel of `words` with the keys of one block.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn copy_keys<V: Lanes>(
    level: SimdLevel,
    head: &CachedHead<'_>,
    first_block: usize,
    words: &mut [PanelRow],
    depth: usize,
) {
    for (i, panel) in words.chunks_mut(depth).enumerate() {
        let block = head.block(first_block + i);
        for vector in 0..PANEL / V::LEN {
            let lane = vector * V::LEN;
            // SAFETY: whole vectors within rows; the rest is this function's contract.
            unsafe {
                let steps = V::load(block.key_steps[lane..].as_ptr());
                let mut to = PanelWriter::new(level, panel, lane, steps);
                for pair in 0..block.keys.len() {
                    to.write(pair, widen(V::load(block.keys[pair][lane..].as_ptr())));
                }
                to.pad(block.keys.len());
            }
        }
    }
}

/// Fills each panel of `words` with 16 elements of the values at `positions`. An odd number of
/// them is followed by zeros: whatever the cache has there could overflow a factor of Winograd's.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn copy_values<V: Lanes>(
    level: SimdLevel,
    head: &CachedHead<'_>,
    positions: &Range<usize>,
    words: &mut [PanelRow],
    depth: usize,
) {
    let pairs = positions.len().div_ceil(2);
    for (index, panel) in words.chunks_mut(depth).enumerate() {
        for vector in 0..PANEL / V::LEN {
            let lane = vector * V::LEN;
            // SAFETY: whole vectors within rows; the rest is this function's contract.
            unsafe {
                let mut to = PanelWriter::new(level, panel, lane, V::splat(1.0));
                for i in 0..pairs.div_ceil(TOKEN_PAIRS) {
                    let rows = &head.block(positions.start / CACHE_BLOCK + i).values[index];
                    for pair in 0..TOKEN_PAIRS.min(pairs - i * TOKEN_PAIRS) {
                        let mut integers = widen(V::load(rows[pair][lane..].as_ptr()));
                        let index = i * TOKEN_PAIRS + pair;
                        if 2 * index + 1 == positions.len() {
                            integers[1] = V::splat(ROUND);
                        }
                        to.write(index, integers);
                    }
                }
                to.pad(pairs);
            }
        }
    }
}

/// Both integers of each pair, plus [`ROUND`], as [`PanelWriter::write`] takes them.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn widen<V: Lanes>(pairs: V) -> [V; 2] {
    // SAFETY: by this function's contract.
    unsafe {
        // Adding an integer to the bits of `ROUND` adds it to the number.
        let shift = V::splat(ROUND);
        let first = shift.add_dot_i16::<false>(pairs, V::splat(f32::from_bits(1)));
        let second = shift.add_dot_i16::<false>(pairs, V::splat(f32::from_bits(1 << 16)));
        [first, second]
    }
}

/// The pairs of tokens in a block.
pub(super) const TOKEN_PAIRS: usize = CACHE_BLOCK / 2;
const STEP_ROWS: usize = 2;
const _: () = assert!(CACHE_BLOCK == PANEL, "a row has a word for each token of a block");
