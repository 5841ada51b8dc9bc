//! Splits row-independent operations into tasks. This does not affect results.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use rayon::prelude::*;

use super::Cpu;
use super::activation::Activation;
use super::lanes::Lanes;

impl Cpu {
    /// Number of rows in one task, at least 1. There are `rows` rows of `row_elements` elements.
    ///
    /// Each thread gets several tasks for load balance, but no task is so small that scheduling it
    /// costs more than running it.
    pub(super) fn rows_per_task(&self, rows: usize, row_elements: usize) -> usize {
        let threads = self.threads();
        let worthwhile = (rows * row_elements / MIN_TASK_ELEMENTS).max(1);
        let tasks = if threads == 1 { 1 } else { worthwhile.min(TASKS_PER_THREAD * threads) };
        rows.div_ceil(tasks).max(1)
    }

    /// Runs `task` on every item. If all items together have at most [`SMALL_ELEMENTS`] elements,
    /// it runs on the calling thread, else on the pool.
    pub(super) fn for_each<T: Send>(
        &self,
        elements: usize,
        items: impl Iterator<Item = T>,
        task: impl Fn(T) + Send + Sync,
    ) {
        if elements <= SMALL_ELEMENTS {
            items.for_each(task);
        } else {
            let items: Vec<_> = items.map(|item| Mutex::new(Some(item))).collect();
            let take = |i: usize| items[i].lock().ok().and_then(|mut item| item.take());
            let task = |i| task(take(i).expect("each index runs once"));
            self.parallel_for(items.len(), &task);
        }
    }

    /// Runs `task` for each index below `count`, on the pool. A free thread takes the lowest index
    /// that is left, so long tasks should come first.
    ///
    /// It is not generic, so that rayon's scheduler is compiled once instead of for each kernel.
    pub(super) fn parallel_for(&self, count: usize, task: &(dyn Fn(usize) + Sync)) {
        if self.pool.is_none() {
            let _span = tracing::trace_span!("parallel_for", count).entered();
            return (0..count).for_each(task);
        }
        let next = AtomicUsize::new(0);
        let panics = Mutex::new(Vec::new());
        let work = |_| {
            let indices = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            let run_tasks = || indices.take_while(|&index| index < count).for_each(task);
            if let Err(panic) = catch_unwind(AssertUnwindSafe(run_tasks)) {
                panics.lock().unwrap_or_else(PoisonError::into_inner).push(panic);
                // Other tasks may be waiting for this one's term of an `OrderedSum`.
                self.panicked_tasks.fetch_add(1, Ordering::Relaxed);
            }
        };
        let workers = (0..count.min(self.threads())).into_par_iter().with_max_len(1);
        self.run(|| workers.for_each(work));
        let mut panics = panics.into_inner().unwrap_or_else(PoisonError::into_inner);
        if !panics.is_empty() {
            self.panicked_tasks.fetch_sub(panics.len(), Ordering::Relaxed);
            resume_unwind(panics.swap_remove(0));
        }
    }
}

/// Whether to use non-temporal stores for `out`, with rows of `row` elements. They need aligned
/// rows, and help when `out` is too large to stay cached until the next operation.
pub(super) fn should_stream<E: Activation>(out: &[E], row: usize) -> bool {
    let aligned = out.as_ptr().addr().is_multiple_of(ALIGN_BYTES);
    let whole = (row * size_of::<E>()).is_multiple_of(ALIGN_BYTES);
    let can = cfg!(target_arch = "x86_64") && E::STREAMS;
    can && aligned && whole && size_of_val(out) >= STREAM_BYTES
}

/// Writes `x` to `dst`. With `STREAM` the store is non-temporal, and [`fence`] must follow.
///
/// # Safety
/// `V`'s instruction set is available; `dst` has space for `V::LEN` elements; with `STREAM` it is
/// aligned to the vector.
#[inline(always)]
pub(super) unsafe fn put<V: Lanes, const STREAM: bool>(x: V, dst: *mut f32) {
    // SAFETY: by this function's contract.
    unsafe { if STREAM { x.stream(dst) } else { x.store(dst) } }
}

/// Completes streamed stores before another thread is notified.
#[inline(always)]
pub(super) fn fence(streamed: bool) {
    #[cfg(target_arch = "x86_64")]
    if streamed {
        // SAFETY: part of SSE, which every x86-64 has.
        unsafe { std::arch::x86_64::_mm_sfence() };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = streamed;
}

/// Up to this size, waking another thread costs more than it saves.
pub(super) const SMALL_ELEMENTS: usize = 16 << 10;
const MIN_TASK_ELEMENTS: usize = 8 << 10;
const TASKS_PER_THREAD: usize = 4;
/// Smaller outputs stay in the caches.
const STREAM_BYTES: usize = 32 << 20;
/// Size of the widest vector.
const ALIGN_BYTES: usize = 64;
