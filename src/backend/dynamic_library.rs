//! Libraries that are loaded at run time: their file, their version and their functions.

use std::error::Error as _;
use std::fmt;

/// A version: major, minor, patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u32, pub u32, pub u32);

impl Version {
    /// From the number of NVIDIA's libraries: 10000 * major + 100 * minor + patch. NCCL before 2.9 has 1000 * major.
    pub(crate) fn from_code(code: impl TryInto<u32>) -> Self {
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

/// The first of these libraries that can be loaded, and its path. The error has the loader's words about each.
///
/// # Safety
/// The constructors of the library run, as if the program were linked with it.
pub unsafe fn load_first(paths: Vec<String>) -> Result<(libloading::Library, String), String> {
    let mut tried = Vec::new();
    for path in paths {
        // SAFETY: the caller allows the constructors to run.
        match unsafe { libloading::Library::new(&path) } {
            Ok(library) => return Ok((library, path)),
            Err(error) => tried.push(error.source().unwrap_or(&error).to_string()),
        }
    }
    Err(tried.join("; "))
}

/// Defines a struct with pointers to the functions that we use from a loaded library.
macro_rules! library_calls {
    (
        $visibility:vis struct $calls:ident in $library:ty;
        $($field:ident = $name:literal: fn($($argument:ty),*) -> $result:ty;)*
    ) => {
        /// Pointers to functions of the loaded library.
        #[derive(Clone, Copy)]
        $visibility struct $calls {
            $(pub $field: unsafe extern "C" fn($($argument),*) -> $result,)*
        }

        impl $calls {
            /// Looks up all functions. The error names the first missing one.
            ///
            /// # Safety
            /// The functions of `library` with these names have these signatures, and it is
            /// never unloaded.
            pub unsafe fn find(library: &$library) -> Result<Self, String> {
                Ok(Self { $($field: {
                    // SAFETY: the caller guarantees the signature.
                    let symbol = unsafe {
                        library.get::<unsafe extern "C" fn($($argument),*) -> $result>($name)
                    };
                    *symbol.map_err(|_| format!("it lacks `{}`", $name))?
                },)* })
            }
        }
    };
}

pub(crate) use library_calls;
