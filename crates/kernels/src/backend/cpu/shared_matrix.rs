//! A matrix that several threads write at once. Each thread writes its own part.

use std::marker::PhantomData;

/// A matrix of which each thread writes its own columns.
pub(super) struct SharedMatrix<'a, E = f32> {
    data: *mut E,
    len: usize,
    width: usize,
    _owner: PhantomData<&'a mut [E]>,
}

// SAFETY: `row` and `tile` give disjoint parts, by their contracts.
unsafe impl<E: Send> Sync for SharedMatrix<'_, E> {}
// SAFETY: the slice behind it may move between threads.
unsafe impl<E: Send> Send for SharedMatrix<'_, E> {}

impl<'a, E> SharedMatrix<'a, E> {
    /// Wraps `data`, with rows of `width` elements.
    pub fn new(data: &'a mut [E], width: usize) -> Self {
        Self { data: data.as_mut_ptr(), len: data.len(), width, _owner: PhantomData }
    }

    /// Row stride.
    #[inline]
    pub fn width(&self) -> usize {
        self.width
    }

    /// Number of complete rows.
    pub fn rows(&self) -> usize {
        self.len.checked_div(self.width).unwrap_or(0)
    }

    /// Columns `first..first + count` of `row`.
    ///
    /// # Safety
    /// No other thread has any of these columns of the row at the same time.
    #[allow(clippy::mut_from_ref, reason = "disjointness is the contract")]
    #[inline]
    pub unsafe fn row(&self, row: usize, first: usize, count: usize) -> &mut [E] {
        let start = row * self.width + first;
        assert!(first + count <= self.width && start + count <= self.len, "columns");
        // SAFETY: the line above checks that it is within the slice; unshared by this function's
        // contract.
        unsafe { std::slice::from_raw_parts_mut(self.data.add(start), count) }
    }

    /// The first element of a tile of `rows` by `columns`. Its rows are [`Self::width`] apart.
    ///
    /// The caller may use the tile while no other thread uses any of its elements.
    #[inline]
    pub fn tile(&self, (row, rows): (usize, usize), (first, columns): (usize, usize)) -> *mut E {
        let start = row * self.width + first;
        let last = (row + rows.max(1) - 1) * self.width + first + columns;
        assert!(first + columns <= self.width && last <= self.len, "tile");
        // SAFETY: the line above checks that it is within the slice.
        unsafe { self.data.add(start) }
    }
}
