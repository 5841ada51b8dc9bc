//! Chains with `vdpbf16ps`. A word is a pair of bf16, with the even one in the low half.
//!
//! The instruction adds the product of the odd elements, then that of the even ones, each with an
//! FMA. It flushes subnormal inputs and results to zero, regardless of MXCSR
//! (tests/ops/bf16_dot.rs). Results are bitwise identical to the other levels.

use std::arch::x86_64::*;
use std::hint::black_box;
use std::mem::transmute;

use super::chain::{Chain, Plain};
use crate::backend::cpu::lanes::{Avx512, Lanes};
use crate::backend::cpu::level::{Isa, SimdLevel};
use crate::backend::cpu::peak::{CHAINS, ITERATIONS};

/// Proves that the CPU has `vdpbf16ps` and that the level uses it.
#[derive(Clone, Copy)]
pub(in crate::backend::cpu) struct VdpBf16Token(());

impl VdpBf16Token {
    /// Returns the token if `level` uses `vdpbf16ps`.
    pub fn detect(level: SimdLevel) -> Option<Self> {
        (level.0 == Isa::Avx512Bf16).then_some(Self(()))
    }
}

/// The chain. It needs avx512bf16. It must not pack within `flush::with_ftz`, where [`narrow`]
/// would not see subnormals.
pub(in crate::backend::cpu) struct Pairs;

#[allow(clippy::missing_safety_doc, reason = "see the trait")]
impl Chain for Pairs {
    type V = Avx512;
    type Exact = Self;
    const PER_WORD: usize = 2;

    #[inline(always)]
    unsafe fn step(a: Avx512, b: Avx512, acc: Avx512) -> Avx512 {
        // SAFETY: by the trait's contract; 16 pairs of bf16 fill a register.
        unsafe {
            let (a, b) = (transmute::<__m512, __m512bh>(a.0), transmute::<__m512, __m512bh>(b.0));
            Avx512(_mm512_dpbf16_ps(acc.0, a, b))
        }
    }

    #[inline(always)]
    unsafe fn along_k(from: *const f32, count: usize) -> Avx512 {
        // SAFETY: by the trait's contract. A load of no elements reads nothing.
        unsafe {
            let low = Plain::<Avx512>::along_k(from, count.min(16));
            let high = Plain::<Avx512>::along_k(from.wrapping_add(16), count.saturating_sub(16));
            Avx512(_mm512_castsi512_ps(narrow(low, high)))
        }
    }

    #[inline(always)]
    unsafe fn across_k(from: *const f32, lines: usize, next: Option<usize>) -> Avx512 {
        // SAFETY: by the trait's contract.
        unsafe {
            let even = Plain::<Avx512>::along_k(from, lines);
            let odd = match next {
                Some(next) => Plain::<Avx512>::along_k(from.add(next), lines),
                None => Avx512::splat(0.0),
            };
            let order = _mm512_loadu_si512(INTERLEAVED.as_ptr().cast());
            Avx512(_mm512_castsi512_ps(_mm512_permutexvar_epi16(order, narrow(even, odd))))
        }
    }
}

/// The elements of `low`, then those of `high`, rounded to bf16.
///
/// # Safety
/// As [`Pairs`].
#[inline(always)]
unsafe fn narrow(mut low: Avx512, mut high: Avx512) -> __m512i {
    // SAFETY: by this function's contract.
    unsafe {
        // The instruction flushes subnormal inputs, but the largest must round up to a normal.
        let (of_low, of_high) = (
            _mm512_fpclass_ps_mask::<SUBNORMAL>(low.0),
            _mm512_fpclass_ps_mask::<SUBNORMAL>(high.0),
        );
        if of_low | of_high != 0 {
            (low, high) = (low.bf16(), high.bf16());
        }
        transmute::<__m512bh, __m512i>(_mm512_cvtne2ps_pbh(high.0, low.0))
    }
}

/// Runs some `vdpbf16ps` on registers, to measure their speed. Returns their FLOPs.
pub(in crate::backend::cpu) fn burst(_: VdpBf16Token) -> usize {
    #[target_feature(enable = "avx512f,avx512bf16")]
    unsafe fn chains() {
        let x = _mm512_cvtne2ps_pbh(_mm512_set1_ps(black_box(0.5)), _mm512_set1_ps(0.5));
        let mut chains = [_mm512_set1_ps(black_box(1.0)); CHAINS];
        for _ in 0..ITERATIONS {
            for chain in &mut chains {
                *chain = _mm512_dpbf16_ps(*chain, x, x);
            }
        }
        chains.into_iter().for_each(|chain| {
            black_box(chain);
        });
    }
    // SAFETY: the token proves that the features are available.
    unsafe { chains() };
    2 * 32 * CHAINS * ITERATIONS
}

/// The class of `vfpclassps`.
const SUBNORMAL: i32 = 0x20;
/// Interleaves the two halves of a register.
const INTERLEAVED: [u16; 32] = [
    0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23, 8, 24, 9, 25, 10, 26, 11, 27, 12, 28,
    13, 29, 14, 30, 15, 31,
];
