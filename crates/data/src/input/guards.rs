//! Detects corruption that a record parser would mistake for one long record.

use std::io::{self, Read};

use super::decompress::Damage;

/// Checks a stream as it is read.
pub trait Guard {
    /// Checks the next bytes, which are empty at the end. An error has the number of valid bytes.
    fn check(&mut self, bytes: &[u8]) -> Result<(), (usize, &'static str)>;
}

/// A stream that ends with [`Damage`] where its guard objects.
pub struct Guarded<R, G> {
    source: R,
    guard: G,
    damage: Option<Damage>,
}

impl<R, G> Guarded<R, G> {
    pub fn new(source: R, guard: G) -> Self {
        Self { source, guard, damage: None }
    }
}

impl<R: Read, G: Guard> Read for Guarded<R, G> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut len = 0;
        if self.damage.is_none() && !out.is_empty() {
            len = self.source.read(out)?;
            if let Err((valid, reason)) = self.guard.check(&out[..len]) {
                self.damage = Some(Damage(format!("{reason}, and the rest is lost")));
                len = valid;
            }
        }
        match &self.damage {
            Some(damage) if len == 0 => Err(io::Error::other(damage.clone())),
            _ => Ok(len),
        }
    }
}

/// Rejects the holes that a crash or an interrupted download leaves in a file.
#[derive(Default)]
pub struct HoleGuard {
    /// The length of the current run of NUL bytes.
    nuls: usize,
}

impl Guard for HoleGuard {
    fn check(&mut self, bytes: &[u8]) -> Result<(), (usize, &'static str)> {
        if !bytes.contains(&0) {
            self.nuls = 0;
            return Ok(());
        }
        for (at, &byte) in bytes.iter().enumerate() {
            self.nuls = if byte == 0 { self.nuls + 1 } else { 0 };
            if self.nuls == MIN_HOLE_BYTES {
                return Err((at, "a block of NUL bytes is here, as in an incomplete download"));
            }
        }
        Ok(())
    }
}

/// Rejects a stray quote that would join the rows of a table. The csv crate accepts a quoted field
/// that never ends, or that continues after its closing quote.
pub struct QuoteGuard {
    delimiter: u8,
    state: FieldState,
    /// Whether the current quoted field contains a line break.
    is_multiline: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldState {
    Start,
    Unquoted,
    Quoted,
    /// After a quote that closes the field, unless another one follows.
    AfterQuote,
    /// In the spaces after a closing quote.
    Padding,
}

impl QuoteGuard {
    pub fn new(delimiter: u8) -> Self {
        Self { delimiter, state: FieldState::Start, is_multiline: false }
    }
}

impl Guard for QuoteGuard {
    fn check(&mut self, bytes: &[u8]) -> Result<(), (usize, &'static str)> {
        use FieldState::{AfterQuote, Padding, Quoted, Start, Unquoted};
        if bytes.is_empty() && self.state == Quoted {
            return Err((0, "truncated, or a quote in this row is never closed"));
        }
        for (at, &byte) in bytes.iter().enumerate() {
            let is_line_break = matches!(byte, b'\r' | b'\n');
            self.state = match self.state {
                Quoted if byte == b'"' => AfterQuote,
                Quoted => {
                    self.is_multiline |= is_line_break;
                    Quoted
                }
                Start | AfterQuote if byte == b'"' => Quoted,
                _ if is_line_break || byte == self.delimiter => {
                    self.is_multiline = false;
                    Start
                }
                AfterQuote | Padding if byte == b' ' => Padding,
                AfterQuote | Padding if self.is_multiline => {
                    return Err((at, "a quote in this row is unclosed, or not escaped as \"\""));
                }
                _ => Unquoted,
            };
        }
        Ok(())
    }
}

/// A file system block of 4 KiB, decoded as UTF-16.
const MIN_HOLE_BYTES: usize = 2048;

#[cfg(test)]
mod tests {
    use super::*;

    /// The offset of the damage, which must not depend on the sizes of the reads.
    fn damage_offset<G: Guard>(text: &str, guard: impl Fn() -> G) -> Option<usize> {
        let read = |split| {
            let (head, tail) = text.as_bytes().split_at(split);
            let mut valid = Vec::new();
            let result = Guarded::new(head.chain(tail), guard()).read_to_end(&mut valid);
            result.err().map(|_| valid.len())
        };
        let offset = read(0);
        assert!((1..text.len()).all(|split| read(split) == offset), "{text:?}");
        offset
    }

    #[test]
    fn only_quotes_that_join_rows_are_damage() {
        for (text, offset) in [
            ("1,'a\n''b'''\r\n2,'c'", None),
            ("1,5' tall\n2,'a\nb','No,' he said\n", None),
            ("'a\nb' ,c\n", None),
            ("'a\nb' c\n", Some(6)),
            ("1,'a\n2,b\n", Some(9)),
            ("1,'a\n2,'b'\n", Some(8)),
        ] {
            let found = damage_offset(&text.replace('\'', "\""), || QuoteGuard::new(b','));
            assert_eq!(found, offset, "{text:?}");
        }
    }

    #[test]
    fn only_long_runs_of_nuls_are_damage() {
        let run = "\0".repeat(MIN_HOLE_BYTES - 1);
        assert_eq!(damage_offset(&format!("{run}a{run}"), HoleGuard::default), None);
        assert_eq!(damage_offset(&format!("a{run}\0b"), HoleGuard::default), Some(MIN_HOLE_BYTES));
    }
}
