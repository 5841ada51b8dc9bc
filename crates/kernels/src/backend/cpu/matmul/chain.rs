//! The three packing and accumulation schemes of the `f32` and `bf16` profiles.
//!
//! Packed operands consist of 32-bit *words*, stored as f32, each with one or two elements of k.

use std::marker::PhantomData;

#[cfg(target_arch = "x86_64")]
use super::pairs::VdpBf16Token;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::SimdLevel;
use crate::ops::Precision;

/// How elements are packed into words, and how words are accumulated.
///
/// # Safety
///
/// The contract of every method: the instruction sets of `V` and of the implementor are available,
/// and the elements that it names can be read.
#[allow(clippy::missing_safety_doc, reason = "the contract is on the trait")]
pub(in crate::backend::cpu) trait Chain {
    type V: Lanes;
    /// The chain that repeats the work of a speculative one.
    type Exact: Chain<V = Self::V>;
    /// Whether the results of [`Self::step`] are valid only if `Lanes::take_underflow` is then
    /// false.
    const IS_SPECULATIVE: bool = false;
    /// Elements of k in a word.
    const PER_WORD: usize = 1;
    /// Whether the odd word of each pair comes first. If so, the word count is even.
    const ODD_FIRST: bool = false;
    /// Accumulates one word into each lane of `acc`.
    unsafe fn step(a: Self::V, b: Self::V, acc: Self::V) -> Self::V;
    /// The words of `count <= LEN * PER_WORD` adjacent elements of k, then zeros.
    unsafe fn along_k(from: *const f32, count: usize) -> Self::V;
    /// One word for each of `lines <= LEN` adjacent lines, zero-padded. A word's second element, if
    /// any, is at offset `next`.
    #[inline(always)]
    unsafe fn across_k(from: *const f32, lines: usize, next: Option<usize>) -> Self::V {
        let _ = next;
        // SAFETY: by the trait's contract.
        unsafe { Self::along_k(from, lines) }
    }
}

/// FMAs of f32 elements, in ascending order of k.
pub(in crate::backend::cpu) struct Plain<V>(PhantomData<V>);

/// FMAs of bf16-rounded elements stored as f32, odd element of each pair first, with subnormals
/// flushed. Must run within `flush::with_ftz`. Unless `EXACT`, it speculates where that is faster.
pub(in crate::backend::cpu) struct Flushed<V, const EXACT: bool = false>(PhantomData<V>);

#[allow(clippy::missing_safety_doc, reason = "see the trait")]
impl<V: Lanes> Chain for Plain<V> {
    type V = V;
    type Exact = Self;

    #[inline(always)]
    unsafe fn step(a: V, b: V, acc: V) -> V {
        // SAFETY: by the trait's contract.
        unsafe { a.fma(b, acc) }
    }
    #[inline(always)]
    unsafe fn along_k(from: *const f32, count: usize) -> V {
        // SAFETY: by the trait's contract.
        unsafe { if count == V::LEN { V::load(from) } else { V::load_first(from, count) } }
    }
}

#[allow(clippy::missing_safety_doc, reason = "see the trait")]
impl<V: Lanes, const EXACT: bool> Chain for Flushed<V, EXACT> {
    type V = V;
    type Exact = Flushed<V, true>;
    const IS_SPECULATIVE: bool = V::FLUSHES_BEFORE_ROUNDING && !EXACT;
    const ODD_FIRST: bool = true;

    #[inline(always)]
    unsafe fn step(a: V, b: V, acc: V) -> V {
        // SAFETY: by the trait's contract.
        unsafe {
            if const { Self::IS_SPECULATIVE } { a.fma(b, acc) } else { a.fma_flushed(b, acc) }
        }
    }
    #[inline(always)]
    unsafe fn along_k(from: *const f32, count: usize) -> V {
        // SAFETY: by the trait's contract.
        unsafe { Plain::<V>::along_k(from, count).bf16() }
    }
}

/// The [`Chain`] of a precision at a level.
#[derive(Clone, Copy)]
pub(in crate::backend::cpu) enum ChainKind {
    Plain(SimdLevel),
    Flushed(SimdLevel),
    #[cfg(target_arch = "x86_64")]
    Pairs(VdpBf16Token),
}

impl ChainKind {
    /// # Panics
    /// For the `tc` profile.
    pub fn new(level: SimdLevel, precision: Precision) -> Self {
        match precision {
            Precision::F32 => Self::Plain(level),
            Precision::Tc(_) | Precision::Grid => {
                unreachable!("these profiles have their own kernels")
            }
            #[cfg(target_arch = "x86_64")]
            Precision::Bf16 => {
                VdpBf16Token::detect(level).map_or(Self::Flushed(level), Self::Pairs)
            }
            #[cfg(not(target_arch = "x86_64"))]
            Precision::Bf16 => Self::Flushed(level),
        }
    }

    /// Elements of k in a word.
    pub fn per_word(self) -> usize {
        match self {
            Self::Plain(_) | Self::Flushed(_) => 1,
            #[cfg(target_arch = "x86_64")]
            Self::Pairs(_) => 2,
        }
    }

    /// Words for `k` elements. In bf16 the last pair is zero-padded.
    pub fn words(self, k: usize) -> usize {
        match self {
            Self::Plain(_) => k,
            _ => k.next_multiple_of(2) / self.per_word(),
        }
    }
}

/// Calls the generic kernel `$f::<C>` with the [`Chain`] of `$kind`, compiled for its level. `$f`
/// is an `unsafe fn` with the requirements of `C`; the caller must justify any others in its safety
/// section.
macro_rules! with_chain {
    ($kind:expr, $f:ident($($arg:ident: $ty:ty),* $(,)?)) => {{
        use $crate::backend::cpu::lanes::Lanes;
        use $crate::backend::cpu::level::at_level;
        use $crate::backend::cpu::matmul::chain::{ChainKind, Flushed, Plain};

        #[inline(always)]
        unsafe fn plain<V: Lanes>($($arg: $ty),*) {
            // SAFETY: the caller's.
            unsafe { $f::<Plain<V>>($($arg),*) }
        }

        #[inline(always)]
        unsafe fn flushed<V: Lanes>($($arg: $ty),*) {
            // SAFETY: the caller's.
            unsafe { $f::<Flushed<V>>($($arg),*) }
        }

        #[cfg(target_arch = "x86_64")]
        #[target_feature(enable = "avx2,fma,avx512f,avx512bw,avx512dq,avx512vl,avx512bf16")]
        unsafe fn pairs($($arg: $ty),*) {
            // SAFETY: these features are enabled in this function; the rest is the caller's.
            unsafe { $f::<$crate::backend::cpu::matmul::pairs::Pairs>($($arg),*) }
        }

        match $kind {
            ChainKind::Plain(level) => at_level!(level, plain($($arg: $ty),*)),
            ChainKind::Flushed(level) => $crate::backend::cpu::flush::with_ftz(level, || {
                at_level!(level, flushed($($arg: $ty),*))
            }),
            // SAFETY: the token proves that the features are available.
            #[cfg(target_arch = "x86_64")]
            ChainKind::Pairs(_) => unsafe { pairs($($arg),*) },
        }
    }};
}
pub(in crate::backend::cpu) use with_chain;
