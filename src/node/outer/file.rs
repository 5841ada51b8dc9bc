//! The outer-state file, which is also served to other members.
//!
//! Layout (little-endian): a header; per fragment a header, the weights, the momentum if any and
//! the aggregation state; then a hash of everything before.

use std::io;
use std::io::Read;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::crypto::{Domain, Hash, Hasher};
use crate::diloco::OuterState;
use crate::genesis::UpdateFormat;

/// A saved outer state.
#[derive(Clone, Debug, PartialEq)]
pub struct SavedOuter {
    /// The first exchange that it does not include.
    pub next: u64,
    /// How often the model had grown.
    pub size: usize,
    /// Per fragment: weights and momentum, and the aggregation state.
    pub parts: Vec<OuterState>,
}

/// Why a saved outer state is not used.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// It is unreadable or truncated.
    #[error("the saved outer state is corrupt")]
    Damaged(#[from] io::Error),
    /// It belongs to another federation, or another version wrote it.
    #[error(
        "the saved outer state belongs to another federation, or to another version of this program"
    )]
    Other,
    /// It is not what the members have agreed on.
    #[error("the members have not agreed on this outer state")]
    NotAgreed,
}

#[derive(BorshSerialize, BorshDeserialize)]
struct Header {
    format: [u8; 4],
    job: Hash,
    next: u64,
    size: u32,
}

#[derive(BorshSerialize, BorshDeserialize)]
struct PartHeader {
    round: u64,
    has_momentum: bool,
}

/// Encodes the outer state before exchange `next`, at model `size`, for the federation `job`.
pub(crate) fn encode<'a>(
    job: Hash,
    next: u64,
    size: usize,
    parts: impl Iterator<Item = &'a OuterState>,
) -> Vec<u8> {
    // Writing to memory cannot fail for these types.
    let mut file =
        borsh::to_vec(&Header { format: FORMAT, job, next, size: size as u32 }).unwrap_or_default();
    for outer in parts {
        let header =
            PartHeader { round: outer.round(), has_momentum: !outer.momentum().is_empty() };
        file.extend(borsh::to_vec(&header).unwrap_or_default());
        file.extend_from_slice(bytemuck::cast_slice(outer.weights()));
        file.extend_from_slice(bytemuck::cast_slice(outer.momentum()));
    }
    let hash = Hash::digest(Domain::OuterState, &file);
    file.extend(hash.as_bytes());
    file
}

impl UpdateFormat {
    /// The largest saved outer state of a model that has grown `size` times, in bytes.
    pub fn max_saved_bytes(&self, size: usize) -> u64 {
        max_bytes(self.elements(size).into_iter())
    }
}

/// The maximum file size for fragments with these element counts.
fn max_bytes(elements: impl Iterator<Item = usize>) -> u64 {
    let part = |elements: usize| 8 * elements as u64 + HEADER_ROOM;
    HEADER_ROOM + elements.map(part).sum::<u64>()
}

impl SavedOuter {
    /// Reads the file. `sizes` has the fragment lengths for each model size, and bounds all reads
    /// and allocations.
    pub fn read(file: impl Read, job: Hash, sizes: &[Vec<usize>]) -> Result<Self, RestoreError> {
        let mut file = HashedFile { file, hasher: Hasher::new(Domain::OuterState) };
        let Header { format, job: found, next, size } = Header::deserialize_reader(&mut file)?;
        if (format, found) != (FORMAT, job) {
            return Err(RestoreError::Other);
        }
        let size = size as usize;
        let elements = sizes.get(size).ok_or_else(|| damaged("its model has the wrong size"))?;
        let (mut parts, fragments) = (Vec::new(), elements.len() as u64);
        for (&elements, index) in elements.iter().zip(0..) {
            let header = PartHeader::deserialize_reader(&mut file)?;
            // The exchanges of this fragment before the next one.
            if header.round != next.saturating_add(fragments - 1 - index) / fragments {
                return Err(damaged("it has the wrong round"));
            }
            let weights = file.read_values(elements)?;
            let momentum = file.read_values(if header.has_momentum { elements } else { 0 })?;
            parts.push(OuterState::from_parts(header.round, weights, momentum));
        }
        // The trainer gets these weights before the members have confirmed them.
        let (hash, mut written) = (file.hasher.finish(), [0; 32]);
        file.read_exact(&mut written)?;
        if written != *hash.as_bytes() || file.read(&mut [0])? > 0 {
            return Err(damaged("hash mismatch"));
        }
        Ok(Self { next, size, parts })
    }
}

fn damaged(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> RestoreError {
    io::Error::new(io::ErrorKind::InvalidData, why).into()
}

/// Hashes what is read.
struct HashedFile<R> {
    file: R,
    hasher: Hasher,
}

impl<R: Read> HashedFile<R> {
    fn read_values(&mut self, count: usize) -> io::Result<Vec<f32>> {
        let mut values = vec![0.0; count];
        self.read_exact(bytemuck::cast_slice_mut(&mut values))?;
        Ok(values)
    }
}

impl<R: Read> Read for HashedFile<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.file.read(buffer)?;
        self.hasher.update_rayon(&buffer[..bytes]);
        Ok(bytes)
    }
}

const FORMAT: [u8; 4] = *b"NSO4";
/// An upper bound on a header and on the hash.
const HEADER_ROOM: u64 = 128;

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: Hash = Hash([7; 32]);

    /// The state before exchange 3: the first of two fragments has had two rounds, the other one.
    fn file() -> Vec<u8> {
        let first = OuterState::from_parts(2, vec![1.5, -0.0, f32::MIN_POSITIVE], vec![0.5; 3]);
        let second = OuterState::from_parts(1, vec![2.0], Vec::new());
        encode(JOB, 3, 1, [&first, &second].into_iter())
    }

    #[test]
    fn a_state_comes_back_and_nothing_else_does() {
        let file = file();
        assert!(file.len() as u64 <= max_bytes([3, 1].into_iter()));
        let read = |file: &[u8], elements: &[usize]| {
            SavedOuter::read(file, JOB, &[vec![9], elements.to_vec()])
        };
        let saved = read(&file, &[3, 1]).unwrap();
        let found = saved.parts.iter();
        assert_eq!(encode(JOB, saved.next, saved.size, found), file);
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert!(read(&changed, &[3, 1]).is_err(), "byte {at}");
            assert!(read(&file[..at], &[3, 1]).is_err(), "{at} bytes");
        }
        assert!(read(&[&file[..], &[0]].concat(), &[3, 1]).is_err());
        for elements in [&[3][..], &[1, 3], &[3, 1, 1], &[4]] {
            assert!(read(&file, elements).is_err(), "{elements:?}");
        }
        let other = SavedOuter::read(&file[..], Hash([8; 32]), &[vec![3, 1]]);
        assert!(matches!(other, Err(RestoreError::Other)));
    }

    #[test]
    fn lengths_are_checked_before_memory_is_taken() {
        let mut file = file();
        // The length of the first aggregation state, after header, round and momentum flag.
        let at = 4 + 32 + 8 + 4 + 8 + 1;
        file[at..at + 8].copy_from_slice(&(1_u64 << 60).to_le_bytes());
        let error = SavedOuter::read(&file[..], JOB, &[vec![9], vec![3, 1]]).unwrap_err();
        let source = std::error::Error::source(&error).unwrap().to_string();
        assert!(source.contains("too long"), "{source}");
    }
}
