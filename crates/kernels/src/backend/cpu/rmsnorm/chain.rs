//! Gradients of RMSNorm in f32. Each array is read from memory only once.
//!
//! `dweight` is a single chain over all rows, so threads cannot sum rows independently. They form a
//! pipeline instead: each takes the next block of rows and, while it is in cache, extends the
//! chains of one column range after another, each as soon as the previous block has finished it.
//! Threads share only the running sums.

use super::NormElement;
use super::backward::{Rows, input_gradients};
use crate::backend::cpu::Cpu;
use crate::backend::cpu::activation::Activation;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::at_level;
use crate::backend::cpu::ordered_sum::OrderedSum;

/// Gradients of `rows`. There is at least one row.
pub(super) fn backward(cpu: &Cpu, dweight: &mut [f32], rows: Rows<'_, f32, f32>) {
    let n = rows.rstd.len();
    let c = rows.weight.len();
    let level = cpu.level();
    let sums: Vec<_> = dweight.chunks_mut(COLUMNS).map(OrderedSum::new).collect();
    let blocks = rows.blocks(rows_per_block(n, c, cpu.threads())).enumerate();
    cpu.for_each(4 * n * c, blocks, |(block, mut rows)| {
        let rows = &mut rows;
        at_level!(level, input_gradients<S: Activation, E: NormElement>(
            rows: &mut Rows<'_, S, E>
        ));
        let rows = &*rows;
        for (i, sum) in sums.iter().enumerate() {
            let first = i * COLUMNS;
            sum.extend(cpu, block, &mut |dweight| {
                at_level!(
                    level,
                    weight_gradients(dweight: &mut [f32], first: usize, rows: &Rows<'_, f32, f32>)
                );
            });
        }
    });
}

/// Rows in a block. Its inputs fit the L2 cache, and every thread gets several blocks.
fn rows_per_block(n: usize, c: usize, threads: usize) -> usize {
    let share = if threads == 1 { n } else { n.div_ceil(4 * threads) };
    share.min(BLOCK_ELEMENTS / c).max(1)
}

/// Continues the chains of the columns `first..first + dweight.len()` over `rows`.
///
/// # Safety
/// `V`'s instruction set is available.
#[inline(always)]
unsafe fn weight_gradients<V: Lanes>(dweight: &mut [f32], first: usize, rows: &Rows<'_, f32, f32>) {
    let c = rows.weight.len();
    let len = dweight.len();
    assert!(first + len <= c);
    assert!(rows.dout.len() == rows.rstd.len() * c && rows.inp.len() == rows.dout.len());
    let dweight = dweight.as_mut_ptr();
    // SAFETY: columns stay below `first + len`, hence below `c`, in each of the rows; the rest is
    // this function's contract.
    unsafe {
        let dout = rows.dout.as_ptr().add(first);
        let inp = rows.inp.as_ptr().add(first);
        let mut i = 0;
        while i + UNROLL * V::LEN <= len {
            let mut sums = [V::splat(0.0); UNROLL];
            for (k, sum) in sums.iter_mut().enumerate() {
                *sum = V::load(dweight.add(i + k * V::LEN));
            }
            for (n, &rstd) in rows.rstd.iter().enumerate() {
                let rstd = V::splat(rstd);
                for (k, sum) in sums.iter_mut().enumerate() {
                    let at = n * c + i + k * V::LEN;
                    let x = V::load(inp.add(at)).mul(rstd);
                    *sum = V::load(dout.add(at)).fma(x, *sum);
                }
            }
            for (k, sum) in sums.into_iter().enumerate() {
                sum.store(dweight.add(i + k * V::LEN));
            }
            i += UNROLL * V::LEN;
        }
        while i < len {
            let count = V::LEN.min(len - i);
            let mut sum = V::load_first(dweight.add(i), count);
            for (n, &rstd) in rows.rstd.iter().enumerate() {
                let x = V::load_first(inp.add(n * c + i), count).mul(V::splat(rstd));
                sum = V::load_first(dout.add(n * c + i), count).fma(x, sum);
            }
            sum.store_first(dweight.add(i), count);
            i += count;
        }
    }
}

/// Columns whose sums are passed on together: whole cache lines, and one tile of registers.
const COLUMNS: usize = 128;
/// Number of registers in a tile.
const UNROLL: usize = 8;
/// Elements of each of the two inputs in a block (256 KiB each).
const BLOCK_ELEMENTS: usize = 64 << 10;
