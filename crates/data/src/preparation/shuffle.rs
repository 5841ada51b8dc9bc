//! Shuffles chats before they are packed. Files are often sorted by label or by source, and then a
//! sequence, a held-out block or the first validation sequences would have chats of only one kind.
//!
//! The tokens wait in a temporary file, so a chat takes 16 bytes of memory.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::{DataError, MASKED, NamedSplit, Permutation, token_id};

/// Collects chats, and returns those of each split in a random order.
pub(super) struct ChatShuffler {
    path: PathBuf,
    file: BufWriter<File>,
    written_bytes: u64,
    /// The bytes of each chat in the file, by split.
    chats: [Vec<Range<u64>>; 3],
    /// `(V)`: whether a token occurs with the flag [`MASKED`].
    occurs_masked: Vec<bool>,
}

impl ChatShuffler {
    /// Creates its file in `dir`. All tokens will be below `vocab_size`.
    pub fn create(dir: &Path, vocab_size: usize) -> Result<Self, DataError> {
        let path = dir.join("unshuffled");
        let file = File::options().read(true).write(true).create(true).truncate(true).open(&path);
        Ok(Self {
            file: BufWriter::new(file.map_err(DataError::write(&path))?),
            path,
            written_bytes: 0,
            chats: Default::default(),
            occurs_masked: vec![false; vocab_size],
        })
    }

    pub fn push(&mut self, split: NamedSplit, chat: &[u32]) -> Result<(), DataError> {
        for &token in chat {
            self.occurs_masked[token_id(token) as usize] |= token & MASKED != 0;
        }
        let start = self.written_bytes;
        self.written_bytes += size_of_val(chat) as u64;
        self.chats[split as usize].push(start..self.written_bytes);
        self.file.write_all(bytemuck::cast_slice(chat)).map_err(DataError::write(&self.path))
    }

    /// A masked token that is in no chat: `end_of_text`, or else the lowest. Many templates end
    /// every turn with the former. A byte-level vocabulary has bytes that never occur in UTF-8.
    pub fn separator(&self, end_of_text: u32) -> Result<u32, DataError> {
        let mut candidates = [end_of_text].into_iter().chain(0..self.occurs_masked.len() as u32);
        let unused = candidates.find(|&token| !self.occurs_masked[token as usize]);
        unused.map(|token| token | MASKED).ok_or_else(|| DataError::Input {
            path: self.path.clone(),
            reason: "the prompts use every token, so none can separate the chats; add a padding \
                     token to the tokenizer"
                .into(),
        })
    }

    /// The chat at `position` in the order of `split` under `seed`. `None` after the last one.
    pub fn get(
        &mut self,
        split: NamedSplit,
        seed: u64,
        position: u64,
    ) -> Result<Option<Vec<u32>>, DataError> {
        let chats = &self.chats[split as usize];
        let order = Permutation::new(chats.len() as u64, seed, SHUFFLE_EPOCH);
        let Some(index) = order.get(position) else { return Ok(None) };
        let Range { start, end } = chats[index as usize];
        let mut chat = vec![0u32; (end - start) as usize / size_of::<u32>()];
        self.file.flush().map_err(DataError::write(&self.path))?;
        let read = self.file.get_ref().read_exact_at(bytemuck::cast_slice_mut(&mut chat), start);
        read.map(|()| Some(chat)).map_err(DataError::read(&self.path))
    }

    /// Deletes its file.
    pub fn remove(self) -> Result<(), DataError> {
        drop(self.file);
        fs::remove_file(&self.path).map_err(DataError::write(&self.path))
    }
}

/// No run reaches this epoch, so the order is independent of a loader's with the same seed.
const SHUFFLE_EPOCH: u64 = (1 << 48) - 1;
