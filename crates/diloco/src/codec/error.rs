//! Errors in encoding or decoding an update.

use std::io;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::OsError;
use thiserror::Error;

use super::{MAX_EXPONENT, MIN_EXPONENT};

/// Why bytes are not a valid update.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum Error {
    /// The bytes end too early.
    #[error("the update ends after {bytes} bytes, in {place}")]
    Truncated { bytes: usize, place: &'static str },
    /// There are more bytes after the end.
    #[error("{bytes} trailing bytes after the end of {place}")]
    TrailingBytes { bytes: usize, place: &'static str },
    /// Another format, or a version that this program cannot read.
    #[error(
        "the update begins with `{}` instead of `{}`: it is corrupt, or was created by another \
         version of this program", .found.escape_ascii(), .expected.escape_ascii()
    )]
    Format { found: [u8; 4], expected: [u8; 4] },
    /// The update belongs to another job, round or author, or has another codec.
    #[error("the update is for {field} {found}, not {expected}")]
    Mismatch { field: &'static str, found: String, expected: String },
    /// The update has other tensors.
    #[error("the update has a different tensor layout ({found}, not {expected})")]
    LayoutMismatch { found: Hash, expected: Hash },
    /// Bytes that the wire format forbids.
    #[error("the update is malformed: {what}")]
    Malformed { what: &'static str },
    /// An invalid block.
    #[error("block {block} of the update is invalid")]
    Block {
        block: usize,
        #[source]
        source: Box<Error>,
    },
    /// A value to encode is infinite or NaN.
    #[error("the update has a value that is not finite, at element {element}")]
    NonFinite { element: usize },
    #[error("the update cannot be read: {source}")]
    Io { kind: io::ErrorKind, source: OsError },
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Io { kind: error.kind(), source: error.into() }
    }
}

/// Checks the length of a block.
pub(super) fn expect_length(bytes: &[u8], expected: usize) -> Result<(), Error> {
    match bytes.len().checked_sub(expected) {
        Some(0) => Ok(()),
        Some(bytes) => Err(Error::TrailingBytes { bytes, place: "a block" }),
        None => Err(Error::Truncated { bytes: bytes.len(), place: "a block" }),
    }
}

/// Reads the exponent of a chunk from its byte.
pub(super) fn read_exponent(byte: u8) -> Result<i32, Error> {
    let exponent = i32::from(byte as i8);
    if (MIN_EXPONENT..=MAX_EXPONENT).contains(&exponent) {
        Ok(exponent)
    } else {
        Err(Error::Malformed { what: "an exponent is out of range" })
    }
}
