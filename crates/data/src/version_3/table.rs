//! CSV and TSV files. The first line is the header, and every row must have its length.

use std::cell::Cell;
use std::io::{self, Cursor, Read};
use std::path::Path;

use csv::{ByteRecord, ErrorKind, ReaderBuilder};
use serde_json::Value;

use super::read::Record;
use crate::DataError;
use crate::input::guards::{Guarded, QuoteGuard};
use crate::input::{BadRecord, Visit, end_at_damage, read_start, visit_document};

/// An open table.
pub(super) struct Table<'a> {
    path: &'a Path,
    is_named_tsv: bool,
    start: Vec<u8>,
    rest: Box<dyn Read>,
}

impl<'a> Table<'a> {
    /// `name` is the one that the file had when the recipe was made.
    pub fn open(path: &'a Path, name: &str, mut rest: Box<dyn Read>) -> Result<Self, DataError> {
        let start = read_start(path, &mut rest, START_BYTES as u64)?;
        let name = name.to_lowercase();
        let is_named_tsv = name.split('.').skip(1).any(|ending| matches!(ending, "tsv" | "tab"));
        Ok(Self { path, is_named_tsv, start, rest })
    }

    /// Reads `column`, with the first delimiter that gives the header such a column.
    pub fn read_texts(self, column: &str, visit: Visit<'_>) -> Result<(), DataError> {
        let path = self.path;
        let find = |it| Some((it, self.header(it).iter().position(|name| name == column)?));
        let Some((delimiter, index)) = DELIMITERS.into_iter().find_map(find) else {
            let reason = format!("no column {column:?}");
            return Err(DataError::Input { path: path.into(), reason });
        };
        self.read_rows(delimiter, |row| {
            match row.and_then(|(line, row)| cell(line, row.get(index).unwrap_or_default())) {
                Ok(text) => visit_document(path, text, visit),
                Err(bad) => visit(Err(bad)),
            }
        })
    }

    /// Reads each row as an object, with the first delimiter that gives the most columns.
    pub fn read_objects(
        self,
        mut visit: impl FnMut(Record) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let most = DELIMITERS.into_iter().rev().max_by_key(|&it| self.header(it).len());
        let delimiter = most.unwrap_or(b',');
        let names = self.header(delimiter);
        self.read_rows(delimiter, |row| {
            visit(row.and_then(|(line, row)| {
                let field = |(name, bytes): (&String, &[u8])| {
                    Ok((name.clone(), Value::String(cell(line, bytes)?)))
                };
                Ok((line, names.iter().zip(row).map(field).collect::<Result<_, BadRecord>>()?))
            }))
        })
    }

    fn header(&self, delimiter: u8) -> Vec<String> {
        let mut reader = ReaderBuilder::new().delimiter(delimiter).from_reader(&self.start[..]);
        let names = reader.byte_headers().into_iter().flatten();
        names.map(|name| String::from_utf8_lossy(name).trim().to_owned()).collect()
    }

    fn read_rows(
        self,
        delimiter: u8,
        mut visit: impl FnMut(Result<(u64, &ByteRecord), BadRecord>) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let mut first_line = self.start.iter().take_while(|byte| !b"\r\n".contains(byte));
        let is_one_column = self.is_named_tsv && !first_line.any(|it| DELIMITERS.contains(it));
        let delimiter = if is_one_column { b'\t' } else { delimiter };
        let has_quoting = delimiter != b'\t' || !has_literal_quotes(&self.start);
        let mut source: Box<dyn Read> = Box::new(Cursor::new(self.start).chain(self.rest));
        if has_quoting {
            source = Box::new(Guarded::new(source, QuoteGuard::new(delimiter)));
        }
        let left = &Cell::new(MAX_ROW_BYTES);
        let mut reader = ReaderBuilder::new()
            .delimiter(delimiter)
            .quoting(has_quoting)
            .from_reader(Bounded { source, left });
        let mut row = ByteRecord::new();
        loop {
            left.set(MAX_ROW_BYTES);
            let line = reader.position().line();
            let bad =
                |why, loses_rest| BadRecord { loses_rest, ..BadRecord::new("line", line, why) };
            match reader.read_byte_record(&mut row).map_err(csv::Error::into_kind) {
                Ok(false) => return Ok(()),
                Ok(true) => visit(Ok((line, &row)))?,
                Err(ErrorKind::Io(_)) if left.get() == 0 => {
                    return visit(Err(bad("a row without an end", true)));
                }
                Err(ErrorKind::Io(error)) => return end_at_damage(self.path, line, error, visit),
                Err(_) => {
                    let loses_rest = reader.position().line() - line > MAX_SKIPPED_LINES;
                    visit(Err(bad("not as many values as columns", loses_rest)))?;
                }
            }
        }
    }
}

fn cell(line: u64, bytes: &[u8]) -> Result<String, BadRecord> {
    String::from_utf8(bytes.into()).map_err(|_| BadRecord::new("line", line, "not UTF-8"))
}

/// Whether every quote in `start` is doubled, opens a value at its start, or closes one at its end.
fn quotes_enclose_values(start: &[u8]) -> bool {
    let is_edge = |byte: Option<&u8>| byte.is_none_or(|byte| b"\t\r\n\"".contains(byte));
    let quotes = (0..start.len()).filter(|&at| start[at] == b'"');
    let may_be_closed = quotes.clone().count() % 2 == 0 || start.len() >= START_BYTES;
    may_be_closed
        && quotes.enumerate().all(|(number, at)| {
            is_edge(if number % 2 == 0 { start[..at].last() } else { start.get(at + 1) })
        })
}

/// Whether the lines of a TSV file are whole rows, with quotes that no quoting writer would emit.
fn has_literal_quotes(start: &[u8]) -> bool {
    let text = String::from_utf8_lossy(start);
    let whole = if start.len() >= START_BYTES { text.rfind('\n').unwrap_or(0) } else { text.len() };
    let lines = || text[..whole].lines().filter(|line| !line.is_empty());
    let columns = lines().next().map(|line| line.split('\t').count());
    let is_literal = |value: &str| match value.strip_prefix('"').and_then(|v| v.strip_suffix('"')) {
        Some(quoted) => quoted.replace("\"\"", "").contains('"'),
        None => value.contains('"'),
    };
    let (rows, others): (Vec<_>, Vec<_>) =
        lines().partition(|line| Some(line.split('\t').count()) == columns);
    if (!others.is_empty() || columns == Some(1)) && quotes_enclose_values(start) {
        return false;
    }
    rows.iter().filter(|row| row.split('\t').any(is_literal)).count() > others.len()
}

/// Fails once no bytes are `left` for the current row.
struct Bounded<'a> {
    source: Box<dyn Read>,
    left: &'a Cell<u64>,
}

impl Read for Bounded<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.left.get() == 0 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let got = self.source.read(out)?;
        self.left.update(|left| left.saturating_sub(got as u64));
        Ok(got)
    }
}

const DELIMITERS: [u8; 4] = *b",\t;|";
const MAX_ROW_BYTES: u64 = 64 << 20;
/// A malformed row with more lines hides an unknown number of rows.
const MAX_SKIPPED_LINES: u64 = 100;
/// The bytes that decide the dialect.
const START_BYTES: usize = 1 << 20;
