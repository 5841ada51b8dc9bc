//! The framing of an update: a header, followed by length-prefixed blocks.

use std::io::Write;
use std::ops::Range;

use rayon::prelude::*;

use super::{Codec, Codes, Error, Layout};
use crate::crypto::{Hash, PeerId};

/// Identifies an update. Readers check it before anything else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpdateId {
    /// The identity of the job.
    pub job: Hash,
    /// The outer round, from 0.
    pub round: u64,
    /// The fragment of the model, from 0.
    pub fragment: u32,
    /// The member that computed it, so that nobody can present another's bytes as its own.
    pub author: PeerId,
}

impl UpdateId {
    /// The identity of `author`'s update for the same round and fragment.
    #[must_use]
    pub fn with_author(&self, author: PeerId) -> Self {
        Self { author, ..*self }
    }
}

/// An update whose header was read. Its blocks are decoded and checked one by one.
#[derive(Debug)]
pub struct Update<'a> {
    bytes: &'a [u8],
    codec: &'a dyn Codec,
    /// For each block, its range in `bytes` and its number of elements.
    blocks: Vec<(Range<usize>, usize)>,
}

/// Encodes the update `values` (flat, of `layout`). `values` becomes the residual: each element is
/// `u - decoded`, rounded once. Values that are not finite are an error; then `values` is
/// unchanged.
pub fn encode(
    codec: &dyn Codec,
    layout: &Layout,
    id: &UpdateId,
    values: &mut [f32],
) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    encode_to(&mut bytes, codec, layout, id, values)?;
    Ok(bytes)
}

/// The same as [`encode`], but writes to `out` and returns the number of bytes. It stores only some
/// blocks per thread. If `out` fails, some blocks of `values` may already be residuals although
/// their bytes were not written.
pub fn encode_to(
    mut out: impl Write,
    codec: &dyn Codec,
    layout: &Layout,
    id: &UpdateId,
    values: &mut [f32],
) -> Result<u64, Error> {
    check_values(layout, values)?;
    let mut put = |bytes: &[u8]| {
        let failed =
            |e: std::io::Error| Error::Io { done: "written", kind: e.kind(), why: e.to_string() };
        out.write_all(bytes).map(|()| bytes.len() as u64).map_err(failed)
    };
    let mut written = put(&header(codec, layout, id))?;
    let mut rest = values;
    for blocks in layout.blocks().chunks(BLOCKS_PER_THREAD * rayon::current_num_threads()) {
        let mut parts = Vec::with_capacity(blocks.len());
        for block in blocks {
            let (current, remaining) = rest.split_at_mut(block.len());
            parts.push(current);
            rest = remaining;
        }
        let encoded: Vec<Vec<u8>> = parts
            .into_par_iter()
            .map_init(Codes::default, |codes, values| {
                let mut out = Vec::new();
                codec.encode(values, codes, &mut out);
                codes.subtract_from(values);
                out
            })
            .collect();
        for block in encoded {
            written += put(&(block.len() as u32).to_le_bytes())?;
            written += put(&block)?;
        }
    }
    Ok(written)
}

/// The same bytes as [`encode`], without changing or copying `values`.
pub(super) fn encode_without_residual(
    codec: &dyn Codec,
    layout: &Layout,
    id: &UpdateId,
    values: &[f32],
) -> Result<Vec<u8>, Error> {
    check_values(layout, values)?;
    let mut bytes = header(codec, layout, id);
    for blocks in layout.blocks().chunks(BLOCKS_PER_THREAD * rayon::current_num_threads()) {
        let encoded = blocks.par_iter().map_init(Codes::default, |codes, block| {
            let mut out = Vec::new();
            codec.encode(&values[block.clone()], codes, &mut out);
            out
        });
        for block in encoded.collect::<Vec<_>>() {
            bytes.extend((block.len() as u32).to_le_bytes());
            bytes.extend(block);
        }
    }
    Ok(bytes)
}

fn check_values(layout: &Layout, values: &[f32]) -> Result<(), Error> {
    assert_eq!(values.len(), layout.elements(), "elements of an update");
    let first = values.par_iter().position_first(|x| !x.is_finite());
    first.map_or(Ok(()), |element| Err(Error::NonFinite { element }))
}

impl<'a> Update<'a> {
    /// Reads the header of `bytes` and the lengths of its blocks. The update must have this
    /// `layout`, `codec` and `id`. It allocates only the list of blocks.
    pub fn parse(
        bytes: &'a [u8],
        codec: &'a dyn Codec,
        layout: &Layout,
        id: &UpdateId,
    ) -> Result<Self, Error> {
        let mut next = check_header(bytes, codec, layout, id)?;
        let mut blocks = Vec::with_capacity(layout.blocks().len());
        for (i, block) in layout.blocks().iter().enumerate() {
            let at = |source| Error::Block { block: i, source: Box::new(source) };
            let truncated = |place| at(Error::Truncated { bytes: bytes.len(), place });
            let Some(length) = bytes[next..].first_chunk() else {
                return Err(truncated("a block's length"));
            };
            next += length.len();
            let length = check_length(*length, codec, block.len()).map_err(at)?;
            if length > bytes.len() - next {
                return Err(truncated("a block"));
            }
            blocks.push((next..next + length, block.len()));
            next += length;
        }
        match bytes.len() - next {
            0 => Ok(Self { bytes, codec, blocks }),
            bytes => Err(Error::TrailingBytes { bytes, place: "the update" }),
        }
    }

    /// Decodes block `index` of the layout.
    pub fn block(&self, index: usize, codes: &mut Codes) -> Result<(), Error> {
        let (range, elements) = &self.blocks[index];
        let decoded = self.codec.decode(&self.bytes[range.clone()], *elements, codes);
        decoded.map_err(|source| Error::Block { block: index, source: Box::new(source) })
    }

    /// Decodes all blocks into one vector.
    pub fn to_dense(&self) -> Result<Vec<f32>, Error> {
        let (mut values, mut codes) = (Vec::new(), Codes::default());
        for (index, (_, elements)) in self.blocks.iter().enumerate() {
            self.block(index, &mut codes)?;
            let start = values.len();
            values.resize(start + elements, 0.0);
            codes.write_to(&mut values[start..]);
        }
        Ok(values)
    }
}

/// The author that `bytes` name, if their header is otherwise that of `id`.
pub fn author_of(
    bytes: &[u8],
    codec: &dyn Codec,
    layout: &Layout,
    id: &UpdateId,
) -> Option<PeerId> {
    let expected = header(codec, layout, id);
    let rest = bytes.strip_prefix(&expected[..expected.len() - size_of::<PeerId>()])?;
    rest.first_chunk().copied().map(PeerId)
}

/// Checks the length of a block of `elements` elements.
pub(super) fn check_length(
    length: [u8; 4],
    codec: &dyn Codec,
    elements: usize,
) -> Result<usize, Error> {
    let length = u32::from_le_bytes(length) as usize;
    if length <= codec.max_bytes(elements) {
        Ok(length)
    } else {
        Err(Error::NotCanonical { what: "a block is too long" })
    }
}

/// The header: format and version, codec, layout, job, round, fragment, author.
pub(super) fn header(codec: &dyn Codec, layout: &Layout, id: &UpdateId) -> Vec<u8> {
    let spec = codec.spec();
    let mut bytes = FORMAT.to_vec();
    bytes.push(spec.len() as u8);
    bytes.extend(spec);
    bytes.extend(layout.hash().as_bytes());
    bytes.extend(id.job.as_bytes());
    bytes.extend(id.round.to_le_bytes());
    bytes.extend(id.fragment.to_le_bytes());
    bytes.extend(id.author.0);
    bytes
}

/// Checks that `bytes` begin with the expected header, and returns its length. The error is about
/// the first wrong field.
pub(super) fn check_header(
    bytes: &[u8],
    codec: &dyn Codec,
    layout: &Layout,
    id: &UpdateId,
) -> Result<usize, Error> {
    let mut rest = bytes;
    let mut take = |count: usize| {
        let truncated = Error::Truncated { bytes: bytes.len(), place: "its header" };
        let (field, remaining) = rest.split_at_checked(count).ok_or(truncated)?;
        rest = remaining;
        Ok(field)
    };
    let found = take(FORMAT.len())?;
    if found != FORMAT {
        let found = found.try_into().unwrap_or_default();
        return Err(Error::Format { found, expected: FORMAT });
    }
    let differs =
        |field, found: String, expected: String| Error::Mismatch { field, found, expected };
    let (spec, found) = (codec.spec(), usize::from(take(1)?[0]));
    let found = take(found)?;
    if found != spec {
        let text = |spec: &[u8]| spec.iter().map(|b| format!("{b:02x}")).collect::<String>();
        return Err(differs("codec", text(found), text(&spec)));
    }
    let hash = |bytes: &[u8]| bytes.try_into().map_or(Hash([0; 32]), Hash);
    let found = hash(take(32)?);
    if found != layout.hash() {
        return Err(Error::LayoutMismatch { found, expected: layout.hash() });
    }
    let found = hash(take(32)?);
    if found != id.job {
        return Err(differs("job", found.to_string(), id.job.to_string()));
    }
    let number = |bytes: &[u8]| bytes.iter().rev().fold(0, |n, byte| n << 8 | u64::from(*byte));
    for (field, size, expected) in [("round", 8, id.round), ("fragment", 4, u64::from(id.fragment))]
    {
        let found = number(take(size)?);
        if found != expected {
            return Err(differs(field, found.to_string(), expected.to_string()));
        }
    }
    let found = PeerId::from(hash(take(32)?));
    if found != id.author {
        return Err(differs("author", found.to_string(), id.author.to_string()));
    }
    Ok(bytes.len() - rest.len())
}

/// An upper bound on the length of a header.
pub const MAX_HEADER_BYTES: usize = 256;

/// `NSU` and the version.
const FORMAT: [u8; 4] = *b"NSU2";

/// Blocks that each thread encodes before they are written.
const BLOCKS_PER_THREAD: usize = 4;
