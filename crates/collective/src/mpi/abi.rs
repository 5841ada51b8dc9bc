//! The binary interfaces of MPI libraries, and their constants.
//!
//! Handles are addresses in Open MPI, 32-bit numbers in the MPICH family, and small pointers in the
//! standard interface of MPI 5. Here all are `usize`. This works on little-endian 64-bit machines,
//! the only ones for which this module is built: a function that expects 32 bits reads the lower
//! half of the register, and one that writes 32 bits writes the lower half of a `usize` that was
//! zero. Arrays of handles have different layouts and are never passed.

use std::ffi::{c_int, c_void};
use std::fmt;

use libloading::os::unix::Library;
use neuroshard_kernels::backend::dynamic_library::MissingSymbol;

use super::library::Api;

/// A handle of MPI: a communicator, a type, a request.
pub type Handle = usize;

/// One of the three binary interfaces in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Abi {
    /// Open MPI 3 to 5 (`libmpi.so.40`).
    OpenMpi,
    /// MPICH, Intel MPI, MVAPICH, Cray MPICH (`libmpi.so.12`, `libmpich.so.12`).
    Mpich,
    /// The standard interface of MPI 5 (`libmpi_abi.so.1`).
    Standard,
}

/// The constants of mpi.h.
#[derive(Clone, Copy, Debug)]
pub struct Constants {
    /// `MPI_COMM_WORLD`.
    pub world: Handle,
    /// `MPI_BYTE`.
    pub byte: Handle,
    /// `MPI_ERRORS_RETURN`.
    pub errors_return: Handle,
    /// `MPI_TAG_UB`.
    pub tag_bound_key: c_int,
    /// `MPI_THREAD_FUNNELED`.
    pub funneled: c_int,
}

impl Abi {
    /// Detects the interface of a loaded library; `version` is the library's own version text.
    pub fn detect(library: &Library, version: &str) -> Option<Self> {
        if symbol(library, "ompi_mpi_comm_world").is_some() {
            return Some(Self::OpenMpi);
        }
        if Api::standard_abi_major(library).is_some_and(|major| major >= 1) {
            return Some(Self::Standard);
        }
        let version = version.to_ascii_uppercase();
        let kin = ["MPICH", "INTEL", "MVAPICH", "CRAY"];
        kin.iter().any(|name| version.contains(name)).then_some(Self::Mpich)
    }

    /// Its constants. `Err` names a symbol that is missing in the library.
    pub fn constants(self, library: &Library) -> Result<Constants, MissingSymbol> {
        let address = |name| symbol(library, name).ok_or(MissingSymbol(name));
        Ok(match self {
            Self::OpenMpi => Constants {
                world: address("ompi_mpi_comm_world")?,
                byte: address("ompi_mpi_byte")?,
                errors_return: address("ompi_mpi_errors_return")?,
                tag_bound_key: 0,
                funneled: 1,
            },
            Self::Mpich => Constants {
                world: 0x4400_0000,
                byte: 0x4c00_010d,
                errors_return: 0x5400_0001,
                tag_bound_key: 0x6440_0001,
                funneled: 1,
            },
            Self::Standard => Constants {
                world: 0x101,
                byte: 0x247,
                errors_return: 0x143,
                tag_bound_key: 501,
                funneled: 1024,
            },
        })
    }
}

impl fmt::Display for Abi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OpenMpi => "Open MPI's ABI",
            Self::Mpich => "MPICH's ABI",
            Self::Standard => "the standard ABI",
        })
    }
}

/// The address of a symbol of the library.
fn symbol(library: &Library, name: &str) -> Option<usize> {
    // SAFETY: only the address of the symbol is used; nothing is read through it or called.
    let found = unsafe { library.get::<*const c_void>(name) };
    found.ok().map(|symbol| symbol.into_raw() as usize)
}
