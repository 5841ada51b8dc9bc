//! The AMX tile registers, through `asm!`: stable Rust has no intrinsics for them.
//!
//! The compiler never uses tiles and Linux saves them per thread, so their values persist between
//! `asm!` blocks while a [`TileRegisters`] is alive.

use std::arch::asm;
use std::marker::PhantomData;

/// The configured tile registers of this thread. Four of them hold 32 by 32 sums.
pub(super) struct TileRegisters(PhantomData<*const ()>);

/// 16 rows of 64 bytes. In a left operand a row has 32 elements of k. In a right operand it has two
/// elements of k of each of 16 columns.
type Tile = [[f32; 16]; 16];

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

    /// Adds 32 products to each sum. Each operand has a tile for the lines 0 to 15, and 16 to 31.
    ///
    /// The right operand bypasses L1, so that it does not evict the left one.
    #[inline(always)]
    pub fn multiply(&mut self, left: [&Tile; 2], right: [&Tile; 2]) {
        // SAFETY: the tiles are configured, and only the arguments are read.
        unsafe {
            asm!(
                "tileloadd tmm4, [{a} + {stride}]",
                "tileloaddt1 tmm6, [{b} + {stride}]",
                "tdpbf16ps tmm0, tmm4, tmm6",
                "tileloadd tmm5, [{a2} + {stride}]",
                "tileloaddt1 tmm7, [{b2} + {stride}]",
                "tdpbf16ps tmm1, tmm4, tmm7",
                "tdpbf16ps tmm2, tmm5, tmm6",
                "tdpbf16ps tmm3, tmm5, tmm7",
                a = in(reg) left[0],
                a2 = in(reg) left[1],
                b = in(reg) right[0],
                b2 = in(reg) right[1],
                stride = in(reg) 64usize,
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
    let mut row_bytes = [0; 16];
    let mut rows = [0; 16];
    let mut tile = 0;
    while tile < 8 {
        row_bytes[tile] = 64;
        rows[tile] = 16;
        tile += 1;
    }
    Config { palette: 1, start_row: 0, reserved: [0; 14], row_bytes, rows }
};
