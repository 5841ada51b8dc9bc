//! Checks that cudarc can use this machine's libnccl, because cudarc panics if it cannot.

use std::error::Error as _;
use std::ffi::{CStr, c_char, c_int};
use std::{fmt, ptr};

use cudarc::nccl::sys::{self, ncclComm_t, ncclResult_t};

use super::calls::{CUDARC, Calls, SYMBOLS};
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
    /// Loads libnccl and checks its version and its symbols, without initializing CUDA.
    pub fn load() -> Result<Self, Error> {
        // SAFETY: the library's constructors run, as they would if the program were linked with it.
        let opened = unsafe { libloading::Library::new(FILE_NAME) };
        let _opened = opened.map_err(|error| Error::NotFound {
            cause: error.source().unwrap_or(&error).to_string(),
        })?;
        // SAFETY: cudarc tries the same name first, so it gets the library that is open already.
        let loaded = unsafe { sys::culib() };
        let require = |symbol: &'static str| {
            // SAFETY: the symbol is only looked up, not used.
            let found = unsafe { loaded.get::<*const ()>(symbol) };
            found.map(drop).map_err(|_| Error::MissingSymbol { symbol })
        };
        // The version comes first, because it is the better explanation for a missing symbol.
        require("ncclGetVersion")?;
        let library = Self::from_calls(CUDARC)?;
        SYMBOLS.iter().copied().try_for_each(require)?;
        Ok(library)
    }

    /// Checks the version behind a function table. It calls only `get_version`.
    pub(super) fn from_calls(calls: Calls) -> Result<Self, Error> {
        let mut code = 0;
        // SAFETY: allowed at any time; the result is in scope. A failure leaves the version at 0.
        let _ = unsafe { (calls.get_version)(&mut code) };
        let version = Version::from_code(code);
        if version < OLDEST {
            return Err(Error::TooOld { version });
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

/// The name by which cudarc loads the library. It never tries `libnccl.so.2`.
pub(super) const FILE_NAME: &str = "libnccl.so";
/// The first version in which all calls used here are non-blocking.
pub(super) const OLDEST: Version = Version(2, 18, 0);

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

    /// Otherwise cudarc would panic on a library that [`Library::load`] has found.
    #[test]
    #[cfg(target_os = "linux")]
    fn cudarc_tries_the_same_file_name_first() {
        assert_eq!(cudarc::get_lib_name_candidates("nccl")[0], FILE_NAME);
    }
}
