//! Loads libmpi at run time: the build needs no headers, and one binary supports every known ABI.

use std::error::Error;
use std::ffi::{c_char, c_int, c_void};
use std::path::Path;
use std::{env, ptr};

use libloading::os::unix::{Library, RTLD_GLOBAL, RTLD_NOW};
use neuroshard_kernels::backend::dynamic_library::{MissingSymbol, library_calls};

use super::abi::{Abi, Constants, Handle};
use super::calls::{Calls, library_name};
use super::error::{MpiError, read_text};
use super::locate::{LIBRARY_VARIABLE, candidates};

// All handles are passed as `usize`; see abi.rs.
library_calls! {
    pub(super) struct Api in Library;
    init_thread = "MPI_Init_thread": fn(*mut c_int, *mut c_void, c_int, *mut c_int) -> c_int;
    initialized = "MPI_Initialized": fn(*mut c_int) -> c_int;
    finalize = "MPI_Finalize": fn() -> c_int;
    abort = "MPI_Abort": fn(Handle, c_int) -> c_int;
    version_text = "MPI_Get_library_version": fn(*mut c_char, *mut c_int) -> c_int;
    comm_rank = "MPI_Comm_rank": fn(Handle, *mut c_int) -> c_int;
    comm_size = "MPI_Comm_size": fn(Handle, *mut c_int) -> c_int;
    comm_get_attr = "MPI_Comm_get_attr": fn(Handle, c_int, *mut *const c_int, *mut c_int) -> c_int;
    set_errhandler = "MPI_Comm_set_errhandler": fn(Handle, Handle) -> c_int;
    error_string = "MPI_Error_string": fn(c_int, *mut c_char, *mut c_int) -> c_int;
    isend = "MPI_Isend":
        fn(*const c_void, c_int, Handle, c_int, c_int, Handle, *mut Handle) -> c_int;
    irecv = "MPI_Irecv": fn(*mut c_void, c_int, Handle, c_int, c_int, Handle, *mut Handle) -> c_int;
    test = "MPI_Test": fn(*mut Handle, *mut c_int, *mut Status) -> c_int;
    get_count = "MPI_Get_count": fn(*const Status, Handle, *mut c_int) -> c_int;
}

impl Api {
    /// The version of the standard ABI that the library reports.
    pub fn standard_abi_major(library: &Library) -> Option<c_int> {
        type Version = unsafe extern "C" fn(*mut c_int, *mut c_int) -> c_int;
        let mut major = -1;
        let mut minor = -1;
        // SAFETY: the standard (MPI 5, section 20) defines this signature and allows the call at
        // any time; both results are in scope.
        let rc = unsafe {
            let version = library.get::<Version>("MPI_Abi_get_version").ok()?;
            version(&mut major, &mut minor)
        };
        (rc == 0).then_some(major)
    }
}

/// An `MPI_Status`. Its layout depends on the ABI (20 to 32 bytes), so only the library reads it.
#[repr(C, align(16))]
pub(super) struct Status([u64; 16]);

/// Why no MPI library could be loaded.
#[derive(Debug, thiserror::Error)]
pub enum MpiLoadError {
    #[error(
        "no MPI library could be loaded. Load the module or install the package of the MPI \
         whose launcher started this job (Debian: libopenmpi3 or libmpich12), or set \
         {LIBRARY_VARIABLE} to its libmpi.so. Tried:\n  {}",
        .0.join("\n  ")
    )]
    NotFound(Vec<String>),
    #[error("{0} cannot be used: {1}. {LINK_INSTEAD}, or set {LIBRARY_VARIABLE} to another MPI")]
    Unusable(String, MissingSymbol),
    #[error(
        "{0} cannot be used: the ABI of {1} is unknown. {LINK_INSTEAD}, or set {LIBRARY_VARIABLE} \
         to another MPI"
    )]
    UnknownAbi(String, String),
}

/// An MPI library loaded and initialized.
pub struct Loaded {
    api: Api,
    constants: Constants,
    description: String,
}

impl Loaded {
    /// Loads the first library that exists. Does not initialize it.
    fn load() -> Result<Self, MpiLoadError> {
        let mut tried = Vec::new();
        for name in candidates(&|name| env::var(name).ok()) {
            // SAFETY: constructors of an MPI library run here, as they would if the program were
            // linked with it. GLOBAL, because Open MPI's plug-ins look for its symbols.
            match unsafe { Library::open(Some(&name), RTLD_NOW | RTLD_GLOBAL) } {
                Ok(library) => return Self::from_library(library, &name.to_string_lossy()),
                // The loader's own message is the cause of the error.
                Err(error) => tried.push(error.source().unwrap_or(&error).to_string()),
            }
        }
        Err(MpiLoadError::NotFound(tried))
    }

    fn from_library(library: Library, name: &str) -> Result<Self, MpiLoadError> {
        let refuse = |missing| MpiLoadError::Unusable(name.into(), missing);
        // SAFETY: the library has one of MPI's names, or the user named it; it is never unloaded,
        // because `library` is leaked below.
        let api = unsafe { Api::find(&library) }.map_err(refuse)?;
        // SAFETY: allowed before MPI_Init; the buffer exceeds every MPI_MAX_LIBRARY_VERSION_STRING.
        let version = read_text(|text, len| unsafe { (api.version_text)(text, len) });
        let version = version.unwrap_or_else(|| "an unnamed MPI".into());
        let Some(abi) = Abi::detect(&library, &version) else {
            return Err(MpiLoadError::UnknownAbi(name.into(), library_name(&version)));
        };
        let constants = abi.constants(&library).map_err(refuse)?;
        // An MPI library must not be unloaded, even after Finalize.
        let _: *mut c_void = library.into_raw();
        let file = Path::new(name).file_name().map_or(name.into(), |f| f.to_string_lossy());
        let description = format!("{} ({file}, {abi})", library_name(&version));
        Ok(Self { api, constants, description })
    }

    fn check(&self, rc: c_int) -> Result<(), MpiError> {
        // SAFETY: the buffer is larger than every MPI_MAX_ERROR_STRING (256 to 1024).
        let describe = |text, len| unsafe { (self.api.error_string)(rc, text, len) };
        if rc == 0 { Ok(()) } else { Err(MpiError::from_code(rc, describe)) }
    }

    fn initialize(&self) -> Result<(), MpiError> {
        let mut already = 0;
        // SAFETY: allowed at any time; the result is in scope.
        self.check(unsafe { (self.api.initialized)(&mut already) })?;
        if already != 0 {
            return Err(MpiError::AlreadyStarted);
        }
        let want = self.constants.funneled;
        let mut level = 0;
        // SAFETY: MPI accepts null for both arguments of main; no other thread uses MPI.
        self.check(unsafe {
            (self.api.init_thread)(ptr::null_mut(), ptr::null_mut(), want, &mut level)
        })?;
        // MPI returns errors as codes instead of ending the process.
        // SAFETY: both handles are this ABI's constants.
        self.check(unsafe {
            (self.api.set_errhandler)(self.constants.world, self.constants.errors_return)
        })?;
        if level < want {
            let _ = Calls::finalize(self);
            return Err(MpiError::ThreadLevel(self.description.clone()));
        }
        Ok(())
    }
}

impl Calls for Loaded {
    type Pending = Handle;

    const CHANGE_LIBRARY: &str = "set NEUROSHARD_MPI_LIB to the launcher's libmpi.so";

    fn probe() -> Result<String, MpiError> {
        Ok(Self::load()?.description)
    }

    fn start() -> Result<Self, MpiError> {
        let loaded = Self::load()?;
        loaded.initialize().map_err(|error| MpiError::Init(error.into()))?;
        Ok(loaded)
    }

    fn describe(&self) -> String {
        self.description.clone()
    }

    fn rank(&self) -> Result<usize, MpiError> {
        let mut rank = 0;
        // SAFETY: MPI is initialized (so for all calls below), the result is in scope.
        self.check(unsafe { (self.api.comm_rank)(self.constants.world, &mut rank) })?;
        usize::try_from(rank).map_err(|_| MpiError::Negative(rank))
    }

    fn size(&self) -> Result<usize, MpiError> {
        let mut size = 0;
        // SAFETY: as in `rank`.
        self.check(unsafe { (self.api.comm_size)(self.constants.world, &mut size) })?;
        usize::try_from(size).map_err(|_| MpiError::Negative(size))
    }

    fn largest_tag(&self) -> Result<c_int, MpiError> {
        let mut value = ptr::null();
        let mut found = 0;
        let world = self.constants.world;
        let key = self.constants.tag_bound_key;
        // SAFETY: the value of this attribute is a pointer to an int, which lives as long as MPI.
        self.check(unsafe { (self.api.comm_get_attr)(world, key, &mut value, &mut found) })?;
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
    ) -> Result<Handle, MpiError> {
        let Constants { byte, world, .. } = self.constants;
        let mut request = 0;
        // SAFETY: the caller keeps the bytes in place until the end of the request.
        self.check(unsafe {
            (self.api.isend)(at.cast(), len, byte, to, tag, world, &mut request)
        })?;
        Ok(request)
    }

    unsafe fn receive(
        &self,
        at: *mut u8,
        len: c_int,
        from: c_int,
        tag: c_int,
    ) -> Result<Handle, MpiError> {
        let Constants { byte, world, .. } = self.constants;
        let mut request = 0;
        // SAFETY: the caller keeps the bytes in place, untouched, until the end of the request.
        self.check(unsafe {
            (self.api.irecv)(at.cast(), len, byte, from, tag, world, &mut request)
        })?;
        Ok(request)
    }

    fn test(&self, pending: &mut Handle) -> Result<Option<usize>, MpiError> {
        let mut ended = 0;
        let mut status = Status([0; 16]);
        // SAFETY: a request of this library that has not ended; the status is larger than any
        // ABI's.
        self.check(unsafe { (self.api.test)(pending, &mut ended, &mut status) })?;
        if ended == 0 {
            return Ok(None);
        }
        let mut count = 0;
        // SAFETY: the library filled in the status, or left it empty (a send); it may read both.
        let rc = unsafe { (self.api.get_count)(&status, self.constants.byte, &mut count) };
        self.check(rc)?;
        Ok(Some(usize::try_from(count).unwrap_or(0)))
    }

    fn finalize(&self) -> Result<(), MpiError> {
        // SAFETY: the owner makes no call after this one.
        self.check(unsafe { (self.api.finalize)() })
    }

    fn aborter(&self) -> Box<dyn Fn(c_int) + Send + Sync> {
        let abort = self.api.abort;
        let world = self.constants.world;
        // SAFETY: MPI is initialized. From a thread other than the owner it is the last resort of a
        // process that is about to exit; the tested libraries allow it.
        Box::new(move |code| _ = unsafe { abort(world, code) })
    }
}

/// The remedy for a library that cannot be loaded at run time.
const LINK_INSTEAD: &str = "\
    This MPI needs the cargo feature `mpi`: with its mpicc on the PATH, run \
    `cargo install --locked --path . --features mpi` in NeuroShard's source directory";
