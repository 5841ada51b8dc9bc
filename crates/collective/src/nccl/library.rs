//! Finds and loads libnccl. cudarc's own loader never tries the name that NVIDIA ships.

use std::error::Error as _;
use std::ffi::{CStr, c_char, c_int};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{env, fmt, fs, mem, ptr};

use cudarc::nccl::sys::{ncclComm_t, ncclResult_t};
use neuroshard_kernels::backend::dynamic_library::search_path_files;

use super::calls::Calls;
use super::error::Error;

/// The loaded NCCL library.
#[derive(Clone)]
pub struct Library {
    pub(super) calls: Calls,
    version: Version,
}

/// A version of NCCL: major, minor, patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u32, pub u32, pub u32);

impl Library {
    /// Loads the system's NCCL, or else the first usable one on `LD_LIBRARY_PATH` or in a Python
    /// environment. Does not initialize CUDA.
    pub fn load() -> Result<Self, Error> {
        let mut outcome = Self::open(Path::new(FILE_NAME));
        for file in search_path_files(FILE_NAME).into_iter().chain(wheel_files()) {
            outcome = outcome.or_else(|earlier| match (Self::open(&file), earlier) {
                // The first library that was found explains the failure.
                (Err(_), earlier @ Error::Unusable { .. })
                | (Err(Error::NotFound { .. }), earlier) => Err(earlier),
                (outcome, _) => outcome,
            });
        }
        outcome
    }

    fn open(file: &Path) -> Result<Self, Error> {
        // SAFETY: the library's constructors run, as they would if the program were linked with it.
        let opened = unsafe { libloading::Library::new(file) };
        // A library that may have started threads must not be unloaded.
        let opened = mem::ManuallyDrop::new(opened.map_err(|error| Error::NotFound {
            cause: error.source().unwrap_or(&error).to_string(),
        })?);
        // SAFETY: the table has the signatures of nccl.h, and the library stays loaded.
        let calls = unsafe { Calls::find(&opened) };
        Self::from_calls(file, calls.map_err(|missing| unusable(file, missing.to_string()))?)
    }

    /// Checks the version behind the function table of `file`.
    pub(super) fn from_calls(file: &Path, calls: Calls) -> Result<Self, Error> {
        let mut code = 0;
        // SAFETY: allowed at any time; the result is in scope. A failure leaves the version at 0.
        let _ = unsafe { (calls.get_version)(&mut code) };
        let version = Version::from_code(code);
        if version < OLDEST {
            return Err(unusable(file, format!("it is version {version}")));
        }
        if CRASHING.contains(&version) {
            let cause = format!("it is version {version}, which can crash at the end of a run");
            return Err(unusable(file, cause));
        }
        Ok(Self { calls, version })
    }

    pub fn version(&self) -> Version {
        self.version
    }

    /// `Ok` for success and for a call that continues in the background.
    pub(super) fn check(
        &self,
        call: &'static str,
        comm: ncclComm_t,
        rc: ncclResult_t,
    ) -> Result<(), Error> {
        rc.result().map(drop).map_err(|_| Error::Call { call, cause: self.error_text(comm, rc) })
    }

    /// NCCL's description of a return code, with its last log message.
    fn error_text(&self, comm: ncclComm_t, rc: ncclResult_t) -> String {
        // SAFETY: any code is allowed; the text is NCCL's and lives as long as the library.
        let meaning = text(unsafe { (self.calls.get_error_string)(rc) });
        // SAFETY: null or a communicator that is not destroyed (`comm` is the caller's); the text
        // is copied before the next call can change it.
        let last = text(unsafe { (self.calls.get_last_error)(comm) });
        let code = rc as u32;
        match last.trim() {
            "" => format!("{meaning} (code {code})"),
            last => format!("{meaning} (code {code}): {last}"),
        }
    }
}

impl fmt::Debug for Library {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NCCL {}", self.version)
    }
}

impl Version {
    /// Decodes 10000 * major + 100 * minor + patch. NCCL before 2.9 uses 1000 * major.
    fn from_code(code: c_int) -> Self {
        match u32::try_from(code).unwrap_or(0) {
            code @ 0..10_000 => Self(code / 1000, code / 100 % 10, code % 100),
            code => Self(code / 10_000, code / 100 % 100, code % 100),
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

fn unusable(file: &Path, cause: String) -> Error {
    Error::Unusable { file: file.to_owned(), cause }
}

/// The files of NVIDIA's wheel, which PyTorch installs, in the Python environments on `PATH`. The
/// active one comes first there, whether it is a virtual environment, conda's or the system's.
fn wheel_files() -> Vec<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut files = Vec::new();
    for bin in env::split_paths(&path).filter(|dir| dir.is_absolute()) {
        let entries = fs::read_dir(bin.with_file_name("lib")).into_iter().flatten().flatten();
        let pythons = entries.filter(|it| it.file_name().to_string_lossy().starts_with("python3"));
        for python in pythons {
            for packages in ["site-packages", "dist-packages"] {
                files.push(python.path().join(packages).join("nvidia/nccl/lib").join(FILE_NAME));
            }
        }
    }
    files.retain(|file| file.exists());
    files
}

fn text(at: *const c_char) -> String {
    if at.is_null() {
        return String::new();
    }
    // SAFETY: not null, and NCCL's strings are NUL-terminated.
    unsafe { CStr::from_ptr(at) }.to_string_lossy().into_owned()
}

/// A device address or a stream's handle, as the pointer that NCCL takes.
pub(super) fn pointer<T>(address: u64) -> *mut T {
    ptr::with_exposed_provenance_mut(address as usize)
}

/// The library's soname. Only development packages also have `libnccl.so`.
const FILE_NAME: &str = "libnccl.so.2";
/// The first version in which all calls used here are non-blocking.
const OLDEST: Version = Version(2, 18, 0);
/// In these versions, every group leaves a pointer to its thread's local storage in the
/// communicator (`group.cc`), which `ncclCommFinalize` follows after that thread has ended.
pub(super) const CRASHING: Range<Version> = Version(2, 23, 0)..Version(2, 26, 0);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_formatted_like_nccl() {
        assert_eq!(Version::from_code(23_203), Version(2, 32, 3));
        assert_eq!(Version::from_code(21_800), Version(2, 18, 0));
        assert_eq!(Version::from_code(2_804), Version(2, 8, 4));
        assert!(Version::from_code(22_907) < Version(2, 30, 0));
        assert_eq!(Version::from_code(23_003).to_string(), "2.30.3");
    }
}
