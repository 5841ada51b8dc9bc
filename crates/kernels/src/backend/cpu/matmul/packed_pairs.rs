//! A few rows times a packed weight, using `vdpbf16ps` directly on the packed words.
//!
//! Each panel is loaded once and reused by every row tile. All tiles prefetch the next panel, which
//! keeps the memory bus busy.

use super::chain::ChainKind;
use super::kernel::{Factors, Outputs, tile};
use super::pack::Operand;
use super::packed::{Panels, WIDTH};
use super::pairs::{Pairs, VdpBf16Token};
use super::prefetch::{Prefetcher, TURN_WORDS};
use crate::backend::cpu::scratch::{LINE, Scratch};
use crate::backend::cpu::shared_matrix::SharedMatrix;

/// Computes all of `out` on the current rayon pool. `inp` has as many rows, and neither is empty.
pub(super) fn multiply_rows(
    token: VdpBf16Token,
    weight: Panels<'_>,
    inp: &[f32],
    out: &SharedMatrix<'_>,
) {
    let (k, depth) = (inp.len() / out.rows(), weight.depth);
    let stride = depth.next_multiple_of(LINE) + LINE;
    let len = out.rows().next_multiple_of(HEIGHT) * stride;
    let mut scratch = Scratch::take(len);
    let rows = &mut scratch.elements()[..len];
    // Subnormals do not slow this instruction, so padding rows may hold anything.
    Operand::lines_by_k(inp, [out.rows(), k], k).pack_rows(ChainKind::Pairs(token), rows, stride);
    weight.for_each_task(|words, first| {
        // SAFETY: the token proves that the features are available, and tasks have different
        // columns.
        unsafe { multiply(rows, stride, words.chunks_exact(depth * WIDTH), first, out) }
    });
}

/// # Safety
/// No other thread has the columns of `panels`, which begin with `first`. `rows` has whole tiles,
/// with a word for each line of a panel.
#[target_feature(enable = "avx2,fma,avx512f,avx512bw,avx512dq,avx512vl,avx512bf16")]
unsafe fn multiply(
    rows: &[f32],
    a_row: usize,
    panels: std::slice::ChunksExact<'_, u32>,
    first: usize,
    out: &SharedMatrix<'_>,
) {
    for (panel, first) in panels.zip((first..).step_by(WIDTH)) {
        let (b, words) = (panel.as_ptr().cast::<f32>(), panel.len() / WIDTH);
        let ahead = if out.rows() > HEIGHT { panel.len() } else { AHEAD };
        let turns = out.rows().div_ceil(HEIGHT) * (words / TURN_WORDS);
        let next = &mut Prefetcher::new(b.wrapping_add(ahead), [1, panel.len()], 0, turns);
        for row in (0..out.rows()).step_by(HEIGHT) {
            let a = rows[row * a_row..].as_ptr();
            let factors = Factors { words, a, a_row, a_k: 1, b, b_k: WIDTH };
            let (rows, columns) = (HEIGHT.min(out.rows() - row), WIDTH.min(out.width() - first));
            let at = out.tile((row, rows), (first, columns));
            let out = Outputs { at, stride: out.width(), rows, columns, load: false };
            // SAFETY: by this function's contract.
            unsafe {
                match rows {
                    ..=4 => tile::<Pairs, 4>(factors, out, next),
                    _ => tile::<Pairs, HEIGHT>(factors, out, next),
                }
            }
        }
    }
}

/// Rows of a tile.
const HEIGHT: usize = 8;
/// How many words ahead a single tile prefetches.
const AHEAD: usize = 1024;
