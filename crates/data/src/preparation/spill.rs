//! A temporary file of tokens, which keeps them out of memory until their turn comes.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::DataError;

/// The file has no name, so it disappears with this value or its process. Any thread may use it.
#[derive(Debug)]
pub(super) struct Spill {
    /// For errors.
    path: PathBuf,
    file: File,
    tokens: AtomicU64,
}

impl Spill {
    /// Creates it in `dir`. No other thread may use the same `name` at the same time.
    pub fn create(dir: &Path, name: &str) -> Result<Self, DataError> {
        let path = dir.join(format!("{name}.spill"));
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(true).mode(0o600);
        let file = options.open(&path).map_err(DataError::write(&path))?;
        fs::remove_file(&path).map_err(DataError::write(&path))?;
        Ok(Self { path, file, tokens: AtomicU64::new(0) })
    }

    /// Number of tokens so far.
    pub fn tokens(&self) -> u64 {
        self.tokens.load(Ordering::Relaxed)
    }

    /// Adds `tokens`, and returns their place.
    pub fn append(&self, tokens: &[u32]) -> Result<Range<u64>, DataError> {
        let start = self.tokens.fetch_add(tokens.len() as u64, Ordering::Relaxed);
        let written = self.file.write_all_at(bytemuck::cast_slice(tokens), start * TOKEN_BYTES);
        written.map(|()| start..start + tokens.len() as u64).map_err(DataError::write(&self.path))
    }

    pub fn read(&self, place: Range<u64>) -> Result<Vec<u32>, DataError> {
        let mut tokens = vec![0u32; (place.end - place.start) as usize];
        let bytes = bytemuck::cast_slice_mut(&mut tokens);
        let read = self.file.read_exact_at(bytes, place.start * TOKEN_BYTES);
        read.map(|()| tokens).map_err(DataError::read(&self.path))
    }

    /// All tokens in order, a few megabytes at a time.
    pub fn chunks(&self) -> impl Iterator<Item = Result<Vec<u32>, DataError>> {
        let end = self.tokens();
        let starts = (0..end).step_by(CHUNK_TOKENS as usize);
        starts.map(move |start| self.read(start..end.min(start + CHUNK_TOKENS)))
    }
}

const TOKEN_BYTES: u64 = size_of::<u32>() as u64;
const CHUNK_TOKENS: u64 = 1 << 20;
