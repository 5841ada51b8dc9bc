//! What snapshots and step files share: a header, and then each slab with a CRC-32.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use borsh::BorshSerialize;
use neuroshard_base::files;

use super::Error;

/// Writes a file slab by slab. The file appears only when it is complete.
#[derive(Debug)]
pub(super) struct SlabWriter {
    path: PathBuf,
    file: File,
    position: u64,
}

impl SlabWriter {
    pub fn create(path: &Path, header: &impl BorshSerialize) -> Result<Self, Error> {
        let file = files::create_draft(path)?;
        let mut writer = Self { path: path.to_owned(), file, position: 0 };
        // Writing to memory cannot fail for a header.
        writer.write(&borsh::to_vec(header).unwrap_or_default())?;
        Ok(writer)
    }

    /// Appends the `parts` of the next slab, and their checksum.
    pub fn add(&mut self, parts: &[&[u8]]) -> Result<(), Error> {
        let checksum = checksum(self.position, parts);
        parts.iter().try_for_each(|part| self.write(part))?;
        self.write(&checksum)
    }

    /// Syncs the file and renames it into place.
    pub fn finish(self) -> Result<(), Error> {
        Ok(files::publish_file(&self.file, &files::draft_path(&self.path), &self.path)?)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.position += bytes.len() as u64;
        Ok(self.file.write_all(bytes).map_err(files::Error::new("write", &self.path))?)
    }
}

impl Drop for SlabWriter {
    /// An unfinished file must not keep a disk full.
    fn drop(&mut self) {
        _ = fs::remove_file(files::draft_path(&self.path));
    }
}

/// The checksum covers the position, so that misplaced data is detected.
pub(super) fn checksum<T: bytemuck::Pod>(position: u64, parts: &[&[T]]) -> [u8; 4] {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&position.to_le_bytes());
    for part in parts.iter() {
        crc.update(bytemuck::cast_slice(part));
    }
    crc.finalize().to_le_bytes()
}
