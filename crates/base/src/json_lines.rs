//! Reads JSON Lines files in bounded memory, also while another process appends to them.
//!
//! A line counts only once it has its line break. Without one, its writer is still at work or was
//! killed. A damaged line is not the end: the lines after it count.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde::de::{DeserializeOwned, Error as _};

use crate::files;

/// An open file, which is read line by line.
#[derive(Debug)]
pub struct JsonLines {
    reader: BufReader<File>,
    line: Vec<u8>,
    offset: u64,
}

impl JsonLines {
    /// Opens a regular file at `offset`. If that is within a line, the rest of it is damaged.
    pub fn open(path: &Path, offset: u64) -> io::Result<Self> {
        let mut file = files::open_regular(path)?;
        file.seek(SeekFrom::Start(offset))?;
        Ok(Self { reader: BufReader::new(file), line: Vec::new(), offset })
    }

    /// Reads the next line: its record, or why it is damaged. `None` ends the complete lines.
    pub fn read<T: DeserializeOwned>(&mut self) -> io::Result<Option<serde_json::Result<T>>> {
        self.line.clear();
        let length = self.reader.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut self.line)?;
        let record = if self.line.ends_with(b"\n") {
            serde_json::from_slice(&self.line)
        } else if length as u64 == MAX_LINE_BYTES {
            Err(serde_json::Error::custom("the line is too long"))
        } else {
            return Ok(None);
        };
        self.offset += length as u64;
        Ok(Some(record))
    }

    /// The offset after the last line that was returned.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// The bytes of the last line that was read, or those of a torn end.
    pub fn line(&self) -> &[u8] {
        &self.line
    }

    /// Whether the file ends within a line. Ask after [`Self::read`] has returned `None`.
    pub fn is_torn(&self) -> bool {
        !self.line.is_empty()
    }
}

/// How far a growing file has been read.
#[derive(Clone, Debug, Default)]
pub struct LineCursor {
    offset: u64,
    /// The line that ends at the offset.
    last_line: Vec<u8>,
}

impl LineCursor {
    /// Passes the record of each new line to `take`, and skips damaged lines. A torn line is left
    /// for the next call, and a missing file counts as empty.
    pub fn read_new<T: DeserializeOwned>(
        &mut self,
        path: &Path,
        mut take: impl FnMut(T),
    ) -> io::Result<()> {
        let mut lines = match JsonLines::open(path, self.offset) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            lines => lines?,
        };
        while let Some(record) = lines.read()? {
            if let Ok(record) = record {
                take(record);
            }
            self.offset = lines.offset;
            std::mem::swap(&mut self.last_line, &mut lines.line);
        }
        Ok(())
    }

    /// The offset after the last complete line.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Whether the file was cut or replaced, even if it has grown past the cursor since. Its reader
    /// must then start over.
    pub fn is_stale(&self, path: &Path) -> bool {
        let mut line = vec![0; self.last_line.len()];
        let start = self.offset - line.len() as u64;
        files::open_regular(path).is_ok_and(|file| {
            file.read_exact_at(&mut line, start).is_err() || line != self.last_line
        })
    }
}

/// The longest real line, the first of a receipt log, has a few thousand bytes. Longer ones are
/// garbage, such as the zeros that a power cut can leave.
const MAX_LINE_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn damaged_long_and_torn_lines_are_told_apart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.jsonl");
        let long = "\0".repeat(MAX_LINE_BYTES as usize + 9);
        fs::write(&path, format!("1\r\nno\n{long}\n2\n3")).unwrap();
        let mut lines = JsonLines::open(&path, 0).unwrap();
        let all = Vec::from_iter(std::iter::from_fn(|| lines.read::<u32>().unwrap()));
        assert_eq!(all[2].as_ref().unwrap_err().to_string(), "the line is too long");
        let all = Vec::from_iter(all.into_iter().map(Result::ok));
        assert_eq!(all, [Some(1), None, None, None, Some(2)]);
        assert!(lines.is_torn());
        assert_eq!(lines.offset() + 1, path.metadata().unwrap().len());
    }

    #[test]
    fn a_cursor_follows_a_file_until_it_is_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.jsonl");
        let mut cursor = LineCursor::default();
        let mut all: Vec<u32> = Vec::new();
        cursor.read_new(&path, |record| all.push(record)).unwrap();
        for text in ["1\nno\n2", "1\nno\n23\n", "1\nno\n23\n4\n5"] {
            fs::write(&path, text).unwrap();
            assert!(!cursor.is_stale(&path));
            cursor.read_new(&path, |record| all.push(record)).unwrap();
        }
        assert_eq!(all, [1, 23, 4]);
        for text in ["1\n", "1\nno\n23\n7\n8\n"] {
            fs::write(&path, text).unwrap();
            assert!(cursor.is_stale(&path));
        }
    }
}
