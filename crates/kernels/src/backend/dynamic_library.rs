//! Shared libraries loaded at run time (`dlopen`): search paths, versions and function tables.

use std::error::Error as _;
use std::path::PathBuf;
use std::{env, fmt, fs};

/// A version: major, minor, patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u32, pub u32, pub u32);

impl Version {
    /// Decodes NVIDIA's version number, 10000 * major + 100 * minor + patch. NCCL before 2.9 uses
    /// 1000 * major.
    pub fn from_code(code: impl TryInto<u32>) -> Self {
        match code.try_into().unwrap_or(0) {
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

/// Where to find one of NVIDIA's libraries.
#[derive(Debug, PartialEq)]
pub struct LibrarySpec {
    /// Its name in messages.
    pub name: &'static str,
    /// The environment variable that names its file or directory. If set, nothing else is tried.
    pub variable: &'static str,
    /// File names, preferred first.
    pub files: &'static [&'static str],
    /// Environment variables with an installation prefix, and the library directory below each.
    pub prefixes: &'static [(&'static str, &'static str)],
    /// Its directories in `site-packages/nvidia`, where PyTorch's dependencies install it.
    pub wheels: &'static [&'static str],
    /// How to install it.
    pub install: &'static str,
    /// The oldest supported version.
    pub oldest: Version,
}

/// Why a library cannot be used.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum LoadError {
    /// No candidate could be loaded. Holds the dynamic loader's message for each.
    #[error(
        "{} was not found: install it ({}) and set {} to its {}. Tried: {}",
        .0.name, .0.install, .0.variable, .0.files[0], .1.join("; ")
    )]
    NotFound(&'static LibrarySpec, Vec<String>),
    /// The file at this path is not that library.
    #[error("{} cannot be used as {}: {}; set {} to another", .1, .0.name, .2, .0.variable)]
    Unusable(&'static LibrarySpec, String, MissingSymbol),
    /// The library at this path is too old.
    #[error(
        "{} is {} {}, but {} or newer is needed; set {} to one",
        .1, .0.name, .2, .0.oldest, .0.variable
    )]
    TooOld(&'static LibrarySpec, String, Version),
}

/// A library does not export this symbol.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
#[error("it lacks `{0}`")]
pub struct MissingSymbol(pub &'static str);

impl LibrarySpec {
    /// Loads the first candidate that exists, and returns its function table and path. The library
    /// is never unloaded: its threads and its kernels on devices need its code.
    ///
    /// # Safety
    /// The library's constructors run, as if it were linked. `find` must be safe to call on it.
    pub unsafe fn load<T>(
        &'static self,
        find: unsafe fn(&libloading::Library) -> Result<T, MissingSymbol>,
    ) -> Result<(T, String), LoadError> {
        let mut tried = Vec::new();
        for path in self.candidates(&|name| env::var(name).ok()) {
            // SAFETY: the caller allows the constructors to run.
            match unsafe { libloading::Library::new(&path) } {
                Ok(library) => {
                    // SAFETY: the caller vouches for `find`, and the library is leaked below.
                    let calls = unsafe { find(&library) };
                    let calls = calls.map_err(|e| LoadError::Unusable(self, path.clone(), e))?;
                    std::mem::forget(library);
                    return Ok((calls, path));
                }
                Err(error) => tried.push(error.source().unwrap_or(&error).to_string()),
            }
        }
        Err(LoadError::NotFound(self, tried))
    }

    /// The paths to try: the loader's own search path, then toolkits, then Python packages.
    pub fn candidates(&self, environment: &dyn Fn(&str) -> Option<String>) -> Vec<String> {
        let given = |name| environment(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let text = |path: PathBuf| path.to_string_lossy().into_owned();
        if let Some(path) = given(self.variable) {
            return vec![text(if path.is_dir() { path.join(self.files[0]) } else { path })];
        }
        let mut dirs: Vec<_> =
            self.prefixes.iter().filter_map(|(name, lib)| Some(given(name)?.join(lib))).collect();
        let pythons = given("VIRTUAL_ENV").and_then(|home| fs::read_dir(home.join("lib")).ok());
        let mut pythons: Vec<_> =
            pythons.into_iter().flatten().flatten().map(|e| e.path()).collect();
        pythons.sort();
        for nvidia in pythons.iter().map(|python| python.join("site-packages/nvidia")) {
            dirs.extend(self.wheels.iter().map(|wheel| nvidia.join(wheel).join("lib")));
        }
        let found = dirs.iter().flat_map(|dir| self.files.iter().map(|file| dir.join(file)));
        self.files.iter().map(PathBuf::from).chain(found.filter(|f| f.exists())).map(text).collect()
    }
}

/// Defines a struct with pointers to the functions that we use from a loaded library.
#[doc(hidden)]
#[macro_export]
macro_rules! library_calls {
    (
        $visibility:vis struct $calls:ident in $library:ty;
        $($field:ident = $name:literal: fn($($argument:ty),*) $(-> $result:ty)?;)*
    ) => {
        /// Pointers to functions of the loaded library.
        #[derive(Clone, Copy, Debug)]
        $visibility struct $calls {
            $(pub $field: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        impl $calls {
            /// Looks up all functions. The error names the first missing one.
            ///
            /// # Safety
            /// The functions of `library` with these names have these signatures, and it is
            /// never unloaded.
            pub unsafe fn find(
                library: &$library,
            ) -> Result<Self, $crate::backend::dynamic_library::MissingSymbol> {
                Ok(Self { $($field: {
                    // SAFETY: the caller guarantees the signature.
                    let symbol = unsafe {
                        library.get::<unsafe extern "C" fn($($argument),*) $(-> $result)?>($name)
                    };
                    *symbol.map_err(|_| $crate::backend::dynamic_library::MissingSymbol($name))?
                },)* })
            }
        }
    };
}

pub use library_calls;
