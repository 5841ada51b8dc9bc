//! Checks that AMX is usable and that `tdpbf16ps` computes the specified results.

use std::arch::asm;
use std::arch::x86_64::__cpuid_count;
use std::sync::OnceLock;

use half::bf16;

use super::chains;
use crate::backend::cpu::lanes::Portable;
use crate::backend::cpu::level::SimdLevel;
use crate::backend::cpu::tc::kernel::{Chains, Left, Right};
use crate::backend::cpu::tc::rounded_sum;
use crate::ops::TensorCore;

/// Queries the CPU and the OS once. The error names what is missing.
///
/// The CPU must have AVX-512, which all CPUs with AMX have.
pub(in crate::backend::cpu) fn detect() -> Result<(), &'static str> {
    static FOUND: OnceLock<Result<(), &'static str>> = OnceLock::new();
    *FOUND.get_or_init(|| {
        let features = __cpuid_count(7, 0).edx;
        if features & AMX_TILE == 0 || features & AMX_BF16 == 0 {
            return Err("this CPU has no AMX for bf16");
        }
        if !is_permitted() {
            return Err("the system does not permit the tile registers of AMX");
        }
        // SAFETY: the lines above.
        if !sums_are_as_defined(unsafe { SimdLevel::PORTABLE.assume_amx() }) {
            return Err("this CPU's AMX does not accumulate as in docs/ARITHMETIC.md, 16.2");
        }
        Ok(())
    })
}

/// Requests permission from Linux to use the tile state, for all threads of this process.
#[cfg(target_os = "linux")]
fn is_permitted() -> bool {
    let error: i64;
    // SAFETY: this system call reads and writes no memory.
    unsafe {
        asm!(
            "syscall",
            inlateout("rax") SYS_ARCH_PRCTL => error,
            in("rdi") ARCH_REQ_XCOMP_PERM,
            in("rsi") XFEATURE_XTILEDATA,
            out("rcx") _,
            out("r11") _,
            options(nostack)
        );
    }
    error == 0
}

#[cfg(not(target_os = "linux"))]
fn is_permitted() -> bool {
    false
}

/// Checks the tile sums of `level` against the integer definition: CPUs could round differently.
fn sums_are_as_defined(level: SimdLevel) -> bool {
    // Varied exponents expose any other summation order or rounding.
    let number = |i: usize| {
        let bits = (i as u32 + 1).wrapping_mul(0x9e37_79b9);
        f32::from_bits(bits & 0x83ff_0000 | 0x3c00_0000)
    };
    let (left, right): (Vec<f32>, Vec<f32>) =
        (0..SIDE * SIDE).map(|i| (number(i), number(i + SIDE * SIDE))).unzip();
    let (mut left_words, mut right_words) = ([0; SIDE * SIDE], [0; SIDE * SIDE / 2]);
    // SAFETY: whole rows, and a whole panel. The portable vectors need nothing else.
    unsafe {
        for (row, words) in left.chunks(SIDE).zip(left_words.chunks_mut(SIDE)) {
            chains::pack_row::<Portable>(level, row.as_ptr(), words.as_mut_ptr(), SIDE);
        }
        chains::pack_panel::<Portable>(level, right.as_ptr(), right_words.as_mut_ptr(), SIDE);
    }
    let chains = Chains {
        core: TensorCore::Amx,
        left: Left { data: &left, fields: &left_words, stride: SIDE, largest: &[0; SIDE] },
        right: Right { data: &right, fields: &right_words, largest: 0 },
        k: SIDE,
        load: true,
    };
    let mut got = [0.5; SIDE * SIDE];
    chains::run(level, &chains, &mut got, SIDE);
    (0..SIDE).all(|i| {
        let row: Vec<_> = left[i * SIDE..][..SIDE].iter().map(|&x| bf16::from_f32(x)).collect();
        let column: Vec<_> = right[i..].iter().step_by(SIDE).map(|&x| bf16::from_f32(x)).collect();
        let want = rounded_sum::sum(TensorCore::Amx, 0.5, &row, &column);
        got[i * SIDE + i].to_bits() == want.to_bits()
    })
}

/// Rows, columns, and elements of k of the comparison.
const SIDE: usize = 32;
/// Bits of EDX of CPUID leaf 7 (Intel's Software Developer's Manual, volume 2, CPUID).
const AMX_BF16: u32 = 1 << 22;
const AMX_TILE: u32 = 1 << 24;
/// From Linux' asm/unistd_64.h and asm/prctl.h (Documentation/arch/x86/xstate.rst).
const SYS_ARCH_PRCTL: i64 = 158;
const ARCH_REQ_XCOMP_PERM: u64 = 0x1023;
const XFEATURE_XTILEDATA: u64 = 18;

#[cfg(test)]
mod tests {
    use super::super::has_tiles;
    use super::*;

    /// A bug in the self-check would silently disable AMX on every CPU.
    #[test]
    fn right_tiles_pass_the_comparison() {
        let mut levels = SimdLevel::available();
        levels.retain(|&level| has_tiles(level));
        if levels.is_empty() {
            eprintln!("SKIPPED: this CPU has neither AMX nor vdpbf16ps");
        }
        for level in levels {
            assert!(sums_are_as_defined(level), "{level}");
        }
    }
}
