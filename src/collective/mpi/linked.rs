//! MPI linked in by the `mpi` crate (cargo feature `mpi`), for libraries whose binary interface
//! library.rs does not know. The build needs the MPI's headers, its mpicc and libclang.
//!
//! Uses only the crate's foreign functions, because its safe layer drops return codes.

use std::ffi::{c_int, c_void};
use std::mem::MaybeUninit;
use std::ptr;

use ::mpi::ffi;

use super::calls::Calls;
use super::error::{MpiError, read_text};

/// The MPI that the program was built with, initialized.
pub struct Linked;

impl Linked {
    /// The name of the linked library. Does not start MPI: MPI_Get_library_version may be called
    /// before MPI_Init.
    pub fn probe() -> Result<String, MpiError> {
        Ok(Self.describe())
    }

    fn check(rc: c_int) -> Result<(), MpiError> {
        if rc == 0 {
            return Ok(());
        }
        // SAFETY: the buffer is larger than every MPI_MAX_ERROR_STRING.
        Err(MpiError::from_code(rc, |text, len| unsafe { ffi::MPI_Error_string(rc, text, len) }))
    }
}

impl Calls for Linked {
    type Pending = ffi::MPI_Request;

    fn start() -> Result<Self, MpiError> {
        let mut already = 0;
        // SAFETY: allowed at any time; the result is in scope.
        Self::check(unsafe { ffi::MPI_Initialized(&mut already) })?;
        if already != 0 {
            return Err(MpiError::AlreadyStarted);
        }
        let mut level = 0;
        // SAFETY: MPI accepts null for both arguments of main; no other thread uses MPI.
        let (rc, want) = unsafe {
            let want = ffi::RSMPI_THREAD_FUNNELED;
            (ffi::MPI_Init_thread(ptr::null_mut(), ptr::null_mut(), want, &mut level), want)
        };
        Self::check(rc).map_err(|error| MpiError::Init(error.into()))?;
        // MPI returns errors as codes instead of ending the process.
        // SAFETY: MPI is initialized (so for all calls below); the handles are its constants.
        Self::check(unsafe {
            ffi::MPI_Comm_set_errhandler(ffi::RSMPI_COMM_WORLD, ffi::RSMPI_ERRORS_RETURN)
        })?;
        if level < want {
            let _ = Self.finalize();
            return Err(MpiError::ThreadLevel("the linked MPI".into(), level));
        }
        Ok(Self)
    }

    fn describe(&self) -> String {
        // SAFETY: the buffer is larger than every MPI_MAX_LIBRARY_VERSION_STRING.
        let text = read_text(|text, len| unsafe { ffi::MPI_Get_library_version(text, len) });
        let text = text.unwrap_or_else(|| "MPI".into());
        format!("{} (linked in)", text.split([',', '\n']).next().unwrap_or_default())
    }

    fn rank(&self) -> Result<usize, MpiError> {
        let mut rank = 0;
        // SAFETY: the result is in scope.
        Self::check(unsafe { ffi::MPI_Comm_rank(ffi::RSMPI_COMM_WORLD, &mut rank) })?;
        usize::try_from(rank).map_err(|_| MpiError::Negative(rank))
    }

    fn size(&self) -> Result<usize, MpiError> {
        let mut size = 0;
        // SAFETY: the result is in scope.
        Self::check(unsafe { ffi::MPI_Comm_size(ffi::RSMPI_COMM_WORLD, &mut size) })?;
        usize::try_from(size).map_err(|_| MpiError::Negative(size))
    }

    fn largest_tag(&self) -> Result<c_int, MpiError> {
        let (mut value, mut found) = (ptr::null::<c_int>(), 0);
        let (key, at) = (ffi::MPI_TAG_UB as c_int, ptr::from_mut(&mut value).cast::<c_void>());
        // SAFETY: the value of this attribute is a pointer to an int, which lives as long as MPI.
        Self::check(unsafe { ffi::MPI_Comm_get_attr(ffi::RSMPI_COMM_WORLD, key, at, &mut found) })?;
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
        let mut request = MaybeUninit::uninit();
        // SAFETY: the caller keeps the bytes in place until the end of the request.
        Self::check(unsafe {
            let (byte, world) = (ffi::RSMPI_UINT8_T, ffi::RSMPI_COMM_WORLD);
            ffi::MPI_Isend(at.cast(), len, byte, to, tag, world, request.as_mut_ptr())
        })?;
        // SAFETY: written by the successful call.
        Ok(unsafe { request.assume_init() })
    }

    unsafe fn receive(
        &self,
        at: *mut u8,
        len: c_int,
        from: c_int,
        tag: c_int,
    ) -> Result<Self::Pending, MpiError> {
        let mut request = MaybeUninit::uninit();
        // SAFETY: the caller keeps the bytes in place, untouched, until the end of the request.
        Self::check(unsafe {
            let (byte, world) = (ffi::RSMPI_UINT8_T, ffi::RSMPI_COMM_WORLD);
            ffi::MPI_Irecv(at.cast(), len, byte, from, tag, world, request.as_mut_ptr())
        })?;
        // SAFETY: written by the successful call.
        Ok(unsafe { request.assume_init() })
    }

    fn test(&self, pending: &mut Self::Pending) -> Result<Option<usize>, MpiError> {
        let (mut ended, mut status) = (0, MaybeUninit::<ffi::MPI_Status>::zeroed());
        // SAFETY: a request that has not ended; the status is in scope.
        Self::check(unsafe { ffi::MPI_Test(pending, &mut ended, status.as_mut_ptr()) })?;
        if ended == 0 {
            return Ok(None);
        }
        let mut count = 0;
        // SAFETY: the library filled in the status, or left it empty (a send); it may read both.
        Self::check(unsafe {
            ffi::MPI_Get_count(status.as_ptr(), ffi::RSMPI_UINT8_T, &mut count)
        })?;
        Ok(Some(usize::try_from(count).unwrap_or(0)))
    }

    fn all_reduce(&self, data: &mut [f32]) -> Result<(), MpiError> {
        let len = c_int::try_from(data.len()).map_err(|_| MpiError::TooLong)?;
        let mine = data.to_vec();
        // MPI_IN_PLACE is a macro that the crate does not have, so the data is copied.
        // SAFETY: `len` floats lie in both places for the time of this blocking call.
        Self::check(unsafe {
            let (float, sum, world) = (ffi::RSMPI_FLOAT, ffi::RSMPI_SUM, ffi::RSMPI_COMM_WORLD);
            let (from, to) = (mine.as_ptr().cast(), data.as_mut_ptr().cast());
            ffi::MPI_Allreduce(from, to, len, float, sum, world)
        })
    }

    fn finalize(&self) -> Result<(), MpiError> {
        // SAFETY: the owner makes no call after this one.
        Self::check(unsafe { ffi::MPI_Finalize() })
    }

    fn aborter(&self) -> Box<dyn Fn(c_int) + Send + Sync> {
        // SAFETY: MPI is initialized. From another thread than the owner it is the last resort of a
        // process that is about to end; the libraries tried allow it.
        Box::new(|code| _ = unsafe { ffi::MPI_Abort(ffi::RSMPI_COMM_WORLD, code) })
    }
}
