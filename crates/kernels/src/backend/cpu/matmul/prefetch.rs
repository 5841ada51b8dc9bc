//! Prefetches the next block to pack while the micro-kernel runs, overlapping loads with FMAs.

use crate::backend::cpu::scratch::LINE;

/// Incrementally prefetches the rows of a submatrix into L2. The default is empty.
#[derive(Clone, Copy, Default)]
pub(in crate::backend::cpu) struct Prefetcher {
    /// Address of the current row. Never dereferenced, so it need not be valid.
    row: usize,
    /// Bytes between rows.
    stride: usize,
    /// Bytes of a row.
    length: usize,
    /// Bytes of the current row already prefetched.
    done: usize,
    rows: usize,
    /// Cache lines in a turn.
    at_once: usize,
}

impl Prefetcher {
    /// Spreads `rows` rows of `length` elements at `first`, `stride` apart, over `turns` calls of
    /// [`Self::advance`]. Any excess is skipped.
    #[inline]
    pub fn new<E>(
        first: *const E,
        [rows, length]: [usize; 2],
        stride: usize,
        turns: usize,
    ) -> Self {
        let [stride, length] = [stride, length].map(|elements| elements * size_of::<E>());
        let at_once = (rows * length.div_ceil(LINE_BYTES)).div_ceil(turns.max(1)).min(MAX_LINES);
        Self { row: first.addr(), stride, length, done: 0, rows, at_once }
    }

    /// Prefetches the next lines: one *turn*.
    #[inline(always)]
    pub fn advance(&mut self) {
        for _ in 0..self.at_once {
            if self.rows == 0 {
                return;
            }
            #[cfg(target_arch = "x86_64")]
            // SAFETY: part of SSE, which every x86-64 has; prefetching is harmless anywhere.
            unsafe {
                use std::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
                _mm_prefetch::<_MM_HINT_T1>(std::ptr::without_provenance(self.row + self.done));
            }
            #[cfg(target_arch = "aarch64")]
            // SAFETY: prefetching is harmless anywhere.
            unsafe {
                let at = self.row + self.done;
                std::arch::asm!("prfm pldl2keep, [{}]", in(reg) at, options(nomem, nostack));
            }
            self.done += LINE_BYTES;
            if self.done >= self.length {
                self.row += self.stride;
                self.done = 0;
                self.rows -= 1;
            }
        }
    }
}

/// Words of k that the kernel computes between two turns.
pub(super) const TURN_WORDS: usize = 16;
const LINE_BYTES: usize = LINE * size_of::<f32>();
/// More lines per turn would stall the kernel's loads.
const MAX_LINES: usize = 32;
