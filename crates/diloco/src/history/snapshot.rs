//! Snapshot files of the outer state. Nodes agree on their hash, so their bytes are a pure function
//! of the state.
//!
//! Layout (little-endian): a header; then, for each slab, its weights, its momentum if the
//! optimizer has one, and a CRC-32 of both. A rank can thus check its own slice for damage without
//! reading the others'.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use borsh::{BorshDeserialize, BorshSerialize};

use super::{Error, OuterSetup};
use crate::crypto::Hash;
use crate::diloco::OuterState;
use crate::files::{self, StoredFile};
use crate::genesis::UpdateFormat;

#[derive(BorshSerialize, BorshDeserialize)]
struct Header {
    format: [u8; 4],
    federation: Hash,
    next: u64,
    size: u32,
}

/// Writes a snapshot slab by slab. The file appears only when it is complete.
#[derive(Debug)]
pub struct SnapshotWriter {
    path: PathBuf,
    file: File,
    position: u64,
}

/// An open snapshot.
#[derive(Debug)]
pub(super) struct SnapshotFile {
    path: PathBuf,
    file: StoredFile,
    /// How often its model has grown.
    pub size: usize,
}

impl SnapshotWriter {
    /// Begins the snapshot before round `next`, of a model that has grown `size` times.
    pub fn create(setup: &OuterSetup, path: &Path, next: u64, size: usize) -> Result<Self, Error> {
        let file = files::create_draft(path)?;
        let mut writer = Self { path: path.to_owned(), file, position: 0 };
        let header =
            Header { format: FORMAT, federation: setup.format.job, next, size: size as u32 };
        // Writing to memory cannot fail for this type.
        writer.write(&borsh::to_vec(&header).unwrap_or_default())?;
        Ok(writer)
    }

    /// Appends the next slab.
    pub fn add(&mut self, slab: &OuterState) -> Result<(), Error> {
        let checksum = checksum(self.position, &[&slab.weights, &slab.momentum]);
        self.write(bytemuck::cast_slice(&slab.weights))?;
        self.write(bytemuck::cast_slice(&slab.momentum))?;
        self.write(&checksum)
    }

    /// Syncs the file and gives it its name.
    pub fn finish(self) -> Result<(), Error> {
        Ok(files::publish_file(&self.file, &files::draft_path(&self.path), &self.path)?)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.position += bytes.len() as u64;
        Ok(self.file.write_all(bytes).map_err(files::Error::new("write", &self.path))?)
    }
}

impl Drop for SnapshotWriter {
    /// An unfinished snapshot must not keep a disk full.
    fn drop(&mut self) {
        _ = fs::remove_file(files::draft_path(&self.path));
    }
}

impl SnapshotFile {
    /// Opens the snapshot before round `next`. The genesis file, not the snapshot, bounds what
    /// is read.
    pub fn open(setup: &OuterSetup, path: &Path, next: u64) -> Result<Self, Error> {
        let damaged = |what| Err(Error::Damaged { path: path.to_owned(), what });
        let failed = |error| Error::from_io(path, error);
        let (file, mut header) =
            (setup.storage.open(path).map_err(failed)?, [0; HEADER_BYTES as _]);
        file.read_exact_at(&mut header, 0).map_err(failed)?;
        let header = Header::try_from_slice(&header).map_err(failed)?;
        let (size, length) = (header.size as usize, file.size_bytes().map_err(failed)?);
        if header.format != FORMAT {
            damaged("it is not a snapshot of this version")
        } else if header.federation != setup.format.job {
            Err(Error::OtherFederation { path: path.to_owned() })
        } else if header.next > next {
            // After a rollback, an older file is the snapshot.
            damaged("it belongs to another round")
        } else if size >= setup.format.sizes() || length != setup.format.snapshot_bytes(size) {
            damaged("its length is wrong")
        } else {
            Ok(Self { path: path.to_owned(), file, size })
        }
    }

    /// Reads a slab into `out`, which has its length.
    pub fn read(
        &self,
        format: &UpdateFormat,
        slab: usize,
        out: &mut OuterState,
    ) -> Result<(), Error> {
        let start = format.slab_offset(self.size, slab);
        let mut stored = [0; 4];
        let (weights, momentum) = (&mut out.weights[..], &mut out.momentum[..]);
        let mut position = start;
        let [weights, momentum] = [weights, momentum].map(bytemuck::cast_slice_mut::<f32, u8>);
        for part in [weights, momentum, &mut stored] {
            self.file.read_exact_at(part, position).map_err(|e| Error::from_io(&self.path, e))?;
            position += part.len() as u64;
        }
        if stored != checksum(start, &[&out.weights, &out.momentum]) {
            let what = "its contents do not match their checksum";
            return Err(Error::Damaged { path: self.path.clone(), what });
        }
        Ok(())
    }
}

impl UpdateFormat {
    /// The length of a snapshot of a model that has grown `size` times, in bytes.
    pub fn snapshot_bytes(&self, size: usize) -> u64 {
        self.slab_offset(size, self.layout(size).slabs().len())
    }

    /// The position of a slab in such a snapshot, in bytes.
    fn slab_offset(&self, size: usize, slab: usize) -> u64 {
        let elements = self.layout(size).elements_in(&(0..slab)).len() as u64;
        HEADER_BYTES + elements * self.state_bytes + 4 * slab as u64
    }
}

/// It covers the position, so that misplaced data does not pass.
pub(super) fn checksum(position: u64, parts: &[&[f32]]) -> [u8; 4] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&position.to_le_bytes());
    parts.iter().for_each(|part| crc.update(bytemuck::cast_slice(part)));
    crc.finalize().to_le_bytes()
}

const FORMAT: [u8; 4] = *b"NSO6";
const HEADER_BYTES: u64 = 48;
