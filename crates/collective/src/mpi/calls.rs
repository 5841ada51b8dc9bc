//! The calls of MPI that the owner thread makes. They are implemented by the run-time loader, by
//! crates/mpi for a linked library, and by a fake for tests.

use std::ffi::c_int;

use super::error::MpiError;

/// An MPI library that this thread has initialized. No other thread uses it. Errors contain the
/// library's own message.
pub trait Calls: Sized {
    /// An in-flight transfer.
    type Pending;

    /// What a user does to get another library, as the end of a sentence.
    const CHANGE_LIBRARY: &str;

    /// The name of the library that [`Self::start`] would use. Does not start MPI.
    fn probe() -> Result<String, MpiError>;
    /// Initializes the library with `MPI_THREAD_FUNNELED` and `MPI_ERRORS_RETURN`.
    fn start() -> Result<Self, MpiError>;
    /// Its name, for logs: `Open MPI 4.1.4 (libmpi.so.40)`.
    fn describe(&self) -> String;
    /// This process' rank in the world.
    fn rank(&self) -> Result<usize, MpiError>;
    /// Number of processes in the world.
    fn size(&self) -> Result<usize, MpiError>;
    /// The largest allowed tag.
    fn largest_tag(&self) -> Result<c_int, MpiError>;
    /// Starts sending `len` bytes from `at` to rank `to`.
    ///
    /// # Safety
    /// The bytes are neither moved nor changed until `test` reports completion.
    unsafe fn send(
        &self,
        at: *const u8,
        len: c_int,
        to: c_int,
        tag: c_int,
    ) -> Result<Self::Pending, MpiError>;
    /// Starts receiving up to `len` bytes to `at` from rank `from`.
    ///
    /// # Safety
    /// The bytes are neither moved, read nor written until `test` reports completion.
    unsafe fn receive(
        &self,
        at: *mut u8,
        len: c_int,
        from: c_int,
        tag: c_int,
    ) -> Result<Self::Pending, MpiError>;
    /// Lets the library make progress. Returns the number of received bytes when the transfer has
    /// completed (any number for a send). Must not be called again after that.
    fn test(&self, pending: &mut Self::Pending) -> Result<Option<usize>, MpiError>;
    /// Finalizes MPI in this process. All ranks must call it.
    fn finalize(&self) -> Result<(), MpiError>;
    /// A function that aborts the job. Other threads may call it if the owner thread hangs.
    fn aborter(&self) -> Box<dyn Fn(c_int) + Send + Sync>;
}

/// `Open MPI v4.1.4` or `MPICH 4.0.2`, from the text of `MPI_Get_library_version`.
pub fn library_name(version: &str) -> String {
    let first = version.split(['\n', ',', '\0']).next().unwrap_or_default();
    let words: Vec<_> = first.split_whitespace().filter(|w| !w.starts_with("Version")).collect();
    words.join(" ")
}
