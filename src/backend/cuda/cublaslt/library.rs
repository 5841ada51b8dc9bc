//! Loads libcublasLt at run time, so the program builds and runs without CUDA.

use std::ffi::{CStr, c_int};
use std::fmt;

use super::calls::{Calls, SUCCESS};
use super::error::Error;
pub use crate::backend::dynamic_library::Version;
use crate::backend::dynamic_library::{LibrarySpec, LoadError};

/// The loaded library.
#[derive(Clone)]
pub struct Library {
    pub(super) calls: Calls,
    version: Version,
    /// Its path, or the name under which it was found.
    path: String,
}

impl Library {
    /// Loads the first libcublasLt that exists. This does not start CUDA.
    pub fn load() -> Result<Self, Error> {
        // SAFETY: programs are usually linked with this library. It has the expected name or the
        // user chose it, and signatures have not changed since 11.4.
        let (calls, path) = unsafe { SPEC.load(Calls::find) }?;
        Self::from_calls(calls, path)
    }

    /// Uses the given functions.
    pub(super) fn from_calls(calls: Calls, path: String) -> Result<Self, Error> {
        // SAFETY: this can be called at any time, also without a driver.
        let version = Version::from_code(unsafe { (calls.get_version)() });
        if version < SPEC.oldest {
            return Err(LoadError::TooOld(&SPEC, path, version).into());
        }
        Ok(Self { calls, version, path })
    }

    /// The library version.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Its path, or a name that the loader knows.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Converts a status code to an error.
    pub(super) fn check(&self, call: &'static str, status: c_int) -> Result<(), Error> {
        if status == SUCCESS {
            return Ok(());
        }
        // SAFETY: every number is allowed.
        let words = unsafe { (self.calls.get_status_string)(status) };
        let cause = if words.is_null() {
            "no description".into()
        } else {
            // SAFETY: not null, and a constant of the library that ends with a zero.
            unsafe { CStr::from_ptr(words) }.to_string_lossy().into_owned()
        };
        Err(Error::Call { call, status, cause })
    }
}

impl fmt::Debug for Library {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cuBLASLt {} ({})", self.version, self.path)
    }
}

/// Environment variable with the path of libcublasLt.so or of its directory.
pub const LIBRARY_VARIABLE: &str = "NEUROSHARD_CUBLASLT";
static SPEC: LibrarySpec = LibrarySpec {
    name: "cuBLASLt",
    variable: LIBRARY_VARIABLE,
    files: &["libcublasLt.so.13", "libcublasLt.so.12", "libcublasLt.so"],
    prefixes: &[("CUDA_HOME", "lib64"), ("CONDA_PREFIX", "lib")],
    wheels: &["cu13", "cublas"],
    install: "pip install nvidia-cublas, or a CUDA toolkit",
    // The first version that supports Hopper.
    oldest: Version(12, 0, 0),
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_read_as_the_library_writes_them() {
        assert_eq!(Version::from_code(130_002), Version(13, 0, 2));
        assert_eq!(Version::from_code(120_805).to_string(), "12.8.5");
        assert!(Version::from_code(111_103) < SPEC.oldest);
    }

    #[test]
    fn a_named_library_is_the_only_one_tried() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_string_lossy().into_owned();
        let named = |name: &str| (name == LIBRARY_VARIABLE).then(|| path.clone());
        assert_eq!(SPEC.candidates(&named), [format!("{path}/libcublasLt.so.13")]);
        let file = |name: &str| (name == LIBRARY_VARIABLE).then(|| "/opt/lt.so".to_owned());
        assert_eq!(SPEC.candidates(&file), ["/opt/lt.so"]);
    }

    #[test]
    fn python_packages_and_toolkits_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let lib = dir.path().join("lib/python3.12/site-packages/nvidia/cu13/lib");
        std::fs::create_dir_all(&lib).unwrap();
        std::fs::write(lib.join("libcublasLt.so.13"), "").unwrap();
        let home = dir.path().to_string_lossy().into_owned();
        let environment = |name: &str| (name == "VIRTUAL_ENV").then(|| home.clone());
        let want = lib.join("libcublasLt.so.13").to_string_lossy().into_owned();
        assert_eq!(SPEC.candidates(&environment).last(), Some(&want));
        assert_eq!(SPEC.candidates(&|_| None), SPEC.files);
    }
}
