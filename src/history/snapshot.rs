//! Snapshot files of the outer state. Nodes agree on their hash, so their bytes are a pure function
//! of the state.
//!
//! Layout (little-endian): a header; then per fragment one byte that says whether it has momentum,
//! its weights, and its momentum if any.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};

use super::{Error, OuterModel, OuterSetup};
use crate::crypto::Hash;
use crate::diloco::OuterState;
use crate::files;
use crate::genesis::UpdateFormat;
use crate::protocol::BlobRef;

#[derive(BorshSerialize, BorshDeserialize)]
struct Header {
    format: [u8; 4],
    federation: Hash,
    next: u64,
    size: u32,
    /// [`OuterModel::hash`].
    state: Hash,
}

impl OuterModel {
    /// Atomically writes the state to `path`, without a copy in memory.
    pub fn write_snapshot(&self, path: &Path) -> Result<BlobRef, Error> {
        let (mut file, draft) = (files::create_draft(path)?, files::draft_path(path));
        let written = self.write_to(&mut file).map_err(files::Error::new("write", path));
        let written =
            written.and_then(|blob| files::publish_file(&file, &draft, path).and(Ok(blob)));
        Ok(written.inspect_err(|_| _ = fs::remove_file(&draft))?)
    }

    fn write_to(&self, file: &mut File) -> io::Result<BlobRef> {
        let mut hasher = blake3::Hasher::new();
        let mut write = |bytes: &[u8]| {
            hasher.update_rayon(bytes);
            file.write_all(bytes)
        };
        let (federation, next, size) = (self.format().job, self.next(), self.size() as u32);
        let header = Header { format: FORMAT, federation, next, size, state: self.hash() };
        write(&borsh::to_vec(&header)?)?;
        for outer in (0..self.fragments().len()).map(|fragment| self.outer(fragment)) {
            write(&[u8::from(!outer.momentum().is_empty())])?;
            write(bytemuck::cast_slice(outer.weights()))?;
            write(bytemuck::cast_slice(outer.momentum()))?;
        }
        Ok(BlobRef { hash: Hash(hasher.finalize().into()), size_bytes: hasher.count() })
    }

    /// Reads a snapshot, and checks it against the state hash in its header. The genesis file, not
    /// the snapshot, bounds the allocations.
    pub fn load_snapshot(setup: &OuterSetup, path: &Path) -> Result<Self, Error> {
        let mut file = files::open(path)?.ok_or_else(|| Error::Missing { path: path.into() })?;
        let damaged = |what| Error::Damaged { path: path.to_owned(), what };
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => damaged("it is malformed"),
            io::ErrorKind::StaleNetworkFileHandle => Error::Missing { path: path.to_owned() },
            _ => files::Error::new("read", path)(error).into(),
        };
        let Header { format, federation, next, size, state } =
            Header::deserialize_reader(&mut file).map_err(failed)?;
        if format != FORMAT {
            return Err(damaged("it is not a snapshot of this version"));
        }
        if federation != setup.format().job {
            return Err(Error::OtherFederation { path: path.to_owned() });
        }
        let (size, sizes) = (size as usize, setup.format().all_elements());
        let elements = sizes.get(size).ok_or_else(|| damaged("its model size is unknown"))?;
        let parts = read_parts(&mut file, next, elements).map_err(failed)?;
        let model = Self::from_parts(setup, next, size, parts);
        if model.hash() != state || file.read(&mut [0]).map_err(failed)? > 0 {
            return Err(damaged("its contents do not match their hash"));
        }
        Ok(model)
    }
}

impl UpdateFormat {
    /// An upper bound on the snapshot of a model that has grown `size` times, in bytes.
    pub fn max_snapshot_bytes(&self, size: usize) -> u64 {
        let parts = self.elements(size).into_iter().map(|elements| 1 + 8 * elements as u64);
        HEADER_BYTES + parts.sum::<u64>()
    }
}

fn read_parts(file: &mut File, next: u64, elements: &[usize]) -> io::Result<Vec<OuterState>> {
    let fragments = elements.len() as u64;
    let part = |(&elements, index): (&usize, u64)| {
        let has_momentum = bool::deserialize_reader(file)?;
        let weights = read_values(file, elements)?;
        let momentum = read_values(file, if has_momentum { elements } else { 0 })?;
        // The exchanges of this fragment before `next`.
        let round = next.saturating_sub(index).div_ceil(fragments);
        Ok(OuterState::from_parts(round, weights, momentum))
    };
    elements.iter().zip(0..).map(part).collect()
}

fn read_values(file: &mut File, count: usize) -> io::Result<Vec<f32>> {
    let mut values = vec![0.0; count];
    file.read_exact(bytemuck::cast_slice_mut(&mut values))?;
    Ok(values)
}

const FORMAT: [u8; 4] = *b"NSO5";
const HEADER_BYTES: u64 = 80;
