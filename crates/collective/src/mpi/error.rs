//! Errors of the MPI library.

use std::ffi::{CStr, c_char, c_int};

use crate::Error;

/// Why MPI could not be started, or a call failed.
#[derive(Debug, thiserror::Error)]
pub enum MpiError {
    /// A return code, with the library's description of it.
    #[error("{1} (code {0})")]
    Code(c_int, String),
    #[error("MPI_Init_thread: {0}")]
    Init(Box<Self>),
    #[error("MPI was already started in this process; it can start only once")]
    AlreadyStarted,
    #[error("{0} does not support MPI_THREAD_FUNNELED")]
    ThreadLevel(String),
    /// The library's name, what is wrong with it, and how to get another.
    #[error("{0} {1}; to use another library, {2}")]
    Unfit(String, &'static str, &'static str),
    #[error("the library returned {0}")]
    Negative(c_int),
    #[error("the library does not report its largest tag")]
    NoTagBound,
    #[error(transparent)]
    Load(#[from] super::library::MpiLoadError),
}

impl MpiError {
    /// The error for a return code. `describe` is `MPI_Error_string` for that code.
    pub fn from_code(code: c_int, describe: impl FnOnce(*mut c_char, *mut c_int) -> c_int) -> Self {
        Self::Code(code, read_text(describe).unwrap_or_else(|| "MPI error".into()))
    }

    /// This error as the failure of a transfer or call.
    pub(super) fn during(self, what: impl Into<String>) -> Error {
        Error::Transport { what: what.into(), cause: self.to_string() }
    }
}

/// The string that `call` writes to a buffer, which exceeds every `MPI_MAX_*_STRING` (the largest
/// is MPICH's version, 8192). `None` if the call fails.
pub fn read_text(call: impl FnOnce(*mut c_char, *mut c_int) -> c_int) -> Option<String> {
    let mut buffer = [0u8; 8192 + 1];
    let mut len = 0;
    (call(buffer.as_mut_ptr().cast(), &raw mut len) == 0).then(|| {
        let text = CStr::from_bytes_until_nul(&buffer).unwrap_or_default();
        text.to_string_lossy().trim().to_owned()
    })
}
