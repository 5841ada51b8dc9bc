//! Reads the inputs of a recipe, in the formats and with the columns that it records.

use std::io::{self, Cursor, Read};
use std::path::PathBuf;

use serde_json::Value;

use super::chats::ChatEncoder;
use super::recipe::{Columns, InputEntry, NamedSplit, Recipe};
use super::table::Table;
use crate::DataError;
use crate::input::bin::{self, TokenFormat};
use crate::input::guards::{Guarded, HoleGuard};
use crate::input::json_field::parse_record;
use crate::input::parquet_decoder::Query;
use crate::input::row_limit::RowLimit;
use crate::input::{BadRecord, Compression, FileKind, Item, Visit, decompress, json, parquet_file};
use crate::preparation::text::Pieces;

/// An input, and the file on this machine that has its contents.
pub(super) struct Source {
    pub path: PathBuf,
    pub entry: InputEntry,
    pub kind: FileKind,
    compression: Compression,
    /// For token files: the separator of documents, and the size of the vocabulary.
    tokens: Option<(u32, usize)>,
    max_rows: u64,
}

/// A record with its line or row, or why it cannot be read.
pub(super) type Record = Result<(u64, Value), BadRecord>;

/// Reads text, or chats if it has their encoder.
#[derive(Clone, Copy)]
pub(super) struct Reader<'a> {
    pub chats: Option<&'a ChatEncoder>,
}

impl Reader<'_> {
    /// Calls `visit` with the items of `source` in order, until it returns an error.
    pub fn read(self, source: &Source, visit: Visit<'_>) -> Result<(), DataError> {
        if let Some(chats) = self.chats {
            return chats.read(source, visit);
        }
        RowLimit::apply(source.max_rows, |limit| {
            source.read_documents(&mut |item| {
                let ends_record = matches!(item, Ok(Item::End) | Err(_));
                visit(item)?;
                if ends_record { limit.count() } else { Ok(()) }
            })
        })
    }
}

/// At least one source. The recipe's limit on rows is divided among the training files in order.
pub(super) fn sources(
    recipe: &Recipe,
    files: &[PathBuf],
    tokens: Option<(u32, usize)>,
) -> Result<Vec<Source>, DataError> {
    let mut sources: Vec<Source> = Vec::new();
    let mut rows = recipe.options.rows;
    for (entry, path) in recipe.inputs.iter().cloned().zip(files.iter().cloned()) {
        let impossible = || DataError::Input {
            path: path.clone(),
            reason: "the recipe gives it an impossible format, columns or split".into(),
        };
        let (kind, compression) = parse_format(&entry.file.format).ok_or_else(impossible)?;
        let has_records = !matches!(kind, FileKind::Txt | FileKind::Bin(_));
        let has_chats = entry.columns.as_ref().is_some_and(|it| !matches!(it, Columns::Text(_)));
        let is_in_order = match sources.last() {
            Some(last) => last.entry.split <= entry.split,
            None => entry.split == NamedSplit::Train,
        };
        if entry.columns.is_some() != has_records || has_chats != recipe.has_chats() || !is_in_order
        {
            return Err(impossible());
        }
        let mut source = Source { path, entry, kind, compression, tokens, max_rows: u64::MAX };
        if let Some(rows) = rows.as_mut().filter(|_| source.entry.split == NamedSplit::Train) {
            source.max_rows = *rows;
            *rows -= source.count_rows(has_chats)?;
        }
        sources.push(source);
    }
    if sources.is_empty() {
        return Err(DataError::EmptyText { path: crate::Recipe::FILE.into() });
    }
    Ok(sources)
}

fn parse_format(format: &str) -> Option<(FileKind, Compression)> {
    let (kind, compression) = match format.split_once('+') {
        None => (format, Compression::Plain),
        Some((kind, "gz")) => (kind, Compression::Gz),
        Some((kind, "zst")) => (kind, Compression::Zst),
        Some(_) => return None,
    };
    let kind = match kind {
        "txt" => FileKind::Txt,
        "jsonl" => FileKind::Json,
        "csv" => FileKind::Csv,
        "parquet" => FileKind::Parquet,
        "bin" => FileKind::Bin(TokenFormat::LlmC),
        "megatron" => FileKind::Bin(TokenFormat::Megatron),
        "uint16" => FileKind::Bin(TokenFormat::Headerless),
        _ => return None,
    };
    Some((kind, compression))
}

impl Source {
    /// The records up to its limit, or up to damage, which the scan counts.
    fn count_rows(&self, has_chats: bool) -> Result<u64, DataError> {
        let mut rows = 0;
        let mut count = |is_row| {
            rows += u64::from(is_row);
            Ok(())
        };
        let read = match has_chats {
            true => self.read_records(|_| count(true)),
            false => Reader { chats: None }
                .read(self, &mut |item| count(matches!(item, Ok(Item::End) | Err(_)))),
        };
        match read {
            Err(error) if error.file_fault().is_none() => Err(error),
            _ => Ok(rows),
        }
    }

    fn read_documents(&self, visit: Visit<'_>) -> Result<(), DataError> {
        let path = &self.path;
        let field = match &self.entry.columns {
            Some(Columns::Text(field)) => &field[..],
            _ => "",
        };
        match self.kind {
            FileKind::Txt => {
                let mut pieces = Pieces::new(path, self.open_text()?);
                while let Some(piece) = pieces.next_piece()? {
                    visit(Ok(Item::Text(piece)))?;
                }
                visit(Ok(Item::End))
            }
            FileKind::Json => json::read(path, self.open_text()?, field, visit),
            FileKind::Csv => self.open_table()?.read_texts(field, visit),
            FileKind::Parquet => parquet_file::read(path, &Query::Texts(field.into()), visit),
            FileKind::Bin(format) => bin::read(path, format, self.tokens, visit),
        }
    }

    /// Calls `visit` with each record of a file of chats.
    pub fn read_records(
        &self,
        mut visit: impl FnMut(Record) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let path = &self.path;
        RowLimit::apply(self.max_rows, |limit| {
            let mut visit = |record: Record| visit(record).and_then(|()| limit.count());
            let parse = |(line, text): (u64, &str)| match parse_record(text) {
                Ok(record) => Ok((line, record)),
                Err(error) => Err(BadRecord::new("line", line, error.to_string())),
            };
            match self.kind {
                FileKind::Parquet => {
                    parquet_file::read_chats(path, &Query::Chats(self.chat_columns()), visit)
                }
                FileKind::Csv => self.open_table()?.read_objects(visit),
                _ => json::read_records(path, self.open_text()?, &mut |record| {
                    visit(record.and_then(parse))
                }),
            }
        })
    }

    pub fn chat_columns(&self) -> crate::Columns {
        match self.entry.columns.clone() {
            Some(Columns::QuestionAndAnswer(question, answer)) => {
                crate::Columns::QuestionAndAnswer(question, answer)
            }
            _ => crate::Columns::Chats,
        }
    }

    fn open_table(&self) -> Result<Table<'_>, DataError> {
        let name = match &self.entry.name[..] {
            "" => self.path.to_string_lossy(),
            recorded => recorded.into(),
        };
        Table::open(&self.path, name.rsplit('/').next().unwrap_or_default(), self.open_text()?)
    }

    fn open_text(&self) -> Result<Box<dyn Read>, DataError> {
        let source = decompress::open(&self.path, self.compression)?;
        let text = decode(source).map_err(DataError::read(&self.path))?;
        Ok(match self.kind {
            FileKind::Txt => text,
            _ => Box::new(Guarded::new(text, HoleGuard::default())),
        })
    }
}

/// Removes a byte order mark, and converts UTF-16 that has one. Line ends stay as they are.
fn decode(mut source: Box<dyn Read + Send>) -> io::Result<Box<dyn Read>> {
    let mut start = Vec::new();
    source.by_ref().take(3).read_to_end(&mut start)?;
    let (mark, unit): (_, Option<Unit>) = match start[..] {
        [0xef, 0xbb, 0xbf] => (3, None),
        [0xff, 0xfe, ..] => (2, Some(u16::from_le_bytes)),
        [0xfe, 0xff, ..] => (2, Some(u16::from_be_bytes)),
        _ => (0, None),
    };
    let source = Cursor::new(start.split_off(mark)).chain(source);
    Ok(match unit {
        Some(unit) => Box::new(Utf16 { source, unit, rest: Vec::new(), text: Cursor::default() }),
        None => Box::new(source),
    })
}

type Unit = fn([u8; 2]) -> u16;

/// An unpaired surrogate becomes U+FFFD. Damage loses the part in which it lies.
struct Utf16<R> {
    source: R,
    unit: Unit,
    /// An incomplete character.
    rest: Vec<u8>,
    text: Cursor<Vec<u8>>,
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        const PART_BYTES: u64 = 64 << 10;
        let got = self.text.read(out)?;
        if got > 0 || out.is_empty() {
            return Ok(got);
        }
        let mut bytes = std::mem::take(&mut self.rest);
        let got = self.source.by_ref().take(PART_BYTES).read_to_end(&mut bytes)?;
        let mut units = Vec::from_iter(bytes.as_chunks().0.iter().copied().map(self.unit));
        if got as u64 == PART_BYTES {
            units.pop_if(|unit| (0xd800..0xdc00).contains(unit));
            self.rest = bytes.split_off(2 * units.len());
        } else if bytes.len() % 2 == 1 {
            units.push(0xdc00);
        }
        self.text = Cursor::new(String::from_utf16_lossy(&units).into_bytes());
        self.text.read(out)
    }
}
