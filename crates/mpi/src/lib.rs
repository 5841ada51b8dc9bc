//! A binding to the MPI library of the build machine, through the `mpi` crate (rsmpi). It is for
//! sites that link their MPI as usual, and for an MPI whose ABI the run-time loader does not know.
//!
//! It only implements `neuroshard_collective::mpi::Calls`. Timeouts, the order of sums and
//! the handling of failures are those of the run-time loader, so results have the same bits.
//!
//! Without the cargo feature `mpi`, this crate is empty and needs neither MPI nor libclang.

#[cfg(feature = "mpi")]
#[allow(unsafe_code, reason = "MPI's non-blocking calls keep pointers to their buffers")]
mod linked;

#[cfg(feature = "mpi")]
pub use linked::LINKED;
