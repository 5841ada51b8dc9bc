//! Follows `metrics.jsonl` as it grows, including across a resume that truncates it.

use std::fs::File;
use std::io;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::MetricsRecord;

/// Follows a growing file, like `tail -f`.
#[derive(Debug)]
pub struct TailReader {
    path: PathBuf,
    /// Bytes of the complete lines read so far.
    offset: u64,
    /// The last line read, or its last bytes, to detect that the file was rewritten.
    last: Vec<u8>,
}

/// The lines appended since the last call.
#[derive(Debug)]
pub struct NewLines {
    /// What happened to the file since the last call.
    pub change: FileChange,
    /// The lines, in order.
    pub lines: Vec<MetricsRecord>,
    /// Lines that could not be read.
    pub unreadable: usize,
}

/// What happened to the file since the last call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileChange {
    /// Lines were appended, or nothing happened.
    Appended,
    /// The file was replaced or truncated, so all its lines are read again.
    Replaced,
}

impl TailReader {
    /// Follows the file at `path`, which need not exist yet. The first read returns all of it.
    pub fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), offset: 0, last: Vec::new() }
    }

    /// Returns the complete lines written since the last call; none if the file does not exist.
    pub fn read_new(&mut self) -> io::Result<NewLines> {
        let mut new_lines =
            NewLines { change: FileChange::Appended, lines: Vec::new(), unreadable: 0 };
        let file = match File::open(&self.path) {
            Ok(file) => Some(file),
            Err(e) if e.kind() == io::ErrorKind::NotFound => None,
            Err(e) => return Err(e),
        };
        let same = match &file {
            Some(file) => self.last_line_is_unchanged(file)?,
            None => self.offset == 0,
        };
        if !same {
            (self.offset, self.last, new_lines.change) = (0, Vec::new(), FileChange::Replaced);
        }
        if let Some(file) = file {
            self.read(&file, &mut new_lines)?;
        }
        Ok(new_lines)
    }

    /// Whether the last line that was read is still there.
    fn last_line_is_unchanged(&self, file: &File) -> io::Result<bool> {
        let mut found = vec![0; self.last.len()];
        match file.read_exact_at(&mut found, self.offset - self.last.len() as u64) {
            Ok(()) => Ok(found == self.last),
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Reads from where the last call ended to the end, piece by piece.
    fn read(&mut self, file: &File, new_lines: &mut NewLines) -> io::Result<()> {
        let mut buffer = Vec::new();
        let mut from = self.offset;
        loop {
            let had = buffer.len();
            let mut piece = OffsetReader { file, offset: from }.take(PIECE_BYTES);
            let read = piece.read_to_end(&mut buffer)?;
            if read == 0 {
                return Ok(());
            }
            from += read as u64;
            let end = match buffer[had..].iter().rposition(|b| *b == b'\n') {
                Some(last) => had + last + 1,
                None if buffer.len() < MAX_LINE_BYTES => continue,
                // No line of ours is so long.
                None => buffer.len(),
            };
            for line in buffer[..end].split_inclusive(|b| *b == b'\n') {
                match serde_json::from_slice(line) {
                    Ok(line) => new_lines.lines.push(line),
                    Err(_) if line.trim_ascii().is_empty() => {}
                    Err(_) => new_lines.unreadable += 1,
                }
                self.last.clear();
                self.last.extend_from_slice(&line[line.len().saturating_sub(MARK_BYTES)..]);
            }
            self.offset += end as u64;
            buffer.drain(..end);
        }
    }
}

/// A file from a place on.
struct OffsetReader<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for OffsetReader<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(to, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

/// Bytes read at a time.
const PIECE_BYTES: u64 = 8 << 20;

/// A longer line is none.
const MAX_LINE_BYTES: usize = 32 << 20;

/// Bytes kept of the last line. It includes full-precision timings, so it is unique.
const MARK_BYTES: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::io::Write;

    fn line(step: u64, ms: f64) -> String {
        format!("{{\"kind\":\"step\",\"step\":{step},\"step_ms\":{ms}}}\n")
    }

    fn append(path: &Path, text: &str) {
        let mut file = fs::OpenOptions::new().append(true).create(true).open(path).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }

    fn steps(new_lines: &NewLines) -> Vec<u64> {
        new_lines.lines.iter().map(MetricsRecord::step).collect()
    }

    #[test]
    fn lines_come_once_and_whole() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("metrics.jsonl");
        let mut tail = TailReader::new(&path);
        assert!(tail.read_new().unwrap().lines.is_empty());
        append(&path, &(line(1, 1.5) + &line(2, 2.5)[..10]));
        assert_eq!(steps(&tail.read_new().unwrap()), [1]);
        assert!(tail.read_new().unwrap().lines.is_empty());
        append(&path, &(line(2, 2.5)[10..].to_owned() + "\nnonsense\n" + &line(3, 3.5)));
        let new_lines = tail.read_new().unwrap();
        assert_eq!(
            (steps(&new_lines), new_lines.change, new_lines.unreadable),
            (vec![2, 3], FileChange::Appended, 1)
        );
    }

    #[test]
    fn a_resume_is_told_from_the_beginning_even_if_the_file_has_grown_past() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("metrics.jsonl");
        let mut tail = TailReader::new(&path);
        let whole: String = (1..=5).map(|i| line(i, i as f64)).collect();
        append(&path, &whole);
        assert_eq!(steps(&tail.read_new().unwrap()).len(), 5);
        // Truncated to 2 steps, then 8 written, between two polls.
        let kept = (line(1, 1.0) + &line(2, 2.0)).len();
        fs::write(&path, &whole[..kept]).unwrap();
        append(&path, &(3..=8).map(|i| line(i, 0.25 + i as f64)).collect::<String>());
        let new_lines = tail.read_new().unwrap();
        assert_eq!(
            (steps(&new_lines), new_lines.change),
            ((1..=8).collect(), FileChange::Replaced)
        );
        // Truncated, and nothing written.
        fs::write(&path, &whole[..kept]).unwrap();
        let new_lines = tail.read_new().unwrap();
        assert_eq!((steps(&new_lines), new_lines.change), (vec![1, 2], FileChange::Replaced));
        fs::remove_file(&path).unwrap();
        assert_eq!(tail.read_new().unwrap().change, FileChange::Replaced);
        assert_eq!(tail.read_new().unwrap().change, FileChange::Appended);
    }

    #[test]
    fn pieces_do_not_break_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("metrics.jsonl");
        let filler = "z".repeat(1000);
        let text: String = (1..=9000)
            .map(|i| format!("{{\"kind\":\"step\",\"step\":{i},\"filler\":\"{filler}\"}}\n"))
            .collect();
        assert!(text.len() as u64 > PIECE_BYTES);
        append(&path, &text);
        let new_lines = TailReader::new(&path).read_new().unwrap();
        assert_eq!((new_lines.lines.len(), new_lines.unreadable), (9000, 0));
    }
}
