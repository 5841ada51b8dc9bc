//! Reusable scratch memory. Only its capacity persists between kernels.

use crate::tensor::HostBuffer;

/// Thread-local memory for packed operands and tiles, reused across kernels.
pub(super) struct Scratch(Option<HostBuffer>);

impl Scratch {
    /// At least `elements` elements, with undefined values.
    pub fn take(elements: usize) -> Self {
        let size_bytes = elements * size_of::<f32>();
        let kept = KEPT.with_borrow_mut(|kept| {
            let fits = kept.iter().position(|b| b.bytes().len() >= size_bytes);
            fits.or(kept.len().checked_sub(1)).map(|i| kept.swap_remove(i))
        });
        match kept.filter(|b| b.bytes().len() >= size_bytes) {
            Some(buffer) => Self(Some(buffer)),
            None => Self(Some(HostBuffer::zeroed(size_bytes))),
        }
    }

    pub fn elements(&mut self) -> &mut [f32] {
        self.0.as_mut().map_or(&mut [], |b| bytemuck::cast_slice_mut(b.bytes_mut()))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        KEPT.with_borrow_mut(|kept| kept.extend(self.0.take()));
    }
}

/// Working memory of this thread, divided into several arrays.
#[derive(Default)]
pub(super) struct ScratchArrays(Option<Scratch>);

impl ScratchArrays {
    /// One cache-line-aligned array of unspecified values for each entry of `sizes`.
    pub fn split<const N: usize>(&mut self, sizes: [usize; N]) -> [&mut [f32]; N] {
        let whole = |size: usize| size.next_multiple_of(LINE);
        let scratch = Scratch::take(sizes.into_iter().map(whole).sum());
        let mut rest = self.0.insert(scratch).elements();
        sizes.map(|size| {
            let (array, tail) = std::mem::take(&mut rest).split_at_mut(whole(size));
            rest = tail;
            &mut array[..size]
        })
    }
}

/// Elements of a cache line, and of the widest vector.
pub(super) const LINE: usize = 16;

thread_local! {
    static KEPT: std::cell::RefCell<Vec<HostBuffer>> =
        const { std::cell::RefCell::new(Vec::new()) };
}
