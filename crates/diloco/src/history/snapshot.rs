//! Snapshot files of the outer state. Nodes agree on their hash, so their bytes are a pure function
//! of the state.
//!
//! Layout (little-endian): a header; then, for each slab, its weights, its momentum if the
//! optimizer has one, and a CRC-32 of both. A rank can thus check its own slice for damage without
//! reading the others'. A volunteer's own snapshots have another format tag, and no momentum.
//!
//! After a rollback to the initial state, the snapshot is only [`SnapshotRef::INITIAL_FILE`].

use std::path::{Path, PathBuf};

use borsh::{BorshDeserialize, BorshSerialize};
use neuroshard_base::crypto::Hash;
use neuroshard_base::files::StoredFile;
use neuroshard_protocol::SnapshotRef;

use super::slab_file::{SlabWriter, checksum};
use super::{Error, OuterSetup, OuterSource};
use crate::genesis::UpdateFormat;
use crate::outer::OuterState;

#[derive(BorshSerialize, BorshDeserialize)]
struct Header {
    format: [u8; 4],
    federation: Hash,
    next: u64,
    size: u32,
}

/// Writes a snapshot slab by slab. The file appears only when it is complete.
#[derive(Debug)]
pub struct SnapshotWriter(SlabWriter);

#[derive(Debug)]
pub(super) struct SnapshotFile {
    path: PathBuf,
    file: StoredFile,
    /// How often its model has grown.
    pub size: usize,
    /// The bytes that it has for each weight.
    state_bytes: u64,
}

impl SnapshotWriter {
    /// Begins the whole snapshot before round `next`, of a model that has grown `size` times.
    pub fn create(setup: &OuterSetup, path: &Path, next: u64, size: usize) -> Result<Self, Error> {
        Self::for_source(setup, OuterSource::Updates, path, next, size)
    }

    /// Begins the snapshot of a state that follows `source`.
    pub(super) fn for_source(
        setup: &OuterSetup,
        source: OuterSource,
        path: &Path,
        next: u64,
        size: usize,
    ) -> Result<Self, Error> {
        let format = match source {
            OuterSource::Updates => FORMAT,
            OuterSource::Steps => WEIGHTS_FORMAT,
        };
        let header = Header { format, federation: setup.format.job, next, size: size as u32 };
        SlabWriter::create(path, &header).map(Self)
    }

    /// Appends the next slab.
    pub fn add(&mut self, slab: &OuterState) -> Result<(), Error> {
        self.0.add(&[bytemuck::cast_slice(&slab.weights), bytemuck::cast_slice(&slab.momentum)])
    }

    /// Syncs the file and renames it into place.
    pub fn finish(self) -> Result<(), Error> {
        self.0.finish()
    }
}

impl SnapshotFile {
    /// Opens the snapshot before round `next`, for a state that follows `source`. The genesis file,
    /// not the snapshot, bounds what is read. `None` if it stands for the initial state.
    pub fn open(
        setup: &OuterSetup,
        source: OuterSource,
        path: &Path,
        next: u64,
    ) -> Result<Option<Self>, Error> {
        let damaged = |what| Err(Error::Damaged { path: path.to_owned(), what });
        let failed = |error| Error::from_io(path, error);
        let file = setup.storage.open(path).map_err(failed)?;
        let length = file.size_bytes().map_err(failed)?;
        let mut tag = [0; SnapshotRef::INITIAL_FILE.len()];
        if length == tag.len() as u64 {
            file.read_exact_at(&mut tag, 0).map_err(failed)?;
            if tag == SnapshotRef::INITIAL_FILE {
                return Ok(None);
            }
        }
        let mut header = [0; HEADER_BYTES as _];
        file.read_exact_at(&mut header, 0).map_err(failed)?;
        Error::check_version(path, &header, &FORMAT)?;
        Error::check_version(path, &header, &WEIGHTS_FORMAT)?;
        let header = Header::try_from_slice(&header).map_err(failed)?;
        let size = header.size as usize;
        let is_whole = header.format == FORMAT;
        let state_bytes = if is_whole { setup.format.state_bytes } else { WEIGHT_BYTES };
        let expected = || setup.format.snapshot_length(size, state_bytes);
        if header.format == WEIGHTS_FORMAT && source == OuterSource::Updates {
            damaged("it is a volunteer's snapshot, which has no momentum")
        } else if !is_whole && header.format != WEIGHTS_FORMAT {
            damaged("it is not a snapshot")
        } else if header.federation != setup.format.job {
            Err(Error::OtherFederation { path: path.to_owned() })
        } else if header.next > next {
            // After a rollback, an older file is the snapshot.
            damaged("it belongs to another round")
        } else if size >= setup.format.sizes() || length != expected() {
            damaged("its length is wrong")
        } else {
            Ok(Some(Self { path: path.to_owned(), file, size, state_bytes }))
        }
    }

    /// Reads a slab into `out`, whose weights have its length. The momentum is the stored one.
    pub fn read(
        &self,
        format: &UpdateFormat,
        slab: usize,
        out: &mut OuterState,
    ) -> Result<(), Error> {
        let start = format.slab_offset(self.size, self.state_bytes, slab);
        let has_momentum = self.state_bytes > WEIGHT_BYTES;
        out.momentum.resize(if has_momentum { out.weights.len() } else { 0 }, 0.0);
        let mut stored = [0; 4];
        let weights = &mut out.weights[..];
        let momentum = &mut out.momentum[..];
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
        self.snapshot_length(size, self.state_bytes)
    }

    /// The length of a volunteer's own snapshot of that model, in bytes.
    pub fn weights_snapshot_bytes(&self, size: usize) -> u64 {
        self.snapshot_length(size, WEIGHT_BYTES)
    }

    fn snapshot_length(&self, size: usize, state_bytes: u64) -> u64 {
        self.slab_offset(size, state_bytes, self.layout(size).slabs().len())
    }

    /// The position of a slab in a snapshot with `state_bytes` for each weight, in bytes.
    fn slab_offset(&self, size: usize, state_bytes: u64, slab: usize) -> u64 {
        let elements = self.layout(size).elements_in(&(0..slab)).len() as u64;
        HEADER_BYTES + elements * state_bytes + 4 * slab as u64
    }
}

const FORMAT: [u8; 4] = *b"NSO6";
const WEIGHTS_FORMAT: [u8; 4] = *b"NSV1";
const WEIGHT_BYTES: u64 = 4;
const HEADER_BYTES: u64 = 48;
