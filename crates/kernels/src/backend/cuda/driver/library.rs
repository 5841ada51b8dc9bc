//! Finds and loads the driver's library.
//!
//! The CUDA toolkit has a stub for linking, in which every call fails. Its name is `libcuda.so`,
//! which cudarc's loader tries first, and containers often link `libcuda.so.1` to it as well.

use std::ffi::{c_int, c_uint};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use libloading::Library;

use crate::backend::cuda::device::CudaError;
use crate::backend::dynamic_library::{library_calls, search_path_files};

/// The driver, which stays loaded. The first call initializes it.
pub(super) fn driver() -> Result<&'static Library, CudaError> {
    static DRIVER: OnceLock<Result<Library, CudaError>> = OnceLock::new();
    DRIVER.get_or_init(load).as_ref().map_err(Clone::clone)
}

/// The first candidate that is no stub. NCCL gets it too: the loader finds a loaded library by its
/// soname, and the stubs have been unloaded.
fn load() -> Result<Library, CudaError> {
    let mut error = CudaError::NoDriver;
    for file in candidates() {
        if file.starts_with(WSL_DIR) {
            // SAFETY: the system's library, through which its driver reaches Windows.
            std::mem::forget(unsafe { Library::new(file.with_file_name("libdxcore.so")) });
        }
        // SAFETY: the library's constructors run, as they would if the program were linked with it.
        let Ok(library) = (unsafe { Library::new(&file) }) else { continue };
        // SAFETY: the table has the signatures of cuda.h, and is not used after this iteration.
        let Ok(calls) = (unsafe { FirstCalls::find(&library) }) else { continue };
        if !calls.is_stub() {
            return Ok(library);
        }
        error = CudaError::StubDriver;
    }
    Err(error)
}

/// First what a linked program would get, then what a stub may hide, and last the stub's own name.
fn candidates() -> Vec<PathBuf> {
    let mut files = vec![PathBuf::from(SONAME)];
    files.extend(search_path_files(SONAME));
    let multiarch = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    for dir in [&multiarch, "/usr/lib64", "/usr/lib", WSL_DIR] {
        files.push(Path::new(dir).join(SONAME));
    }
    files.push("libcuda.so".into());
    files
}

library_calls! {
    struct FirstCalls in Library;
    get_version = "cuDriverGetVersion": fn(*mut c_int) -> c_int;
    init = "cuInit": fn(c_uint) -> c_int;
}

impl FirstCalls {
    fn is_stub(&self) -> bool {
        let mut version = 0;
        // SAFETY: both calls are allowed at any time, and there is space for one number.
        let codes = unsafe { [(self.get_version)(&mut version), (self.init)(0)] };
        codes.iter().any(|code| STUB_CODES.contains(code))
    }
}

const SONAME: &str = "libcuda.so.1";
/// Where the Windows Subsystem for Linux mounts the libraries of the Windows driver. Not every
/// distribution has it on its search path.
const WSL_DIR: &str = "/usr/lib/wsl/lib";
/// `CUDA_ERROR_STUB_LIBRARY`, and -1, which is no code of a driver.
const STUB_CODES: [c_int; 2] = [34, -1];
