//! Normalizes text to UTF-8 without a byte order mark, transcoding UTF-16 if necessary.

use std::io;
use std::io::{Cursor, Read};

/// Decodes `source` to UTF-8 according to its byte order mark, which is stripped. Without one, the
/// bytes pass through unchanged.
pub fn decode(mut source: Box<dyn Read + Send>) -> io::Result<Box<dyn Read + Send>> {
    let mut start = Vec::new();
    source.by_ref().take(3).read_to_end(&mut start)?;
    let mark = match start[..] {
        [0xef, 0xbb, 0xbf] => 3,
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => 2,
        _ => 0,
    };
    let rest = Cursor::new(start[mark..].to_vec()).chain(source);
    Ok(match (mark, start.first()) {
        (2, Some(0xff)) => Box::new(Utf16::new(rest, u16::from_le_bytes)),
        (2, _) => Box::new(Utf16::new(rest, u16::from_be_bytes)),
        _ => Box::new(rest),
    })
}

/// Converts UTF-16 to UTF-8. A unit that is half a character becomes U+FFFD.
struct Utf16<R> {
    source: R,
    unit: fn([u8; 2]) -> u16,
    /// Bytes that were read, but not converted yet: an incomplete character.
    rest: Vec<u8>,
    text: Cursor<Vec<u8>>,
}

impl<R: Read> Utf16<R> {
    fn new(source: R, unit: fn([u8; 2]) -> u16) -> Self {
        Self { source, unit, rest: Vec::new(), text: Cursor::default() }
    }

    /// Converts the next part. Returns false at the end.
    fn convert_next(&mut self) -> io::Result<bool> {
        let mut bytes = std::mem::take(&mut self.rest);
        let got = self.source.by_ref().take(PART_BYTES).read_to_end(&mut bytes)?;
        let ended = (got as u64) < PART_BYTES;
        let mut units: Vec<u16> =
            bytes.chunks_exact(2).map(|pair| (self.unit)([pair[0], pair[1]])).collect();
        if ended {
            // A byte alone is half a unit.
            units.extend((bytes.len() % 2 == 1).then_some(0xdc00));
        } else {
            if units.last().is_some_and(|unit| (0xd800..0xdc00).contains(unit)) {
                units.pop();
            }
            self.rest = bytes.split_off(2 * units.len());
        }
        let text: String =
            char::decode_utf16(units).map(|c| c.unwrap_or(char::REPLACEMENT_CHARACTER)).collect();
        self.text = Cursor::new(text.into_bytes());
        Ok(!ended || !self.text.get_ref().is_empty())
    }
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let got = self.text.read(out)?;
            if got > 0 || out.is_empty() || !self.convert_next()? {
                return Ok(got);
            }
        }
    }
}

/// Bytes that are converted together.
const PART_BYTES: u64 = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(bytes: Vec<u8>) -> String {
        let mut text = String::new();
        decode(Box::new(Cursor::new(bytes))).unwrap().read_to_string(&mut text).unwrap();
        text
    }

    #[test]
    fn marks_say_the_encoding_and_are_no_text() {
        // A part of the file ends within a character of two units.
        let text = format!("a{}", "é\u{1f600}日".repeat(20_000));
        let units: Vec<u16> = text.encode_utf16().collect();
        let little = units.iter().flat_map(|unit| unit.to_le_bytes());
        assert!(decoded([0xff, 0xfe].into_iter().chain(little).collect()) == text);
        let big = units.iter().flat_map(|unit| unit.to_be_bytes());
        assert!(decoded([0xfe, 0xff].into_iter().chain(big).collect()) == text);
        assert!(decoded([b"\xef\xbb\xbf", text.as_bytes()].concat()) == text);
        assert!(decoded(text.clone().into_bytes()) == text);
        for short in ["", "a", "ab", "abc"] {
            assert_eq!(decoded(short.into()), short);
        }
        assert_eq!(decoded(b"\xef\xbb\xbf".to_vec()), "");
        assert_eq!(decoded(b"\xff\xfe".to_vec()), "");
        assert_eq!(decoded(b"\xff\xfea\0\0\xd8b\0c".to_vec()), "a\u{fffd}b\u{fffd}");
    }
}
