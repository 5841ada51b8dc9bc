//! Gradients of RMSNorm in f32. Each array is read from memory only once.
//!
//! `dweight` is a single chain over all rows, so threads cannot sum rows independently. They form a
//! pipeline instead: each takes the next block of rows and, while it is in cache, extends the
//! chains of one column range after another, each as soon as the previous block has finished it.
//! Threads share only the running sums.

use std::iter::Enumerate;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use super::NormElement;
use super::backward::{Rows, input_gradients};
use crate::backend::cpu::Cpu;
use crate::backend::cpu::activation::Activation;
use crate::backend::cpu::lanes::Lanes;
use crate::backend::cpu::level::{SimdLevel, at_level};
use crate::backend::cpu::split::SMALL_ELEMENTS;

/// Gradients of `rows`. There is at least one row.
pub(super) fn backward(cpu: &Cpu, dweight: &mut [f32], rows: Rows<'_, f32, f32>) {
    let n = rows.rstd.len();
    let c = rows.weight.len();
    let level = cpu.level();
    let threads = cpu.threads();
    let block = rows_per_block(n, c, threads);
    let chain = Chain::new(dweight, rows.blocks(block));
    if 4 * n * c <= SMALL_ELEMENTS {
        chain.work(level);
    } else {
        cpu.parallel_for(threads.min(n.div_ceil(block)), &|_| chain.work(level));
    }
}

/// All rows in blocks, and the sums in `dweight` that pass through them.
struct Chain<'a, I> {
    blocks: Mutex<Enumerate<I>>,
    columns: Vec<Columns<'a>>,
}

struct Columns<'a> {
    /// The running sums. The lock is uncontended, because `turn` selects their only user.
    dweight: Mutex<&'a mut [f32]>,
    /// How many blocks have finished.
    turn: AtomicUsize,
}

impl<'a, I: Iterator<Item = Rows<'a, f32, f32>> + Send> Chain<'a, I> {
    /// `blocks` are in ascending order of rows.
    pub fn new(dweight: &'a mut [f32], blocks: I) -> Self {
        let columns = dweight.chunks_mut(COLUMNS);
        let columns = columns
            .map(|part| Columns { dweight: Mutex::new(part), turn: AtomicUsize::new(0) })
            .collect();
        Self { blocks: Mutex::new(blocks.enumerate()), columns }
    }

    /// Takes blocks until there are none left. Any number of threads may call this at once.
    ///
    /// There is no deadlock: a thread waits only for threads with earlier blocks, so the thread
    /// with the first unfinished block never waits.
    pub fn work(&self, level: SimdLevel) {
        loop {
            let next = self.blocks.lock().unwrap_or_else(PoisonError::into_inner).next();
            let Some((block, mut rows)) = next else { return };
            let rows = &mut rows;
            at_level!(level, input_gradients<S: Activation, E: NormElement>(
                rows: &mut Rows<'_, S, E>
            ));
            for (i, columns) in self.columns.iter().enumerate() {
                let mut tries = 0;
                while columns.turn.load(Ordering::Acquire) != block {
                    tries += 1;
                    if tries < SPINS { std::hint::spin_loop() } else { std::thread::yield_now() }
                }
                let mut part = columns.dweight.lock().unwrap_or_else(PoisonError::into_inner);
                let dweight = &mut **part;
                let first = i * COLUMNS;
                let rows = &*rows;
                at_level!(level, weight_gradients(
                    dweight: &mut [f32], first: usize, rows: &Rows<'_, f32, f32>
                ));
                drop(part);
                columns.turn.store(block + 1, Ordering::Release);
            }
        }
    }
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
/// Spins before a thread yields.
const SPINS: u32 = 1 << 10;
