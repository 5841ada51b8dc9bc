//! Function tables of shared libraries that are loaded at run time (`dlopen`).

use std::env;
use std::path::PathBuf;

/// The files called `name` in the directories of `LD_LIBRARY_PATH`. The dynamic loader stops at the
/// first, even if that one is of no use.
pub fn search_path_files(name: &str) -> Vec<PathBuf> {
    let path = env::var_os("LD_LIBRARY_PATH").unwrap_or_default();
    env::split_paths(&path).map(|dir| dir.join(name)).filter(|file| file.exists()).collect()
}

/// A library does not export this symbol.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
#[error("it lacks `{0}`")]
pub struct MissingSymbol(pub &'static str);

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
