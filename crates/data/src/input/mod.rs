//! Input files of any format: discovered in a deterministic order, and read document by document.

pub(crate) mod bin;
pub(crate) mod chat_record;
mod chats;
mod columns;
mod companions;
mod csv_file;
pub(crate) mod decompress;
mod detect;
mod encoding;
mod fields;
mod find;
pub(crate) mod guards;
pub(crate) mod json;
pub(crate) mod json_field;
mod json_member;
mod links;
mod megatron_index;
mod notes;
pub(crate) mod null_padding;
mod own_files;
mod packed_pages;
pub(crate) mod parquet_decoder;
pub(crate) mod parquet_file;
mod parquet_json;
mod recorded;
pub(crate) mod row_limit;
mod split_names;
mod table_header;
mod table_rows;
mod text_check;
pub(crate) mod tidy;
mod token_check;

use std::io;
use std::io::Read;
use std::path::{Path, PathBuf};

use bin::TokenFormat;
pub(super) use chats::ChatEncoder;
pub use chats::MIN_CHAT_SEQ_LEN;
pub use columns::Columns;
pub(super) use columns::choose_columns;
pub(super) use decompress::is_damage;
pub(super) use encoding::SAVE_AS_UTF8;
pub use encoding::decode_text;
#[cfg(test)]
pub(super) use find::Importance;
pub use find::is_prepared;
pub(super) use find::{FoundInputs, PassedOver, find_inputs};
use guards::{Guarded, HoleGuard};
pub use json_member::unpack_records;
use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::error_chain::abbreviate;
use neuroshard_base::naming::named;
use neuroshard_base::nearest::nearest;
pub(super) use notes::RecordNotes;
use parquet_decoder::Query;
pub use parquet_file::PARQUET_WORKER;
pub(super) use recorded::find_recorded;
use row_limit::RowLimit;
pub(super) use row_limit::limit_rows;
pub use split_names::NamedSplit;
pub(super) use split_names::assign_splits;
pub(super) use table_rows::Cells;
pub(super) use text_check::check_rendered_chats;
pub(super) use token_check::check_foreign_tokens;

use super::preparation::text::Pieces;
use super::{DataError, InputFile, TextOptions, Tokenizer};

/// The format of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum FileKind {
    /// One text.
    Txt,
    /// JSON objects, mostly one on every line. One field of each is the text.
    Json,
    /// A table. One of its columns has the texts.
    Parquet,
    /// A delimited text table, such as CSV or TSV.
    Csv,
    /// Tokens.
    Bin(TokenFormat),
}

/// How a file is compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Compression {
    Plain,
    Gz,
    Zst,
}

/// One file to prepare.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Input {
    pub path: PathBuf,
    /// Its name in messages: the file's name, or the directory's name and the path within it,
    /// with slashes.
    pub name: String,
    pub kind: FileKind,
    pub compression: Compression,
    pub split: NamedSplit,
    /// What is read from its records, once [`choose_columns`] has decided it.
    pub columns: Option<Columns>,
    /// The most records that are read.
    pub max_rows: u64,
}

/// An element of the contents of an input.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Item {
    /// A piece of a document's text, as [`Pieces`] splits it.
    Text(String),
    /// Some tokens of a document.
    Tokens(Vec<u32>),
    End,
}

impl Item {
    /// Its tokens.
    pub fn encode(&self, tokenizer: &Tokenizer) -> Result<Vec<u32>, DataError> {
        match self {
            Self::Text(text) => tokenizer.encode_piece(text),
            Self::Tokens(tokens) => Ok(tokens.clone()),
            Self::End => Ok(vec![tokenizer.end_of_text()]),
        }
    }

    /// What stands for it in a hash of items.
    pub fn hashed_bytes(&self) -> &[u8] {
        match self {
            Self::Text(text) => text.as_bytes(),
            Self::Tokens(tokens) => bytemuck::cast_slice(tokens),
            // No text contains this, and no token is so large.
            Self::End => &[0xff; 4],
        }
    }

    /// Bytes of the text, or of the tokens in the file.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Text(text) => text.len() as u64,
            Self::Tokens(tokens) => 2 * tokens.len() as u64,
            Self::End => 0,
        }
    }
}

/// A record of an input that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BadRecord {
    /// `line`, counted from 1, or `row`, from 0.
    pub row: &'static str,
    pub number: u64,
    pub reason: String,
    /// Whether an unknown number of records is lost too, usually the rest of the file.
    pub loses_rest: bool,
}

impl BadRecord {
    /// A bad record that does not affect the rest of the file.
    pub(crate) fn new(row: &'static str, number: u64, reason: impl Into<String>) -> Self {
        Self {
            row,
            number,
            reason: abbreviate(&reason.into(), MAX_REASON_CHARS),
            loses_rest: false,
        }
    }

    /// The error for this record of `path`.
    pub fn into_error(self, path: &Path) -> DataError {
        let Self { row, number, reason, .. } = self;
        DataError::Row { path: path.to_path_buf(), row, number, reason }
    }
}

/// Receives the contents of an input in order. An error ends the reading.
pub(super) type Visit<'a> = &'a mut dyn FnMut(Result<Item, BadRecord>) -> Result<(), DataError>;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReadOptions<'a> {
    /// The columns that the user has named, by which files with records are recognized.
    pub named: Option<&'a Columns>,
    /// For token files: the separator of documents, and the size of the vocabulary. `None` without
    /// a tokenizer.
    pub tokens: Option<(u32, usize)>,
}

impl<'a> ReadOptions<'a> {
    pub fn new(text: &'a TextOptions, tokenizer: Option<&Tokenizer>) -> Self {
        let tokens = tokenizer.map(|it| (it.end_of_text(), it.vocab_size()));
        Self { named: text.columns.as_ref(), tokens }
    }

    /// The field or column that a file with records is expected to have.
    fn field(&self) -> &'a str {
        match self.named {
            None => DEFAULT_FIELD,
            Some(Columns::Chats) => chat_record::CHAT_FIELDS[0],
            Some(Columns::Text(name) | Columns::QuestionAndAnswer(name, _)) => name,
        }
    }
}

impl Input {
    /// An input of the train split.
    fn new(path: &Path, name: String, kind: FileKind, compression: Compression) -> Self {
        let path = path.to_path_buf();
        let split = NamedSplit::Train;
        Self { path, name, kind, compression, split, columns: None, max_rows: u64::MAX }
    }

    /// Whether its records are read as chats.
    pub fn has_chats(&self) -> bool {
        self.columns.as_ref().is_some_and(Columns::are_chats)
    }

    /// Hashes its contents.
    pub fn identify(&self) -> Result<InputFile, DataError> {
        let index = bin::index_of(&self.path).filter(|_| matches!(self.kind, FileKind::Bin(_)));
        Ok(InputFile {
            format: self.format_name(),
            bytes: self.path.metadata().map_err(DataError::read(&self.path))?.len(),
            hash: hash_input(&self.path)?,
            index: index.as_deref().map(hash_input).transpose()?,
            text: None,
        })
    }

    /// Hashes its contents and its text. Damage is reported when its records are read.
    pub fn identify_with_text(&self) -> Result<InputFile, DataError> {
        let file = self.identify()?;
        if matches!(self.kind, FileKind::Parquet | FileKind::Bin(_)) {
            return Ok(file);
        }
        let source = decompress::open(&self.path, self.compression)?;
        let text = match encoding::decode(source).and_then(|text| hash_stream(text, file.bytes)) {
            Err(error) if !is_damage(&error) => return Err(DataError::read(&self.path)(error)),
            text => text.ok().filter(|text| *text != file.hash),
        };
        Ok(InputFile { text, ..file })
    }

    /// Whether it still has the contents of `file`.
    pub fn is_unchanged(&self, file: &InputFile) -> Result<bool, DataError> {
        Ok(InputFile { text: file.text, ..self.identify()? } == *file)
    }

    fn format_name(&self) -> String {
        let kind = match self.kind {
            FileKind::Txt => "txt",
            FileKind::Json => "jsonl",
            FileKind::Parquet => "parquet",
            FileKind::Csv => "csv",
            FileKind::Bin(format) => format.name(),
        };
        let compression = match self.compression {
            Compression::Plain => "",
            Compression::Gz => "+gz",
            Compression::Zst => "+zst",
        };
        format!("{kind}{compression}")
    }

    /// Calls `visit` with the input's items in order, until it returns an error. A document without
    /// text is only an `End`.
    pub fn read(&self, read_options: ReadOptions<'_>, visit: Visit<'_>) -> Result<(), DataError> {
        RowLimit::apply(self.max_rows, |limit| {
            self.read_documents(read_options, &mut |item| {
                let ends_record = matches!(item, Ok(Item::End) | Err(_));
                visit(item)?;
                if ends_record { limit.count() } else { Ok(()) }
            })
        })
    }

    fn read_documents(
        &self,
        read_options: ReadOptions<'_>,
        visit: Visit<'_>,
    ) -> Result<(), DataError> {
        let open_text = || self.open_text();
        let field = match &self.columns {
            Some(Columns::Text(field)) => field,
            _ => DEFAULT_FIELD,
        };
        match self.kind {
            FileKind::Txt => {
                let mut pieces = Pieces::new(&self.path, open_text()?);
                while let Some(piece) = pieces.next_piece()? {
                    visit(Ok(Item::Text(piece)))?;
                }
                visit(Ok(Item::End))
            }
            FileKind::Json => json::read(&self.path, open_text()?, field, visit),
            FileKind::Csv => csv_file::read(&self.path, open_text()?, field, visit),
            FileKind::Parquet => {
                parquet_file::read(&self.path, &Query::Parsed(Columns::Text(field.into())), visit)
            }
            FileKind::Bin(format) => bin::read(&self.path, format, read_options.tokens, visit),
        }
    }

    /// The contents, decompressed, in UTF-8 and with line feeds.
    fn open_text(&self) -> Result<Box<dyn Read>, DataError> {
        let source = decompress::open(&self.path, self.compression)?;
        let text = encoding::decode(source).map_err(DataError::read(&self.path))?;
        Ok(match self.kind {
            // `Pieces` has a stricter check.
            FileKind::Txt => Box::new(text),
            _ => Box::new(Guarded::new(text, HoleGuard::default())),
        })
    }
}

/// Reads the file in parts. Mapped, all of it would count as the memory of this process.
fn hash_input(path: &Path) -> Result<Hash, DataError> {
    let hash = || -> io::Result<Hash> {
        let file = std::fs::File::open(path)?;
        hash_stream(&file, file.metadata()?.len())
    };
    hash().map_err(DataError::read(path))
}

fn hash_stream(mut source: impl Read, likely_bytes: u64) -> io::Result<Hash> {
    let mut hasher = Hasher::new(Domain::InputText);
    let mut part = Vec::with_capacity(likely_bytes.min(HASHED_BYTES) as usize);
    while source.by_ref().take(HASHED_BYTES).read_to_end(&mut part)? > 0 {
        hasher.update_rayon(&part);
        part.clear();
    }
    Ok(hasher.finish())
}

/// The most records that a file may have: 100 per byte, about the density of identical JSON lines
/// under gzip. Other encodings fit billions in a few bytes, and each costs time and memory.
pub(super) fn max_records(file_bytes: u64) -> u64 {
    file_bytes.saturating_mul(100).max(1 << 20)
}

/// Visits one bad record for the rest of a corrupt file. Other errors are returned.
pub(crate) fn end_at_damage<T>(
    path: &Path,
    line: u64,
    error: io::Error,
    visit: impl FnOnce(Result<T, BadRecord>) -> Result<(), DataError>,
) -> Result<(), DataError> {
    if !is_damage(&error) {
        return Err(DataError::read(path)(error));
    }
    let bad = BadRecord::new("line", line, error.to_string());
    visit(Err(BadRecord { loses_rest: true, ..bad }))
}

/// Reads the first bytes of a stream, stopping at corruption, which later reads report.
pub(crate) fn read_start(
    path: &Path,
    source: &mut impl Read,
    bytes: u64,
) -> Result<Vec<u8>, DataError> {
    let mut start = Vec::new();
    match source.by_ref().take(bytes).read_to_end(&mut start) {
        Err(e) if !is_damage(&e) => Err(DataError::read(path)(e)),
        _ => Ok(start),
    }
}

/// A JSON field or table column that does not exist. The message lists those that do.
#[derive(Debug, thiserror::Error)]
pub(crate) struct Missing {
    what: &'static str,
    name: String,
    known: Vec<String>,
}

impl std::fmt::Display for Missing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { what, name, known } = self;
        if known.is_empty() {
            return write!(f, "no {what} {name:?}; it has none");
        }
        let listed: Vec<_> = known
            .iter()
            .take(MAX_NAMES)
            .map(|name| format!("{:?}", abbreviate(name, MAX_NAME_CHARS)))
            .collect();
        let listed = listed.join(", ");
        let more = if known.len() > MAX_NAMES { " and more" } else { "" };
        let all = || known.iter().map(|known| &known[..]);
        // Also suggest a nested field of the same name.
        let last = |known: &&str| known.rsplit('.').next().unwrap_or_default().to_lowercase();
        let same = all().find(|known| last(known) == name.to_lowercase());
        let near = same.or_else(|| nearest(name, all()));
        let hint = near.map(|near| format!("; did you mean {near:?}?")).unwrap_or_default();
        let pair = if known.len() > 1 {
            format!(", or {} QUESTION,ANSWER for chats", named("Columns::QuestionAndAnswer"))
        } else {
            String::new()
        };
        let remedy =
            format!("`train` and `prepare` take {} NAME{pair}{hint}", named("Columns::Text"));
        write!(f, "no {what} {name:?}; it has {listed}{more} ({remedy})")
    }
}

const HASHED_BYTES: u64 = 2 << 20;
/// The maximum number of names in an error message.
const MAX_NAMES: usize = 20;
const MAX_NAME_CHARS: usize = 200;
/// A reason may quote its record.
const MAX_REASON_CHARS: usize = 1000;
/// The default field and column.
const DEFAULT_FIELD: &str = "text";

/// Calls `visit` with the items of a document that is in memory.
pub(crate) fn visit_document(path: &Path, text: String, visit: Visit<'_>) -> Result<(), DataError> {
    if text.len() <= Pieces::<&[u8]>::BYTES {
        if !text.is_empty() {
            visit(Ok(Item::Text(text)))?;
        }
    } else {
        let mut pieces = Pieces::from_text(path, &text);
        while let Some(piece) = pieces.next_piece()? {
            visit(Ok(Item::Text(piece)))?;
        }
    }
    visit(Ok(Item::End))
}
