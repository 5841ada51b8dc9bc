//! Finds the header of a delimited table below its titles, and the dialect of its rows.

use std::borrow::Cow;
use std::collections::BTreeSet;

use csv::{ByteRecord, ReaderBuilder};

use super::{Columns, DEFAULT_FIELD, Missing};

/// A row of column names.
#[derive(Clone, Debug, Default)]
pub(super) struct Header {
    /// Its line, from 1.
    pub line: u64,
    /// The bytes above it.
    pub offset: usize,
    pub delimiter: u8,
    /// One for each cell. An unnamed column has an empty one.
    pub names: Vec<String>,
    /// Whether a space follows each delimiter, as in a table that was typed.
    pub has_padding: bool,
    /// The rows above it, without their empty cells.
    pub titles: Vec<Vec<String>>,
}

impl Header {
    /// The first row of `start` that has the columns `named`, or else columns of a text or of
    /// chats. The error is the row that is most likely meant as the header.
    pub fn find(start: &[u8], named: Option<&Columns>) -> Result<Self, Self> {
        let start = &start[..start.len().min(SAMPLE_BYTES)];
        let mut delimiters = DELIMITERS.to_vec();
        // Excel's hint.
        if let [b's', b'e', b'p', b'=', own, ..] = start.strip_prefix(b"\"").unwrap_or(start) {
            delimiters.insert(0, *own);
        }
        let mut above = Vec::new();
        let mut likely: Option<Self> = None;
        let mut lone: Option<Self> = None;
        for (line, offset, text) in first_lines(start) {
            let parse = |&delimiter| Self::parse(start, line, offset, delimiter, &above);
            let mut rows: Vec<_> = delimiters.iter().map(parse).collect();
            rows.sort_by_key(|row| std::cmp::Reverse(row.names.len()));
            match (rows.iter().find(|row| row.is_header(start, named)), &lone) {
                (Some(row), _) if row.width() > 1 => return Ok(row.clone()),
                (_, Some(_)) => break,
                // It may be a title, such as "Text", if a wider header follows.
                (found, None) => lone = found.cloned(),
            }
            let is_comment = text.starts_with(b"#");
            if likely.as_ref().is_none_or(|it| it.width() < 2 && rows[0].width() > 1 && !is_comment)
            {
                likely = Some(rows.swap_remove(0));
            }
            above.push(text);
        }
        lone.ok_or(likely.unwrap_or_default())
    }

    /// Whether a file that begins with `start` is a table, although its name does not say so.
    pub fn is_evident(start: &[u8], named: Option<&Columns>) -> bool {
        // Most such files are prose, which must not pay for a parser.
        let has_columns = |line: &[u8]| {
            let cells = line.split(|byte| DELIMITERS.contains(byte));
            let names = cells.filter(|it| it.len() <= MAX_NAME_BYTES).map(|it| name(it).into());
            let names: BTreeSet<_> = names.collect();
            names.len() > 1 && Columns::find(&names, named).is_some()
        };
        let top = &start[..start.len().min(MAX_TITLE_BYTES)];
        if !first_lines(top).any(|(_, _, line)| has_columns(line)) {
            return false;
        }
        let Ok(header) = Self::find(start, named) else { return false };
        let lengths: Vec<_> = header.sample_rows(start).iter().map(ByteRecord::len).collect();
        let full = lengths.iter().filter(|&&len| len == header.names.len()).count();
        let fitting = lengths.iter().filter(|len| (2..=header.names.len()).contains(len)).count();
        // Bars make a table of Markdown, which is part of a text.
        header.delimiter != b'|'
            && header.width() > 1
            && header.names.iter().all(|name| name.len() <= MAX_NAME_BYTES)
            && header.offset < MAX_TITLE_BYTES.min(start.len() / 2)
            && 2 * full > lengths.len()
            && 10 * (fitting + 1) > 9 * lengths.len()
    }

    /// Why this row does not have the columns `named`.
    pub fn describe_missing(&self, named: Option<&Columns>) -> String {
        let names = self.name_set();
        let name = named.and_then(|it| it.first_missing(&names)).unwrap_or(DEFAULT_FIELD).into();
        let known = self.names.iter().filter(|name| !name.is_empty()).cloned().collect();
        let missing = Missing { what: "column", name, known };
        format!("a table, whose header in line {} has {missing}", self.line.max(1))
    }

    pub fn name_set(&self) -> BTreeSet<String> {
        self.names.iter().filter(|name| !name.is_empty()).cloned().collect()
    }

    /// Whether quotes enclose cells in a table that begins with `start`. They always do between
    /// commas. Otherwise many writers leave them as they are, and then a quotation that opens in
    /// one row must not swallow the next.
    pub fn has_quoting(&self, start: &[u8], is_whole: bool) -> bool {
        if ![b'\t', NO_DELIMITER].contains(&self.delimiter) {
            return true;
        }
        let is_edge = |byte: &u8| [b'\n', self.delimiter].contains(byte);
        // Quotes that no quoting writer would emit, and those that only such a writer would.
        let mut stray = 0;
        let mut needed = 0;
        let body = self.body(start);
        let mut rest = &body[..];
        while !rest.is_empty() {
            let mut end = rest.iter().position(is_edge).unwrap_or(rest.len());
            match quoted_len(rest) {
                Some(len) if rest.get(len).is_none_or(is_edge) && !self.are_rows(&rest[..len]) => {
                    let is_special = |byte: &u8| is_edge(byte) || b"\",".contains(byte);
                    needed += usize::from(rest[1..len - 1].iter().any(is_special));
                    end = len;
                }
                None if rest[0] == b'"' && !is_whole => break,
                _ => stray += usize::from(rest[..end].contains(&b'"')),
            }
            rest = rest.get(end + 1..).unwrap_or_default();
        }
        stray == 0 || stray < needed
    }

    /// Whether the lines of a quoted `cell` have just the delimiters of as many rows.
    fn are_rows(&self, cell: &[u8]) -> bool {
        let count = |wanted: u8| cell.iter().filter(|&&byte| byte == wanted).count();
        let delimiters = count(b'\n') * (self.names.len() - 1);
        delimiters > 0 && delimiters == count(self.delimiter) && count(b'"') == 2
    }

    /// The row at `offset` of `start`, below the lines `above`.
    fn parse(start: &[u8], line: u64, offset: usize, delimiter: u8, above: &[&[u8]]) -> Self {
        let row = rows(&start[offset..], delimiter, true).next().unwrap_or_default();
        let title = |line: &&[u8]| {
            let cells = line.split(|&byte| byte == delimiter).map(name);
            cells.filter(|it| !it.is_empty()).map(Cow::into_owned).collect()
        };
        let mut later = row.iter().skip(1).filter(|cell| !cell.is_empty()).peekable();
        Self {
            line,
            offset,
            delimiter: if row.len() > 1 { delimiter } else { NO_DELIMITER },
            names: row.iter().map(|cell| name(cell).into_owned()).collect(),
            has_padding: later.peek().is_some() && later.all(|cell| cell.starts_with(b" ")),
            titles: above.iter().map(title).collect(),
        }
    }

    /// The number of columns with a name.
    fn width(&self) -> usize {
        self.names.iter().filter(|name| !name.is_empty()).count()
    }

    /// Whether it has the columns, and is not a row of data with a cell such as "text".
    fn is_header(&self, start: &[u8], named: Option<&Columns>) -> bool {
        let Some(columns) = Columns::find(&self.name_set(), named) else { return false };
        let is_in_quotes = start[..self.offset].iter().filter(|&&it| it == b'"').count() % 2 == 1;
        let mut titles = self.titles.iter().filter(|it| !it.concat().starts_with('#'));
        if self.width() == 1 {
            return !is_in_quotes && titles.count() < 2;
        }
        if !is_in_quotes && titles.all(|title| title.len() < self.width()) {
            return true;
        }
        // A row above could be the header too. Then the text must really be below this one.
        let mut balance = 0;
        for row in self.sample_rows(start) {
            for (name, cell) in self.names.iter().zip(&row) {
                let sign = if columns.include_in_any_case(name) { 1 } else { -1 };
                balance += sign * cell.len() as i64;
            }
        }
        balance > 0
    }

    /// The first rows below it, other than empty ones.
    fn sample_rows(&self, start: &[u8]) -> Vec<ByteRecord> {
        let body = self.body(start);
        let all = rows(&body, self.delimiter, self.has_quoting(start, false));
        let is_filled = |row: &ByteRecord| !row.as_slice().trim_ascii().is_empty();
        all.skip(1).filter(is_filled).take(SAMPLE_ROWS).collect()
    }

    /// What is left of `start` without its titles and its padding.
    fn body(&self, start: &[u8]) -> Vec<u8> {
        let mut body = start[self.offset..].to_vec();
        if self.has_padding {
            Padding::new(self.delimiter).remove(&mut body);
        }
        body
    }
}

/// Removes the spaces after each delimiter, which would hide an opening quote from the parser.
pub(super) struct Padding {
    delimiter: u8,
    previous: u8,
    is_quoted_cell: bool,
    is_in_quotes: bool,
}

impl Padding {
    pub fn new(delimiter: u8) -> Self {
        Self { delimiter, previous: b'\n', is_quoted_cell: false, is_in_quotes: false }
    }

    /// Edits the next part of the table.
    pub fn remove(&mut self, text: &mut Vec<u8>) {
        text.retain(|&byte| {
            if !self.is_in_quotes && [self.delimiter, b'\n'].contains(&self.previous) {
                if self.previous == self.delimiter && byte == b' ' {
                    return false;
                }
                self.is_quoted_cell = byte == b'"';
            }
            self.is_in_quotes ^= self.is_quoted_cell && byte == b'"';
            self.previous = byte;
            true
        });
    }
}

/// A cell as the name of a column. Concatenated files have a byte order mark before each header.
pub(super) fn name(cell: &[u8]) -> Cow<'_, str> {
    let is_edge = |c: char| c.is_whitespace() || c == '"' || c == '\u{feff}';
    match String::from_utf8_lossy(cell) {
        Cow::Borrowed(text) => text.trim_matches(is_edge).into(),
        Cow::Owned(text) => text.trim_matches(is_edge).to_owned().into(),
    }
}

/// The number, the offset and the bytes of each line that may be a title or the header.
fn first_lines(start: &[u8]) -> impl Iterator<Item = (u64, usize, &[u8])> {
    let mut end = 0;
    let lines = (1..).zip(start.split(|&byte| byte == b'\n')).map(move |(number, line)| {
        end += line.len() + 1;
        (number, end - line.len() - 1, line)
    });
    let is_filling = |byte: &u8| DELIMITERS.contains(byte) || b" \"".contains(byte);
    lines.filter(move |(_, _, line)| !line.iter().all(is_filling)).take(MAX_TITLES + 1)
}

fn rows(text: &[u8], delimiter: u8, has_quoting: bool) -> impl Iterator<Item = ByteRecord> {
    dialect(delimiter, has_quoting).from_reader(text).into_byte_records().map_while(Result::ok)
}

/// The parser for rows of any length.
pub(super) fn dialect(delimiter: u8, has_quoting: bool) -> ReaderBuilder {
    let mut builder = ReaderBuilder::new();
    builder.delimiter(delimiter).quoting(has_quoting).has_headers(false).flexible(true);
    builder
}

/// The bytes of the quoted cell with which `text` begins, if it does and the cell is closed.
fn quoted_len(text: &[u8]) -> Option<usize> {
    let mut len = 0;
    while text.get(len) == Some(&b'"') {
        len += 2 + text[len + 1..].iter().position(|&byte| byte == b'"')?;
    }
    (len > 0).then_some(len)
}

const DELIMITERS: [u8; 4] = *b",\t;|";
/// That of a table with one column, whose commas are text. UTF-8 never has this byte.
const NO_DELIMITER: u8 = 0xff;
const MAX_TITLES: usize = 30;
const SAMPLE_BYTES: usize = 64 << 10;
const SAMPLE_ROWS: usize = 100;
/// Bounds for a table that only its contents identify.
const MAX_TITLE_BYTES: usize = 1024;
const MAX_NAME_BYTES: usize = 64;
