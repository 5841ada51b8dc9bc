//! The AMX tile registers, through `asm!`: stable Rust has no intrinsics for them.
//!
//! The compiler never uses tiles and Linux saves them per thread, so their values persist between
//! `asm!` blocks while a [`TileRegisters`] is alive.

use std::arch::asm;
use std::marker::PhantomData;

/// The configured tile registers of this thread. Four of them hold 32 by 32 sums.
pub(super) struct TileRegisters(PhantomData<*const ()>);

/// Two tiles of an operand: rows (or columns) 0 to 15, and 16 to 31.
#[derive(Clone, Copy)]
pub(super) struct TilePair {
    /// The first tile: 16 rows of 64 bytes. For a left operand a row has 32 elements of k. For a
    /// right operand it has two elements of k of each of 16 columns.
    pub first: *const u32,
    /// The second tile.
    pub second: *const u32,
    /// Bytes between rows.
    pub stride: usize,
}

impl TileRegisters {
    /// Configures all tiles as 16 rows of 64 bytes.
    ///
    /// # Safety
    /// The CPU has AMX, and the system permits it.
    pub unsafe fn configure() -> Self {
        // SAFETY: reads 64 bytes; the rest is this function's contract.
        unsafe { asm!("ldtilecfg [{}]", in(reg) &raw const CONFIG, options(nostack)) };
        Self(PhantomData)
    }

    /// Sets the sums to 0.
    #[inline(always)]
    pub fn clear(&mut self) {
        // SAFETY: the tiles are configured.
        unsafe {
            asm!(
                "tilezero tmm0",
                "tilezero tmm1",
                "tilezero tmm2",
                "tilezero tmm3",
                options(nostack)
            );
        }
    }

    /// Loads the sums from 32 rows, `stride` bytes apart.
    ///
    /// # Safety
    /// Each row has 32 elements.
    #[inline(always)]
    pub unsafe fn load(&mut self, from: *const f32, stride: usize) {
        // SAFETY: the tiles are configured; the rest is this function's contract.
        unsafe {
            asm!(
                "tileloadd tmm0, [{upper} + {stride}]",
                "tileloadd tmm1, [{upper} + {stride} + 64]",
                "tileloadd tmm2, [{lower} + {stride}]",
                "tileloadd tmm3, [{lower} + {stride} + 64]",
                upper = in(reg) from,
                lower = in(reg) from.wrapping_byte_add(16 * stride),
                stride = in(reg) stride,
                options(nostack)
            );
        }
    }

    /// Adds 32 products to each sum.
    ///
    /// The left operand bypasses L1, so that it does not evict the right one.
    ///
    /// # Safety
    /// The tiles of both operands can be read.
    #[inline(always)]
    pub unsafe fn multiply(&mut self, left: TilePair, right: TilePair) {
        // SAFETY: the tiles are configured; the rest is this function's contract.
        unsafe {
            asm!(
                "tileloaddt1 tmm4, [{a} + {a_stride}]",
                "tileloadd tmm6, [{b} + {b_stride}]",
                "tdpbf16ps tmm0, tmm4, tmm6",
                "tileloaddt1 tmm5, [{a2} + {a_stride}]",
                "tileloadd tmm7, [{b2} + {b_stride}]",
                "tdpbf16ps tmm1, tmm4, tmm7",
                "tdpbf16ps tmm2, tmm5, tmm6",
                "tdpbf16ps tmm3, tmm5, tmm7",
                a = in(reg) left.first,
                a2 = in(reg) left.second,
                a_stride = in(reg) left.stride,
                b = in(reg) right.first,
                b2 = in(reg) right.second,
                b_stride = in(reg) right.stride,
                options(nostack)
            );
        }
    }

    /// Writes the sums to 32 rows, `stride` bytes apart.
    ///
    /// # Safety
    /// Each row has space for 32 elements.
    #[inline(always)]
    pub unsafe fn store(&mut self, to: *mut f32, stride: usize) {
        // SAFETY: the tiles are configured; the rest is this function's contract.
        unsafe {
            asm!(
                "tilestored [{upper} + {stride}], tmm0",
                "tilestored [{upper} + {stride} + 64], tmm1",
                "tilestored [{lower} + {stride}], tmm2",
                "tilestored [{lower} + {stride} + 64], tmm3",
                upper = in(reg) to,
                lower = in(reg) to.wrapping_byte_add(16 * stride),
                stride = in(reg) stride,
                options(nostack)
            );
        }
    }
}

impl Drop for TileRegisters {
    fn drop(&mut self) {
        // SAFETY: the tiles are configured.
        unsafe { asm!("tilerelease", options(nostack)) };
    }
}

/// The memory operand of `ldtilecfg`.
#[repr(C, align(64))]
struct Config {
    palette: u8,
    start_row: u8,
    reserved: [u8; 14],
    row_bytes: [u16; 16],
    rows: [u8; 16],
}

static CONFIG: Config = {
    let (mut row_bytes, mut rows) = ([0; 16], [0; 16]);
    let mut tile = 0;
    while tile < 8 {
        (row_bytes[tile], rows[tile]) = (64, 16);
        tile += 1;
    }
    Config { palette: 1, start_row: 0, reserved: [0; 14], row_bytes, rows }
};
