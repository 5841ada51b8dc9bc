//! The one reader of the rows of CSV and TSV files, for texts and for chats.
//!
//! It pads short rows, and drops empty rows and repeated titles and headers.

use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use csv::{ByteRecord, ErrorKind};
use serde_json::Value;

use super::decompress::Damage;
use super::encoding::SAVE_AS_UTF8;
use super::guards::{Guard, QuoteGuard};
use super::table_header::{Header, Padding, dialect, name};
use super::{BadRecord, Columns, Visit, end_at_damage, read_start, visit_document};
use crate::DataError;

/// The header with the columns `named`, or else the likely one.
pub(super) fn header(mut source: impl Read, named: Option<&Columns>) -> Header {
    let start = read_start(Path::new(""), &mut source, START_BYTES).unwrap_or_default();
    Header::find(&start, named).unwrap_or_else(|likely| likely)
}

/// Reads the texts of `column`, which is spelled as in the header.
pub fn read(
    path: &Path,
    source: impl Read,
    column: &str,
    visit: Visit<'_>,
) -> Result<(), DataError> {
    for_each_row(path, source, &Columns::Text(column.into()), |row| {
        let text = row.and_then(|row| {
            let cell = row.cells().find(|(name, _)| *name == column);
            row.text(cell.map_or(&[], |(_, cell)| cell))
        });
        match text {
            Ok(text) => visit_document(path, text, visit),
            Err(bad) => visit(Err(bad)),
        }
    })
}

/// Calls `visit` with the line of each row, and an object of its cells.
pub fn read_rows(
    path: &Path,
    source: impl Read,
    columns: &Columns,
    mut visit: impl FnMut(Result<(u64, Value), BadRecord>) -> Result<(), DataError>,
) -> Result<(), DataError> {
    for_each_row(path, source, columns, |row| {
        visit(row.and_then(|row| {
            let field = |(name, cell): (&String, &[u8])| Ok((name.clone(), row.text(cell)?));
            Ok((row.line, row.cells().map(field).collect::<Result<_, BadRecord>>()?))
        }))
    })
}

/// A row of data.
struct Row<'a> {
    /// Where it begins.
    line: u64,
    names: &'a [String],
    cells: &'a ByteRecord,
}

impl Row<'_> {
    /// The cell of each column that has a name. Those that a short row lacks are empty.
    fn cells(&self) -> impl Iterator<Item = (&String, &[u8])> {
        let cells = self.cells.iter().chain(std::iter::repeat(&[][..]));
        self.names.iter().zip(cells).filter(|(name, _)| !name.is_empty())
    }

    fn text(&self, cell: &[u8]) -> Result<String, BadRecord> {
        let invalid = |_| BadRecord::new("line", self.line, format!("not UTF-8; {SAVE_AS_UTF8}"));
        String::from_utf8(cell.into()).map_err(invalid)
    }

    /// Rejects a row of this many `lines` whose cells cannot be assigned to the columns.
    fn check(self, lines: u64, delimiter: u8) -> Result<Self, BadRecord> {
        let len = self.cells.len();
        let columns = self.names.len();
        // Two stray quotes make one cell of all rows between them.
        let last = self.cells.iter().next_back().unwrap_or_default();
        let has_rows = || last.split(|&it| it == b'\n').all(|line| line.contains(&delimiter));
        let is_joined = len < columns && (lines > MAX_SKIPPED_LINES || lines > 2 && has_rows());
        if !is_joined && self.cells.iter().skip(columns).all(|it| it.trim_ascii().is_empty()) {
            return Ok(self);
        }
        let reason = format!(
            "{len} values in {columns} columns; a field that contains the delimiter needs quotes"
        );
        let loses_rest = is_joined || lines > MAX_SKIPPED_LINES;
        Err(BadRecord { loses_rest, ..BadRecord::new("line", self.line, reason) })
    }
}

/// Calls `visit` with each row of data in the table that has these `columns`.
fn for_each_row(
    path: &Path,
    mut source: impl Read,
    columns: &Columns,
    mut visit: impl FnMut(Result<Row<'_>, BadRecord>) -> Result<(), DataError>,
) -> Result<(), DataError> {
    let fail = |reason| DataError::Input { path: path.to_path_buf(), reason };
    let start = read_start(path, &mut source, START_BYTES)?;
    let header = Header::find(&start, Some(columns));
    let mut header = header.map_err(|likely| fail(likely.describe_missing(Some(columns))))?;
    let is_twice = |name: &&String| header.names.iter().filter(|it| it == name).count() > 1;
    if let Some(name) = header.names.iter().filter(|it| columns.include(it)).find(is_twice) {
        return Err(fail(format!("its header has the column {name:?} twice; rename one")));
    }
    let has_quoting = header.has_quoting(&start, (start.len() as u64) < START_BYTES);
    let source = BufReader::new(start[header.offset..].chain(source));
    let lines = Lines::new(source, &header, has_quoting);
    let mut reader = dialect(header.delimiter, has_quoting).from_reader(lines);
    let mut cells = ByteRecord::new();
    loop {
        let read = reader.read_byte_record(&mut cells);
        let (line, lines) = reader.get_mut().end_row();
        match read.map_err(csv::Error::into_kind) {
            Ok(false) => return Ok(()),
            Ok(true) if line == header.line || !is_data(&cells, &mut header) => {}
            Ok(true) => {
                let row = Row { line, names: &header.names, cells: &cells };
                visit(row.check(lines, header.delimiter))?;
            }
            Err(ErrorKind::Io(error)) => return end_at_damage(path, line, error, visit),
            Err(other) => return Err(fail(format!("line {line} is not a row: {other:?}"))),
        }
    }
}

/// Whether a row is neither empty nor a copy of a title or of the `header`, as concatenated files
/// have them. The header takes the order of its copy.
fn is_data(cells: &ByteRecord, header: &mut Header) -> bool {
    let filled = || cells.iter().map(name).filter(|cell| !cell.is_empty());
    if cells.as_slice().trim_ascii().is_empty() {
        return false;
    }
    if header.titles.iter().any(|title| filled().eq(title.iter().map(|it| &it[..]))) {
        return false;
    }
    let own = |cell: &str| header.names.iter().find(|name| name.eq_ignore_ascii_case(cell));
    let Some(found) = filled().map(|cell| own(&cell)).collect::<Option<Vec<_>>>() else {
        return true;
    };
    if !header.names.iter().all(|name| name.is_empty() || found.contains(&name)) {
        return true;
    }
    let names = cells.iter().map(|cell| own(&name(cell)).cloned().unwrap_or_default());
    header.names = names.collect();
    false
}

/// Hands the parser one line at a time, and so knows where each row begins.
struct Lines<R> {
    source: R,
    /// The current line.
    text: Cursor<Vec<u8>>,
    number: u64,
    /// The first line of the current row.
    first: Option<u64>,
    row_bytes: u64,
    guard: Option<QuoteGuard>,
    padding: Option<Padding>,
}

impl<R: BufRead> Lines<R> {
    /// `source` begins with the `header`.
    fn new(source: R, header: &Header, has_quoting: bool) -> Self {
        let &Header { delimiter, line, has_padding, .. } = header;
        Self {
            source,
            text: Cursor::default(),
            number: line - 1,
            first: None,
            row_bytes: 0,
            guard: has_quoting.then(|| QuoteGuard::new(delimiter)),
            padding: has_padding.then(|| Padding::new(delimiter)),
        }
    }

    /// The first line of the row that the parser has just read, and its number of lines.
    fn end_row(&mut self) -> (u64, u64) {
        self.row_bytes = 0;
        let first = self.first.take().unwrap_or(self.number);
        (first, self.number + 1 - first)
    }

    fn next_line(&mut self) -> io::Result<()> {
        let damage = |reason| Err(io::Error::other(Damage(reason)));
        self.text.set_position(0);
        self.number += 1;
        let line = self.text.get_mut();
        line.clear();
        self.source.by_ref().take(MAX_ROW_BYTES + 1 - self.row_bytes).read_until(b'\n', line)?;
        // The parser skips empty lines between rows.
        if self.first.is_some() || line != b"\n" {
            self.first.get_or_insert(self.number);
            self.row_bytes += line.len() as u64;
        }
        if self.row_bytes > MAX_ROW_BYTES {
            let row = format!("a row of more than {MAX_ROW_BYTES} bytes");
            return damage(format!("{row} begins here: a quote is missing"));
        }
        if let Some(padding) = &mut self.padding {
            padding.remove(line);
        }
        match self.guard.as_mut().map(|guard| guard.check(line)) {
            Some(Err((_, reason))) => damage(format!("{reason}, and the rest is lost")),
            _ => Ok(()),
        }
    }
}

impl<R: BufRead> Read for Lines<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.text.fill_buf()?.is_empty() {
            self.next_line()?;
        }
        self.text.read(out)
    }
}

/// The longest row. It is kept in memory.
const MAX_ROW_BYTES: u64 = 64 << 20;
/// A malformed row with more lines is probably many rows between two stray quotes.
const MAX_SKIPPED_LINES: u64 = 100;
/// Bytes sampled to detect the table's dialect.
const START_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::super::Item;
    use super::*;

    /// The texts, and the lines that cannot be read.
    fn read_all(bytes: &[u8]) -> (Vec<String>, Vec<u64>) {
        let mut texts = vec![String::new()];
        let mut bad = Vec::new();
        read(Path::new("x"), bytes, "text", &mut |item| {
            match item {
                Ok(Item::Text(text)) => texts.last_mut().unwrap().push_str(&text),
                Ok(Item::Tokens(_)) => unreachable!(),
                Ok(Item::End) => texts.push(String::new()),
                Err(record) => bad.push(record.number),
            }
            Ok(())
        })
        .unwrap();
        texts.pop();
        (texts, bad)
    }

    #[test]
    fn every_separator_and_quotes_are_read() {
        for separator in [",", ";", "\t", "|"] {
            let table = "id,text\n1,\"a \"\"b\"\",\n\nc\"\n2,d\n3,\n".replace(',', separator);
            let (texts, bad) = read_all(table.as_bytes());
            assert_eq!(texts, [&format!("a \"b\"{separator}\n\nc"), "d", ""], "{separator:?}");
            assert!(bad.is_empty(), "{bad:?}");
        }
    }

    #[test]
    fn quotes_in_plain_tsv_do_not_join_rows() {
        let (texts, _) = read_all(b"id\ttext\n1\t\"Come\n2\tin,\"\n3\t\"No,\" he said\n");
        assert_eq!(texts, ["\"Come", "in,\"", "\"No,\" he said"]);
        assert_eq!(read_all(b"id\ttext\n1\t\"a\n9\n2\tb\" c\n").0, ["\"a", "", "b\" c"]);
        let code = b"id\ttext\n1\t\"{\n\tf(\"\"a\"\")\n}\"\n";
        assert_eq!(read_all(code).0, ["{\n\tf(\"a\")\n}"]);
        assert_eq!(read_all(b"id\ttext\n1\t\"a \"\"b\"\"\"\n").0, ["a \"b\""]);
    }

    #[test]
    fn single_column_keeps_commas_and_quotes() {
        let texts = |bytes| read_all(bytes).0;
        assert_eq!(texts(b"text\n\"Come\na\n"), ["\"Come", "a"]);
        assert_eq!(
            texts(b"text\n\"Come\n\"No,\" he said\na, b\n"),
            ["\"Come", "\"No,\" he said", "a, b"]
        );
        assert_eq!(texts(b"text\n\"a\n\"\"b\"\"\"\nc, d\n"), ["a\n\"b\"", "c, d"]);
    }

    #[test]
    fn malformed_rows_are_reported() {
        let (texts, bad) = read_all(b"id,text\n1,a\n2,b, c\n3,caf\xe9\n4,d\n5\n");
        assert_eq!((&texts.concat()[..], &bad[..]), ("ad", &[3, 4][..]));
        let long = "word ".repeat(MAX_ROW_BYTES as usize / 5 + 10_000);
        let (texts, bad) = read_all(format!("text\na\n\"{long}\nb\n").as_bytes());
        assert!(texts == ["a"] && bad == [3], "{} texts, {bad:?}", texts.len());
    }
}
