//! Ownership of the driver's objects: streams, events, graphs and pinned memory.

use std::sync::Arc;

use super::calls::DriverError;
use super::context::Context;

/// An object of the driver. Destroyed when dropped.
///
/// The last release of a context destroys everything in it. A handle therefore keeps its context,
/// and values may be dropped in any order and on any thread.
#[derive(Debug)]
pub(super) struct Handle<T> {
    raw: *mut T,
    destroy: Destructor<T>,
    context: Arc<Context>,
}

type Destructor<T> = unsafe fn(*mut T) -> Result<(), DriverError>;

// SAFETY: the driver accepts its objects from any thread.
unsafe impl<T> Send for Handle<T> {}
// SAFETY: this only shares the pointer. The driver's functions for streams and events are
// thread-safe, and `Gpu` keeps its graphs and pinned memory behind mutexes.
unsafe impl<T> Sync for Handle<T> {}

impl<T> Handle<T> {
    /// Takes ownership of `raw`.
    ///
    /// # Safety
    /// `raw` must be a live object of `context` with no other owner, and `destroy` its destructor.
    pub unsafe fn new(context: &Arc<Context>, raw: *mut T, destroy: Destructor<T>) -> Self {
        Self { raw, destroy, context: context.clone() }
    }

    pub fn raw(&self) -> *mut T {
        self.raw
    }

    pub fn context(&self) -> &Arc<Context> {
        &self.context
    }
}

impl<T> Drop for Handle<T> {
    fn drop(&mut self) {
        // Both calls fail only if the device has failed, which was already reported.
        let _ = self.context.bind();
        // SAFETY: the contract of `new`; the object is not used again.
        let _ = unsafe { (self.destroy)(self.raw) };
    }
}
