//! Reusable scratch memory. Only its capacity persists between kernels.

use std::sync::{Arc, Mutex, PoisonError};

use super::Cpu;
use crate::tensor::HostBuffer;

/// Memory for packed operands and tiles, reused across kernels.
pub(super) struct Scratch {
    buffer: Option<HostBuffer>,
    /// Where the buffer returns. `None` if it stays with this thread.
    home: Option<SharedScratch>,
}

/// The buffers that a backend keeps for operands that all its threads share. Any thread may start
/// an operation, so if threads kept these, each would end up with a copy.
pub(super) type SharedScratch = Arc<Mutex<Vec<HostBuffer>>>;

impl Scratch {
    /// At least `elements` elements of this thread, with undefined values.
    pub fn take(elements: usize) -> Self {
        Self { buffer: Some(KEPT.with_borrow_mut(|kept| reuse(kept, elements))), home: None }
    }

    /// Like [`Self::take`], for memory that all threads of `cpu` work on.
    pub fn take_shared(cpu: &Cpu, elements: usize) -> Self {
        let mut kept = cpu.shared_scratch.lock().unwrap_or_else(PoisonError::into_inner);
        Self { buffer: Some(reuse(&mut kept, elements)), home: Some(cpu.shared_scratch.clone()) }
    }

    pub fn elements(&mut self) -> &mut [f32] {
        self.buffer.as_mut().map_or(&mut [], |b| bytemuck::cast_slice_mut(b.bytes_mut()))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let buffer = self.buffer.take();
        match &self.home {
            Some(home) => home.lock().unwrap_or_else(PoisonError::into_inner).extend(buffer),
            None => KEPT.with_borrow_mut(|kept| kept.extend(buffer)),
        }
    }
}

/// Takes a buffer of at least `elements` from `kept`. If all are smaller, it replaces the last.
fn reuse(kept: &mut Vec<HostBuffer>, elements: usize) -> HostBuffer {
    let size_bytes = elements * size_of::<f32>();
    let fits = |buffer: &HostBuffer| buffer.bytes().len() >= size_bytes;
    let index = kept.iter().position(fits).or(kept.len().checked_sub(1));
    let buffer = index.map(|i| kept.swap_remove(i)).filter(fits);
    buffer.unwrap_or_else(|| HostBuffer::zeroed(size_bytes))
}

/// Working memory of this thread, divided into several arrays.
#[derive(Default)]
pub(super) struct ScratchArrays(Option<Scratch>);

impl ScratchArrays {
    /// One cache-line-aligned array of unspecified values for each entry of `sizes`.
    pub fn split<const N: usize>(&mut self, sizes: [usize; N]) -> [&mut [f32]; N] {
        let scratch = Scratch::take(words_of_arrays(sizes));
        split_arrays(self.0.insert(scratch).elements(), sizes)
    }
}

/// The words that [`split_arrays`] needs.
pub(super) fn words_of_arrays<const N: usize>(sizes: [usize; N]) -> usize {
    sizes.into_iter().map(|size| size.next_multiple_of(LINE)).sum()
}

/// Divides `words` into an array for each entry of `sizes`, each at a multiple of a cache line.
pub(super) fn split_arrays<const N: usize>(
    mut words: &mut [f32],
    sizes: [usize; N],
) -> [&mut [f32]; N] {
    sizes.map(|size| {
        let (array, rest) = std::mem::take(&mut words).split_at_mut(size.next_multiple_of(LINE));
        words = rest;
        &mut array[..size]
    })
}

/// Elements of a cache line, and of the widest vector.
pub(super) const LINE: usize = 16;

thread_local! {
    static KEPT: std::cell::RefCell<Vec<HostBuffer>> =
        const { std::cell::RefCell::new(Vec::new()) };
}
