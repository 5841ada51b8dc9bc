//! Loads libcublasLt at run time. So the program can be built and run without CUDA.

use std::env;
use std::ffi::CStr;
use std::ffi::c_int;
use std::fmt;
use std::path::PathBuf;

use super::calls::{Calls, SUCCESS};
use super::error::Error;
pub use crate::backend::dynamic_library::Version;
use crate::backend::dynamic_library::load_first;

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
        // SAFETY: programs are usually linked with this library.
        let loaded = unsafe { load_first(candidates(&|name| env::var(name).ok())) };
        let (library, path) = loaded.map_err(|tried| Error::NotFound { tried })?;
        let refuse = |why: String| Error::Unusable { path: path.clone(), why };
        // SAFETY: the library has the name of cuBLASLt, or the user chose it. Missing functions are
        // found here, and signatures have not changed since 11.4. The library is never unloaded,
        // see below.
        let calls = unsafe { Calls::find(&library) }.map_err(refuse)?;
        // Never unload it: its kernels on devices need its code.
        std::mem::forget(library);
        Self::from_calls(calls, path)
    }

    /// Uses the given functions.
    pub(super) fn from_calls(calls: Calls, path: String) -> Result<Self, Error> {
        // SAFETY: this can be called at any time, also without a driver.
        let version = Version::from_code(unsafe { (calls.get_version)() });
        if version < OLDEST {
            return Err(Error::TooOld { have: version, want: OLDEST, path });
        }
        Ok(Self { calls, version, path })
    }

    /// Its version.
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

/// Names to try. If the user gives one, only that one. Else the names that the loader knows, then
/// the usual folders of CUDA toolkits and Python packages.
fn candidates(environment: &dyn Fn(&str) -> Option<String>) -> Vec<String> {
    let given = |name| environment(name).filter(|value| !value.is_empty());
    if let Some(path) = given(LIBRARY_VARIABLE) {
        let path = PathBuf::from(path);
        let file = if path.is_dir() { path.join(NAMES[0]) } else { path };
        return vec![file.to_string_lossy().into_owned()];
    }
    let mut names: Vec<String> = NAMES.map(str::to_owned).into();
    let mut folders = Vec::new();
    folders.extend(given("CUDA_HOME").map(|home| format!("{home}/lib64")));
    folders.extend(given("CONDA_PREFIX").map(|home| format!("{home}/lib")));
    if let Some(home) = given("VIRTUAL_ENV") {
        let entries = std::fs::read_dir(format!("{home}/lib")).into_iter().flatten().flatten();
        let mut found: Vec<_> = entries.map(|entry| entry.path()).collect();
        found.sort();
        for python in found {
            // Folders of the packages `nvidia-cublas` and `nvidia-cublas-cu12`; PyTorch installs
            // one of them.
            for wheel in ["cu13", "cublas"] {
                let folder = python.join("site-packages/nvidia").join(wheel).join("lib");
                folders.push(folder.to_string_lossy().into_owned());
            }
        }
    }
    let files = folders.iter().flat_map(|folder| NAMES.map(|name| format!("{folder}/{name}")));
    names.extend(files.filter(|file| std::path::Path::new(file).exists()));
    names
}

/// Environment variable with the path of libcublasLt.so or of its folder. No other place is then
/// tried.
pub const LIBRARY_VARIABLE: &str = "NEUROSHARD_CUBLASLT";
const NAMES: [&str; 3] = ["libcublasLt.so.13", "libcublasLt.so.12", "libcublasLt.so"];
/// The first version that supports Hopper.
const OLDEST: Version = Version(12, 0, 0);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_read_as_the_library_writes_them() {
        assert_eq!(Version::from_code(130_002), Version(13, 0, 2));
        assert_eq!(Version::from_code(120_805).to_string(), "12.8.5");
        assert!(Version::from_code(111_103) < OLDEST);
    }

    #[test]
    fn a_named_library_is_the_only_one_tried() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().to_string_lossy().into_owned();
        let named = |name: &str| (name == LIBRARY_VARIABLE).then(|| folder.clone());
        assert_eq!(candidates(&named), [format!("{folder}/libcublasLt.so.13")]);
        let file = |name: &str| (name == LIBRARY_VARIABLE).then(|| "/opt/lt.so".to_owned());
        assert_eq!(candidates(&file), ["/opt/lt.so"]);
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
        assert_eq!(candidates(&environment).last(), Some(&want));
        assert_eq!(candidates(&|_| None), NAMES);
    }
}
