//! The calls of MPI that the owner thread makes. Tests replace the library by a fake.

use std::ffi::c_int;

use super::error::MpiError;

/// An MPI library that this thread has initialized. No other thread uses it. Errors contain the
/// library's own text.
pub trait Calls: Sized {
    /// A transfer that is running.
    type Pending;

    /// Loads the library and initializes it.
    fn start() -> Result<Self, MpiError>;
    /// Its name, for logs: `Open MPI 4.1.4 (libmpi.so.40)`.
    fn describe(&self) -> String;
    /// This process' rank in the world.
    fn rank(&self) -> Result<usize, MpiError>;
    /// Number of processes in the world.
    fn size(&self) -> Result<usize, MpiError>;
    /// The largest allowed tag.
    fn largest_tag(&self) -> Result<c_int, MpiError>;
    /// Starts to send `len` bytes from `at` to rank `to`.
    ///
    /// # Safety
    /// The bytes are neither moved nor changed until `test` reports the end.
    unsafe fn send(
        &self,
        at: *const u8,
        len: c_int,
        to: c_int,
        tag: c_int,
    ) -> Result<Self::Pending, MpiError>;
    /// Starts to receive up to `len` bytes to `at` from rank `from`.
    ///
    /// # Safety
    /// The bytes are neither moved, read nor written until `test` reports the end.
    unsafe fn receive(
        &self,
        at: *mut u8,
        len: c_int,
        from: c_int,
        tag: c_int,
    ) -> Result<Self::Pending, MpiError>;
    /// Lets the library make progress. Returns the number of received bytes when the transfer has
    /// ended (any number for a send). Must not be called again after that.
    fn test(&self, pending: &mut Self::Pending) -> Result<Option<usize>, MpiError>;
    /// Ends MPI in this process. All ranks must call it.
    fn finalize(&self) -> Result<(), MpiError>;
    /// A function that aborts the job. Other threads may call it if the owner thread hangs.
    fn aborter(&self) -> Box<dyn Fn(c_int) + Send + Sync>;
}
