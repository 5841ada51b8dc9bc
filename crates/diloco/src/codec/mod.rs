//! Update compression: encodes pseudo-gradients to bytes, and decodes them to integers.
//!
//! An update is the flattened concatenation of the tensors of a [`Layout`], in chunks of [`CHUNK`]
//! elements. Every codec decodes a chunk to integers times one power of two ([`Codes`]), so norms,
//! dot products and sums of updates are exact in any order. The encoding is canonical: an update
//! has exactly one, and [`Update::parse`] rejects all others. docs/reference/codecs.md specifies
//! the wire format.

mod bits;
mod codes;
mod config;
mod dense;
mod e3m0;
mod error;
mod file;
mod int8;
mod layout;
mod reader;
mod sign;
mod top_k;
mod update;

use std::fmt;

pub(crate) use codes::Chunk;
pub use codes::{Codes, MAX_CODE, MAX_EXPONENT, MIN_EXPONENT, Support};
pub use config::{CodecKind, Config};
pub use error::Error;
pub use file::UpdateFile;
pub use layout::{BLOCK, CHUNK, Layout, SLAB};
pub(crate) use layout::{Slab, TensorRange};
pub use reader::UpdateReader;
pub(crate) use sign::{SignBlock, SignChunk};
pub(crate) use update::{MAX_HEADER_BYTES, author_of, check_finite};
pub use update::{Update, UpdateId, encode, encode_slab, header};

/// A codec for blocks of an update. The same values give the same bytes on every machine, thread
/// and instruction set.
pub trait Codec: Send + Sync + fmt::Debug {
    /// The codec's number and parameters, for the header of every update. At most 32 bytes.
    fn spec(&self) -> Vec<u8>;

    /// Encodes `values` (finite, at most [`BLOCK`]) and appends the bytes to `out`. Writes to
    /// `codes` what [`Self::decode`] will return for these bytes. Magnitudes below
    /// 2^[`MIN_EXPONENT`] become zero.
    fn encode(&self, values: &[f32], codes: &mut Codes, out: &mut Vec<u8>);

    /// Decodes a block of `elements` elements. `bytes` must be exactly the encoding of the decoded
    /// values; other bytes are an error. The size of allocations depends only on `elements`.
    fn decode(&self, bytes: &[u8], elements: usize, codes: &mut Codes) -> Result<(), Error>;

    /// Maximum size of a block of `elements` elements.
    fn max_bytes(&self, elements: usize) -> usize;

    /// Whether this is the `sign` codec, whose blocks can stay packed (`SignBlock`).
    fn is_sign(&self) -> bool {
        false
    }

    /// Whether the compression error of one update is added to the next (Karimireddy et al. 2019,
    /// arXiv:1901.09847; with decay: SparseLoCo, arXiv:2508.15706). `sign` trains better without.
    fn uses_error_feedback(&self) -> bool {
        !self.is_sign()
    }
}
