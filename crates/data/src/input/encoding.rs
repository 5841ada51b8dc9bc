//! Turns the bytes of a file into UTF-8 with line feeds, however it was saved.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs_io::DecodeReaderBytesBuilder;

use super::guards::{Guard, Guarded};

/// The remedy for every encoding that is not read. Which one a file has cannot be known.
pub const SAVE_AS_UTF8: &str = "save it as UTF-8, or as UTF-16 with a byte order mark";

/// The text of `source`, in which CRLF and a lone CR have become LF. Bytes that are not UTF-8 are
/// passed on, so that the reader can say where they are.
pub fn decode(source: Box<dyn Read + Send>) -> io::Result<Box<dyn Read + Send>> {
    Ok(Box::new(LineFeeds { source: transcode(source)?, is_after_cr: false }))
}

/// The text of a small file that a person wrote, such as a config file. It keeps its line ends.
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let mut text = Vec::new();
    transcode(Box::new(Cursor::new(bytes.to_vec())))?.read_to_end(&mut text)?;
    let valid = text.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let valid = valid.split('\0').next().unwrap_or_default();
    if valid.len() == text.len() {
        return Ok(valid.to_owned());
    }
    let line = valid.split('\n').count();
    let reason = format!("line {line} is not UTF-8 text; {SAVE_AS_UTF8}");
    Err(io::Error::new(io::ErrorKind::InvalidData, reason))
}

/// Follows a byte order mark, and removes it.
fn transcode(mut source: Box<dyn Read + Send>) -> io::Result<Box<dyn Read + Send>> {
    let mut start = Vec::new();
    source.by_ref().take(2).read_to_end(&mut start)?;
    let is_utf16 = matches!(start[..], [0xff, 0xfe] | [0xfe, 0xff]);
    let text = DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(Cursor::new(start).chain(source));
    if is_utf16 {
        // Into a large buffer, the decoder writes only whole characters.
        return Ok(Box::new(BufReader::new(Guarded::new(text, ReplacementGuard))));
    }
    Ok(Box::new(text))
}

/// Rejects the character that the decoder silently puts in place of invalid UTF-16.
struct ReplacementGuard;

impl Guard for ReplacementGuard {
    fn check(&mut self, bytes: &[u8]) -> Result<(), (usize, &'static str)> {
        let reason = "invalid UTF-16 is here, or U+FFFD, which only a file in UTF-8 may contain";
        let at = String::from_utf8_lossy(bytes).find(char::REPLACEMENT_CHARACTER);
        at.map_or(Ok(()), |at| Err((at, reason)))
    }
}

/// Converts line ends to LF.
struct LineFeeds<R> {
    source: R,
    /// Whether the last byte was a CR, so that an LF would belong to the same line end.
    is_after_cr: bool,
}

impl<R: Read> Read for LineFeeds<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let got = self.source.read(out)?;
            let mut from = 0;
            let mut to = 0;
            while from < got {
                from += usize::from(self.is_after_cr && out[from] == b'\n');
                let len = (&out[from..got]).skip_until(b'\r')?;
                if from != to {
                    out.copy_within(from..from + len, to);
                }
                from += len;
                to += len;
                self.is_after_cr = len > 0 && out[to - 1] == b'\r';
                if self.is_after_cr {
                    out[to - 1] = b'\n';
                }
            }
            if to > 0 || got == 0 {
                return Ok(to);
            }
        }
    }
}
