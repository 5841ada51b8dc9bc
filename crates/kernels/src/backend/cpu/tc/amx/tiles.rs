//! 32 by 32 accumulators: AMX tile registers, or a bitwise identical emulation with `vdpbf16ps`.
//!
//! `vdpbf16ps` accumulates the upper half of a word, then the lower. It can thus compute both
//! chains of an AMX sum if each word holds two successive elements of one chain ([`reorder`]), in
//! half the instructions of `fma_chains`.

use std::arch::x86_64::*;
use std::mem::transmute;

use super::registers::{TilePair, TileRegisters};
use crate::backend::cpu::flush;
use crate::backend::cpu::lanes::{Avx512, Lanes};
use crate::backend::cpu::level::SimdLevel;
use crate::backend::cpu::matmul::chain::Chain;
use crate::backend::cpu::matmul::pairs::{Pairs, VdpBf16Token};

/// Whether `level` has [`Tiles`].
pub(in crate::backend::cpu::tc) fn has_tiles(level: SimdLevel) -> bool {
    level.has_amx() || VdpBf16Token::detect(level).is_some()
}

/// 32 by 32 sums of this thread.
#[allow(clippy::large_enum_variant, reason = "it stays on the stack of one task")]
pub(super) enum Tiles {
    Registers(TileRegisters),
    Emulated(SimdLevel, [[Avx512; 2]; SIDE]),
}

impl Tiles {
    /// # Panics
    /// Unless [`has_tiles`].
    #[inline(always)]
    pub fn new(level: SimdLevel) -> Self {
        assert!(has_tiles(level), "a level with tiles");
        // SAFETY: the level proves that the CPU has AMX or AVX-512.
        unsafe {
            match level.has_amx() {
                true => Self::Registers(TileRegisters::configure()),
                false => Self::Emulated(level, [[Avx512::splat(0.0); 2]; SIDE]),
            }
        }
    }

    /// Sets the sums to 0.
    #[inline(always)]
    pub fn clear(&mut self) {
        match self {
            Self::Registers(registers) => registers.clear(),
            // SAFETY: `new` has checked the level.
            Self::Emulated(_, sums) => sums.fill([unsafe { Avx512::splat(0.0) }; 2]),
        }
    }

    /// Loads the sums from 32 rows, `stride` bytes apart.
    ///
    /// # Safety
    /// Each row has 32 elements.
    #[inline(always)]
    pub unsafe fn load(&mut self, from: *const f32, stride: usize) {
        // SAFETY: by this function's contract.
        unsafe {
            match self {
                Self::Registers(registers) => registers.load(from, stride),
                Self::Emulated(_, sums) => {
                    for (row, sums) in sums.iter_mut().enumerate() {
                        *sums = from.byte_add(row * stride).cast::<[Avx512; 2]>().read_unaligned();
                    }
                }
            }
        }
    }

    /// Adds 32 products to each sum.
    ///
    /// # Safety
    /// The tiles of both operands can be read.
    #[inline(always)]
    pub unsafe fn multiply(&mut self, left: TilePair, right: TilePair) {
        // SAFETY: by this function's contract; `new` has checked the level.
        unsafe {
            match self {
                Self::Registers(registers) => registers.multiply(left, right),
                Self::Emulated(level, sums) => {
                    flush::with_ftz(*level, || emulate(sums, left, right))
                }
            }
        }
    }

    /// Writes the sums to 32 rows, `stride` bytes apart.
    ///
    /// # Safety
    /// Each row has space for 32 elements.
    #[inline(always)]
    pub unsafe fn store(&mut self, to: *mut f32, stride: usize) {
        // SAFETY: by this function's contract.
        unsafe {
            match self {
                Self::Registers(registers) => registers.store(to, stride),
                Self::Emulated(_, sums) => {
                    for (row, sums) in sums.iter().enumerate() {
                        to.byte_add(row * stride).cast::<[Avx512; 2]>().write_unaligned(*sums);
                    }
                }
            }
        }
    }
}

/// Prepares packed words for the [`Tiles`] of `level`. Successive pairs of k are `distance` words
/// apart: 1, or a multiple of 16.
///
/// Under emulation, `(0, 1), (2, 3)` become `(2, 0), (3, 1)`, lower half first.
#[inline(always)]
pub(super) fn reorder(level: SimdLevel, words: &mut [u32], distance: usize) {
    #[target_feature(enable = "avx512f,avx512bw")]
    fn with_vectors(vectors: &mut [[u32; 16]], distance: usize) {
        // SAFETY: both have 64 bytes, and all bits are valid.
        let load = |x: &[u32; 16]| unsafe { transmute::<[u32; 16], __m512i>(*x) };
        // SAFETY: the same.
        let words = |x: __m512i| unsafe { transmute::<__m512i, [u32; 16]>(x) };
        if distance == 1 {
            // The bytes 4 5, 0 1, 6 7, 2 3 of every eight.
            let order = _mm512_set4_epi64(
                0x0b0a_0f0e_0908_0d0c,
                0x0302_0706_0100_0504,
                0x0b0a_0f0e_0908_0d0c,
                0x0302_0706_0100_0504,
            );
            return vectors
                .iter_mut()
                .for_each(|x| *x = words(_mm512_shuffle_epi8(load(x), order)));
        }
        for both in vectors.chunks_exact_mut(2 * distance / 16) {
            let (first, second) = both.split_at_mut(distance / 16);
            for (first, second) in first.iter_mut().zip(second) {
                let (x, y) = (load(first), load(second));
                let even = _mm512_mask_blend_epi16(UPPER_HALVES, y, _mm512_slli_epi32::<16>(x));
                let odd = _mm512_mask_blend_epi16(UPPER_HALVES, _mm512_srli_epi32::<16>(y), x);
                (*first, *second) = (words(even), words(odd));
            }
        }
    }
    if !level.has_amx() {
        assert!(has_tiles(level), "a level with tiles");
        let (vectors, []) = words.as_chunks_mut() else { unreachable!("rows of tiles") };
        // SAFETY: the level has AVX-512.
        unsafe { with_vectors(vectors, distance) };
    }
}

/// Emulates `tdpbf16ps` on the four tiles of `sums`, with reordered operands.
///
/// # Safety
/// Within `flush::with_ftz`; the tiles of both operands can be read.
#[inline(never)]
#[target_feature(enable = "avx2,fma,avx512f,avx512bw,avx512dq,avx512vl,avx512bf16")]
unsafe fn emulate(sums: &mut [[Avx512; 2]; SIDE], left: TilePair, right: TilePair) {
    for (i, sums) in sums.as_chunks_mut::<ROWS>().0.iter_mut().enumerate() {
        // SAFETY: the 16 rows and words of each tile.
        unsafe {
            let tile = if i * ROWS < SIDE / 2 { left.first } else { left.second };
            let rows = tile.byte_add(i * ROWS % (SIDE / 2) * left.stride);
            let mut chains = [[[Avx512::splat(0.0); 2]; ROWS]; 2];
            for pair in (0..SIDE / 2).step_by(2) {
                for (chains, word) in chains.iter_mut().zip([pair, pair + 1]) {
                    let low = Avx512::load(right.first.byte_add(word * right.stride).cast());
                    let high = Avx512::load(right.second.byte_add(word * right.stride).cast());
                    for (row, chains) in chains.iter_mut().enumerate() {
                        let x = *rows.byte_add(row * left.stride).add(word);
                        let x = Avx512(_mm512_castsi512_ps(_mm512_set1_epi32(x as i32)));
                        *chains = [Pairs::step(x, low, chains[0]), Pairs::step(x, high, chains[1])];
                    }
                }
            }
            let [even, odd] = chains;
            for row in 0..ROWS {
                for half in 0..2 {
                    sums[row][half] = sums[row][half].add(even[row][half].add(odd[row][half]));
                }
            }
        }
    }
}

/// Repeatedly multiplies L1-resident tiles of `numbers` to measure the peak speed of [`Tiles`] at
/// `level`. Returns the FLOPs.
pub(in crate::backend::cpu::tc) fn burst(level: SimdLevel, numbers: &[f32]) -> usize {
    assert!(numbers.len() >= 4 * TILE_WORDS, "four tiles");
    let pair = |first: usize| {
        let first = numbers.as_ptr().cast::<u32>().wrapping_add(first * TILE_WORDS);
        TilePair { first, second: first.wrapping_add(TILE_WORDS), stride: 64 }
    };
    let mut tiles = Tiles::new(level);
    tiles.clear();
    for _ in 0..BURST {
        // SAFETY: the assertion.
        unsafe { tiles.multiply(pair(0), pair(2)) };
    }
    BURST * 2 * SIDE * SIDE * SIDE
}

/// Rows and columns of sums.
pub(super) const SIDE: usize = 32;
/// Rows whose chains fit the vector registers.
const ROWS: usize = 4;
const UPPER_HALVES: u32 = 0xaaaa_aaaa;
const TILE_WORDS: usize = 256;
/// About a microsecond of AMX.
const BURST: usize = 64;
