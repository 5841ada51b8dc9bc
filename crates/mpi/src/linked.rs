//! MPI's calls through rsmpi.
//!
//! rsmpi's safe transfers discard MPI's return codes, and tie each request to a scope. A failed
//! transfer must be reported here, so transfers use the `ffi` layer of the same crate.

use std::ffi::c_int;
use std::mem::{self, MaybeUninit};
use std::ptr;

use mpi::topology::{Communicator, SimpleCommunicator};
use mpi::traits::{AsRaw, Equivalence};
use mpi::{Threading, environment, ffi};
use neuroshard_collective::mpi::{Calls, MpiBinding, MpiError, library_name};

/// The binding to the MPI library that this program was linked with.
pub const LINKED: MpiBinding =
    MpiBinding::new::<Linked>("linked when the program was built, with the cargo feature `mpi`");

/// The linked library, which this thread has initialized.
struct Linked {
    world: SimpleCommunicator,
}

impl Calls for Linked {
    type Pending = ffi::MPI_Request;

    const CHANGE_LIBRARY: &str = "build the program again with MPICC set to the launcher's mpicc";

    fn probe() -> Result<String, MpiError> {
        Ok(describe())
    }

    fn start() -> Result<Self, MpiError> {
        let (universe, level) =
            mpi::initialize_with_threading(Threading::Funneled).ok_or(MpiError::AlreadyStarted)?;
        let linked = Self { world: universe.world() };
        // Dropping it would finalize MPI, which waits for all ranks, even after a failure.
        mem::forget(universe);
        // SAFETY: MPI is initialized, and both handles are its constants.
        check(unsafe {
            ffi::MPI_Comm_set_errhandler(linked.world.as_raw(), ffi::RSMPI_ERRORS_RETURN)
        })?;
        if level < Threading::Funneled {
            let _ = linked.finalize();
            return Err(MpiError::ThreadLevel(describe()));
        }
        Ok(linked)
    }

    fn describe(&self) -> String {
        describe()
    }

    fn rank(&self) -> Result<usize, MpiError> {
        let rank = self.world.rank();
        usize::try_from(rank).map_err(|_| MpiError::Negative(rank))
    }

    fn size(&self) -> Result<usize, MpiError> {
        let size = self.world.size();
        usize::try_from(size).map_err(|_| MpiError::Negative(size))
    }

    fn largest_tag(&self) -> Result<c_int, MpiError> {
        let mut value: *const c_int = ptr::null();
        let mut found = 0;
        let key = ffi::MPI_TAG_UB as c_int;
        // SAFETY: the value of this attribute is a pointer to an int, which lives as long as MPI.
        check(unsafe {
            ffi::MPI_Comm_get_attr(self.world.as_raw(), key, (&raw mut value).cast(), &mut found)
        })?;
        if found == 0 || value.is_null() {
            return Err(MpiError::NoTagBound);
        }
        // SAFETY: found and not null; see above.
        Ok(unsafe { *value })
    }

    unsafe fn send(
        &self,
        at: *const u8,
        len: c_int,
        to: c_int,
        tag: c_int,
    ) -> Result<Self::Pending, MpiError> {
        let world = self.world.as_raw();
        // SAFETY: the caller keeps the bytes in place until the end of the request.
        start_request(|request| unsafe {
            ffi::MPI_Isend(at.cast(), len, byte_type(), to, tag, world, request)
        })
    }

    unsafe fn receive(
        &self,
        at: *mut u8,
        len: c_int,
        from: c_int,
        tag: c_int,
    ) -> Result<Self::Pending, MpiError> {
        let world = self.world.as_raw();
        // SAFETY: the caller keeps the bytes in place, untouched, until the end of the request.
        start_request(|request| unsafe {
            ffi::MPI_Irecv(at.cast(), len, byte_type(), from, tag, world, request)
        })
    }

    fn test(&self, pending: &mut Self::Pending) -> Result<Option<usize>, MpiError> {
        let mut ended = 0;
        let mut status = MaybeUninit::<ffi::MPI_Status>::zeroed();
        // SAFETY: a request of this library that has not ended; both results are in scope.
        check(unsafe { ffi::MPI_Test(pending, &mut ended, status.as_mut_ptr()) })?;
        if ended == 0 {
            return Ok(None);
        }
        let mut count = 0;
        // SAFETY: the library filled in the status, or left it empty (a send); it may read both.
        check(unsafe { ffi::MPI_Get_count(status.as_ptr(), byte_type(), &mut count) })?;
        Ok(Some(usize::try_from(count).unwrap_or(0)))
    }

    fn finalize(&self) -> Result<(), MpiError> {
        // SAFETY: the owner makes no call after this one.
        check(unsafe { ffi::MPI_Finalize() })
    }

    fn aborter(&self) -> Box<dyn Fn(c_int) + Send + Sync> {
        // SAFETY: MPI is initialized. From a thread other than the owner it is the last resort of a
        // process that is about to exit; the tested libraries allow it.
        Box::new(|code| _ = unsafe { ffi::MPI_Abort(ffi::RSMPI_COMM_WORLD, code) })
    }
}

/// For example `Open MPI v4.1.4 (linked)`. MPI need not be initialized.
fn describe() -> String {
    let version = environment::library_version().unwrap_or_else(|_| "an unnamed MPI".into());
    format!("{} (linked)", library_name(&version))
}

fn byte_type() -> ffi::MPI_Datatype {
    u8::equivalent_datatype().as_raw()
}

/// Returns the request that `call` writes to its argument.
fn start_request(
    call: impl FnOnce(&mut ffi::MPI_Request) -> c_int,
) -> Result<ffi::MPI_Request, MpiError> {
    // SAFETY: this is a constant in rsmpi's C code, which nothing writes to.
    let mut request = unsafe { ffi::RSMPI_REQUEST_NULL };
    check(call(&mut request))?;
    Ok(request)
}

fn check(rc: c_int) -> Result<(), MpiError> {
    // SAFETY: the buffer is larger than every MPI_MAX_ERROR_STRING.
    let describe = |text, len| unsafe { ffi::MPI_Error_string(rc, text, len) };
    if rc == 0 { Ok(()) } else { Err(MpiError::from_code(rc, describe)) }
}
