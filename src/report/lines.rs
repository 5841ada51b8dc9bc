//! Reads JSON Lines files of any size.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use neuroshard_base::files::check_link;
use rayon::prelude::*;
use serde::de::DeserializeOwned;

use super::Error;

/// The contents of a JSON Lines file.
#[derive(Debug)]
pub(super) struct JsonLines<T> {
    /// The valid rows, in order.
    pub rows: Vec<T>,
    /// The number of lines that could not be parsed.
    pub unreadable: usize,
    /// Number of the first of those, from 1, and what is wrong with it.
    pub first_unreadable: Option<(usize, String)>,
}

impl<T: DeserializeOwned + Send> JsonLines<T> {
    /// Reads the file at `path` piece by piece; lines are parsed by all threads.
    pub fn read(path: &Path) -> Result<Self, Error> {
        // The report quotes the first invalid line.
        check_link(path).map_err(Error::read(path))?;
        let mut file = File::open(path).map_err(Error::read(path))?;
        let mut all = Self { rows: Vec::new(), unreadable: 0, first_unreadable: None };
        let mut buffer = Vec::new();
        let mut line = 1;
        loop {
            let had = buffer.len();
            let read = (&mut file).take(PIECE_BYTES).read_to_end(&mut buffer);
            let is_end = read.map_err(Error::read(path))? == 0;
            let end = match (is_end, buffer[had..].iter().rposition(|b| *b == b'\n')) {
                (true, _) => buffer.len(),
                (false, Some(last)) => had + last + 1,
                // A line may span several reads; one above the limit is invalid.
                (false, None) if buffer.len() < MAX_LINE_BYTES => continue,
                (false, None) => buffer.len(),
            };
            line = all.parse(&buffer[..end], line);
            buffer.drain(..end);
            if is_end {
                return Ok(all);
            }
        }
    }

    /// Adds the lines of `text`, numbered from `line`. Returns the number of the next line.
    fn parse(&mut self, text: &[u8], line: usize) -> usize {
        let lines: Vec<&[u8]> = text.split(|b| *b == b'\n').collect();
        let parsed: Vec<Option<serde_json::Result<T>>> = lines
            .par_iter()
            .with_min_len(256)
            .map(|line| match line.trim_ascii() {
                [] => None,
                line => Some(serde_json::from_slice(line)),
            })
            .collect();
        for (i, row) in parsed.into_iter().enumerate() {
            match row {
                None => {}
                Some(Ok(row)) => self.rows.push(row),
                Some(Err(why)) => {
                    self.unreadable += 1;
                    self.first_unreadable.get_or_insert((line + i, why.to_string()));
                }
            }
        }
        line + lines.len() - 1
    }

    /// A warning about unreadable lines, if there are any.
    pub fn warning(&self, file: &str) -> Option<String> {
        let (line, why) = self.first_unreadable.as_ref()?;
        Some(format!(
            "{file}: {} lines cannot be read; the first is line {line}: {why}",
            self.unreadable
        ))
    }
}

/// Bytes read at a time.
const PIECE_BYTES: u64 = 32 << 20;

/// Longer lines are truncated, and so fail to parse.
const MAX_LINE_BYTES: usize = 64 << 20;

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize, PartialEq)]
    struct Row {
        x: u64,
    }

    #[test]
    fn malformed_lines_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.jsonl");
        std::fs::write(&path, "{\"x\":1}\n\n{\"x\":2,\"y\":[3]}\r\nno\n{\"x\":3}\n{\"x\":")
            .unwrap();
        let lines = JsonLines::<Row>::read(&path).unwrap();
        assert_eq!(lines.rows, [Row { x: 1 }, Row { x: 2 }, Row { x: 3 }]);
        assert_eq!((lines.unreadable, lines.first_unreadable.as_ref().unwrap().0), (2, 4));
        std::fs::write(&path, "").unwrap();
        assert!(JsonLines::<Row>::read(&path).unwrap().warning("a").is_none());
    }

    #[test]
    fn lines_spanning_read_buffers_are_reassembled() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.jsonl");
        let filler = "z".repeat(1 << 20);
        let text: String = (0..40).map(|i| format!("{{\"x\":{i},\"f\":\"{filler}\"}}\n")).collect();
        assert!(text.len() as u64 > PIECE_BYTES);
        std::fs::write(&path, text).unwrap();
        let lines = JsonLines::<Row>::read(&path).unwrap();
        let xs: Vec<u64> = lines.rows.iter().map(|r| r.x).collect();
        assert_eq!(xs, (0..40).collect::<Vec<_>>());
        assert_eq!(lines.unreadable, 0);
    }
}
