//! Loads libnccl at run time, so the program builds and runs without CUDA.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::fmt;

use super::calls::{Calls, Comm, IN_PROGRESS, SUCCESS};
use super::error::Error;
pub use crate::backend::dynamic_library::Version;
use crate::backend::dynamic_library::{LibrarySpec, LoadError};

/// The loaded NCCL library.
#[derive(Clone)]
pub struct Library {
    pub(super) calls: Calls,
    version: Version,
    path: String,
}

impl Library {
    /// Loads libnccl and checks its version, without initializing CUDA.
    pub fn load() -> Result<Self, Error> {
        // SAFETY: programs are usually linked with this library. It has the expected name or the
        // user chose it, and signatures have not changed since 2.18.
        let (calls, path) = unsafe { SPEC.load(Calls::find) }?;
        Self::from_calls(calls, path)
    }

    /// Wraps a function table.
    pub(super) fn from_calls(calls: Calls, path: String) -> Result<Self, Error> {
        let mut code = 0;
        // SAFETY: allowed at any time; the result is in scope.
        let rc = unsafe { (calls.get_version)(&mut code) };
        let library = Self { calls, version: Version::from_code(code), path };
        library.check("ncclGetVersion", std::ptr::null_mut(), rc)?;
        if library.version < SPEC.oldest {
            return Err(LoadError::TooOld(&SPEC, library.path, library.version).into());
        }
        Ok(library)
    }

    /// Its version.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Where it was found: a path, or a name that the loader knows.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// `Ok` for success and for a call that continues in the background.
    pub(super) fn check(&self, call: &'static str, comm: Comm, rc: c_int) -> Result<(), Error> {
        if rc == SUCCESS || rc == IN_PROGRESS {
            return Ok(());
        }
        Err(Error::Call { call, cause: self.error_text(comm, rc) })
    }

    /// NCCL's description of a return code, with its last log message.
    fn error_text(&self, comm: Comm, rc: c_int) -> String {
        // SAFETY: any number is allowed; the text is NCCL's and lives as long as the library.
        let meaning = text(unsafe { (self.calls.get_error_string)(rc) });
        // SAFETY: null or a communicator that is not destroyed (`comm` is the caller's); the text
        // is copied before the next call can change it.
        let last = text(unsafe { (self.calls.get_last_error)(comm) });
        match last.trim() {
            "" => format!("{meaning} (code {rc})"),
            last => format!("{meaning} (code {rc}): {last}"),
        }
    }
}

impl fmt::Debug for Library {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NCCL {} ({})", self.version, self.path)
    }
}

fn text(at: *const c_char) -> String {
    if at.is_null() {
        return String::new();
    }
    // SAFETY: not null, and NCCL's texts end with a zero.
    unsafe { CStr::from_ptr(at) }.to_string_lossy().into_owned()
}

/// The address of a pointer that NCCL takes as a handle.
pub(super) fn pointer(address: u64) -> *mut c_void {
    std::ptr::with_exposed_provenance_mut(address as usize)
}

/// Environment variable with the path of libnccl.so.2 or of its directory.
pub const LIBRARY_VARIABLE: &str = "NEUROSHARD_NCCL";
const NAME: &str = "libnccl.so.2";
pub(super) static SPEC: LibrarySpec = LibrarySpec {
    name: "NCCL",
    variable: LIBRARY_VARIABLE,
    files: &[NAME],
    prefixes: &[("NCCL_HOME", "lib"), ("CONDA_PREFIX", "lib")],
    wheels: &["nccl"],
    install: "pip install nvidia-nccl-cu12, or the package libnccl2",
    // The first version in which all calls used here are non-blocking and `Config` has this layout.
    oldest: Version(2, 18, 0),
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_read_as_nccl_writes_them() {
        assert_eq!(Version::from_code(23_203), Version(2, 32, 3));
        assert_eq!(Version::from_code(21_800), Version(2, 18, 0));
        assert_eq!(Version::from_code(2_804), Version(2, 8, 4));
        assert!(Version::from_code(22_907) < Version(2, 30, 0));
        assert_eq!(Version::from_code(23_003).to_string(), "2.30.3");
    }

    #[test]
    fn a_named_library_is_the_only_one_tried() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_string_lossy().into_owned();
        let named = |name: &str| (name == LIBRARY_VARIABLE).then(|| path.clone());
        assert_eq!(SPEC.candidates(&named), [format!("{path}/{NAME}")]);
        let file = |name: &str| (name == LIBRARY_VARIABLE).then(|| "/opt/nccl.so".to_owned());
        assert_eq!(SPEC.candidates(&file), ["/opt/nccl.so"]);
    }

    #[test]
    fn python_packages_are_found_in_a_virtual_environment() {
        let dir = tempfile::tempdir().unwrap();
        let lib = dir.path().join("lib/python3.12/site-packages/nvidia/nccl/lib");
        std::fs::create_dir_all(&lib).unwrap();
        std::fs::write(lib.join(NAME), "").unwrap();
        let home = dir.path().to_string_lossy().into_owned();
        let environment = |name: &str| (name == "VIRTUAL_ENV").then(|| home.clone());
        let want = lib.join(NAME).to_string_lossy().into_owned();
        assert_eq!(SPEC.candidates(&environment), [NAME.to_owned(), want]);
        assert_eq!(SPEC.candidates(&|_| None), [NAME]);
    }
}
