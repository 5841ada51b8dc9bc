//! Splits text into pieces of limited size, and checks it while reading.

use std::io::Read;
use std::path::{Path, PathBuf};

use crate::DataError;

/// The pieces of a text, which are encoded separately.
///
/// A piece ends before the last ASCII white space that follows a letter, within its first
/// [`PIECE_BYTES`]. If there is none, the limit is [`MAX_PIECE_BYTES`]. If there is still none, the
/// piece ends after the last complete character. The byte-level splitting of GPT-2 never joins
/// words over such a white space, so the pieces give the same tokens as the whole text. The ends of
/// pieces depend only on the bytes of the text.
pub(crate) struct Pieces<R> {
    path: PathBuf,
    reader: R,
    /// Bytes that were read, but not returned yet.
    pending: Vec<u8>,
    /// Offset of `pending` in the text.
    offset: u64,
    ended: bool,
    /// Whether many NUL bytes mean that the file is not text.
    nul_is_binary: bool,
}

impl<'a> Pieces<&'a [u8]> {
    /// The pieces of a string. NUL bytes are allowed.
    pub fn from_text(path: &Path, text: &'a str) -> Self {
        Self { nul_is_binary: false, ..Self::new(path, text.as_bytes()) }
    }
}

impl<R: Read> Pieces<R> {
    /// A text with at most this many bytes is one piece.
    pub const BYTES: usize = PIECE_BYTES;

    /// The pieces of the contents of `reader`. `path` is for errors.
    pub fn new(path: &Path, reader: R) -> Self {
        Self {
            path: path.to_path_buf(),
            reader,
            pending: Vec::new(),
            offset: 0,
            ended: false,
            nul_is_binary: true,
        }
    }

    /// The next piece. `None` at the end. Many NUL bytes and invalid UTF-8 are errors.
    pub fn next_piece(&mut self) -> Result<Option<String>, DataError> {
        self.fill(PIECE_BYTES)?;
        let mut cut = self.cut()?;
        if cut.is_none() {
            self.fill(MAX_PIECE_BYTES)?;
            cut = self.cut()?;
        }
        let end = cut.unwrap_or_else(|| valid_prefix(&self.pending).len());
        if end == 0 {
            return Ok(None);
        }
        let rest = self.pending.split_off(end);
        let piece = std::mem::replace(&mut self.pending, rest);
        self.offset += end as u64;
        // `cut` has checked these bytes.
        String::from_utf8(piece).map(Some).map_err(|e| DataError::InvalidUtf8 {
            path: self.path.clone(),
            offset: self.offset - end as u64 + e.utf8_error().valid_up_to() as u64,
        })
    }

    /// Reads until `len` bytes are pending, or until the text ends.
    fn fill(&mut self, len: usize) -> Result<(), DataError> {
        if self.ended || self.pending.len() >= len {
            return Ok(());
        }
        let missing = (len - self.pending.len()) as u64;
        let got = self
            .reader
            .by_ref()
            .take(missing)
            .read_to_end(&mut self.pending)
            .map_err(DataError::read(&self.path))?;
        self.ended = (got as u64) < missing;
        Ok(())
    }

    /// Checks the pending bytes, and returns where a piece can end.
    fn cut(&self) -> Result<Option<usize>, DataError> {
        let bytes = &self.pending;
        // A text may contain a stray NUL; binary files have many.
        let nuls = bytes.iter().filter(|&&b| b == 0).count();
        if self.nul_is_binary && nuls > 1 + bytes.len() / 1024 {
            let first = bytes.iter().position(|&b| b == 0).unwrap_or_default();
            let offset = self.offset + first as u64;
            return Err(DataError::BinaryText { path: self.path.clone(), offset });
        }
        let text = match std::str::from_utf8(bytes) {
            Ok(text) => text,
            // The next bytes may complete an incomplete character.
            Err(e) if e.error_len().is_none() && !self.ended => valid_prefix(bytes),
            Err(e) => {
                let offset = self.offset + e.valid_up_to() as u64;
                return Err(DataError::InvalidUtf8 { path: self.path.clone(), offset });
            }
        };
        if self.ended {
            return Ok(Some(text.len()));
        }
        let mut after = None;
        for (at, c) in text.char_indices().rev() {
            if let Some(end) = after
                && c.is_alphabetic()
            {
                return Ok(Some(end));
            }
            after = c.is_ascii_whitespace().then_some(at);
        }
        Ok(None)
    }
}

/// The longest prefix that is UTF-8.
fn valid_prefix(bytes: &[u8]) -> &str {
    bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid())
}

/// Bytes of a piece, if the text has white space.
const PIECE_BYTES: usize = 64 << 10;
/// The maximum number of bytes of a piece.
const MAX_PIECE_BYTES: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn pieces(bytes: &[u8]) -> Result<Vec<String>, DataError> {
        let mut pieces = Pieces::new(Path::new("t.txt"), bytes);
        let mut all = Vec::new();
        while let Some(piece) = pieces.next_piece()? {
            all.push(piece);
        }
        Ok(all)
    }

    #[test]
    fn pieces_split_before_whitespace_and_concatenate_to_the_text() {
        for word in ["word ", "Wörter über Wörter\n\n", "a1 , \r\n b ", "日本語 "] {
            let text = word.repeat(300_000 / word.len());
            let all = pieces(text.as_bytes()).unwrap();
            assert!(all.len() > 3);
            assert_eq!(all.concat(), text);
            assert!(all[1..].iter().all(|p| p.starts_with([' ', '\n', '\r'])));
            assert!(all.iter().all(|p| p.len() <= PIECE_BYTES));
        }
    }

    #[test]
    fn text_without_whitespace_splits_at_char_boundaries() {
        let text = "語".repeat(800_000);
        let all = pieces(text.as_bytes()).unwrap();
        assert_eq!(all.concat(), text);
        assert_eq!(all.len(), 3);
        assert!(all.iter().all(|p| p.len() <= MAX_PIECE_BYTES));
    }

    #[test]
    fn errors_report_their_offset() {
        let mut text = "some words ".repeat(20_000).into_bytes();
        let at = 150_000;
        text[at] = 0;
        assert_eq!(pieces(&text).unwrap().concat().as_bytes(), text);
        text[at..at + 100].fill(0);
        let error = pieces(&text).unwrap_err();
        assert!(matches!(error, DataError::BinaryText { offset, .. } if offset == at as u64));
        text[at..at + 100].fill(0xff);
        let error = pieces(&text).unwrap_err();
        assert!(matches!(error, DataError::InvalidUtf8 { offset, .. } if offset == at as u64));
        // The text ends within a character.
        let error = pieces(b"abc\xc3").unwrap_err();
        assert!(matches!(error, DataError::InvalidUtf8 { offset: 3, .. }));
        assert!(pieces(b"").unwrap().is_empty());
    }
}
