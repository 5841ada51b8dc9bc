//! The fields of an input's records, which decide whether it has chats or plain text.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;

use serde::de::IgnoredAny;

use super::json_field::parse_record;
use super::{Columns, FileKind, Input, csv_file, is_damage, json, parquet_file};
use crate::DataError;

impl Input {
    /// The columns of a table, or the fields of the first JSON records. Corruption is reported
    /// later, when the records are read.
    pub(super) fn field_names(&self) -> Result<BTreeSet<String>, DataError> {
        let names = match self.kind {
            FileKind::Json => self.open_text().map(json_field_names),
            FileKind::Csv => self.open_text().map(|it| BTreeSet::from_iter(csv_file::header(it))),
            FileKind::Parquet => parquet_file::column_names(&self.path),
            FileKind::Txt | FileKind::Bin(_) => Ok(BTreeSet::new()),
        };
        match &names {
            // It may not recur, and chats would then be read as plain text.
            Err(DataError::Read { source, .. }) if !is_damage(source) => names,
            _ => Ok(names.unwrap_or_default()),
        }
    }

    /// Those of [`Self::field_names`] that are not read.
    pub(super) fn unused_fields(&self) -> Result<BTreeSet<String>, DataError> {
        let mut names = self.field_names()?;
        names.retain(|name| !self.columns.as_ref().is_some_and(|read| read.include(name)));
        Ok(names)
    }
}

/// The fields that have a value in any of the first records.
pub(super) fn json_field_names(source: impl Read) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut seen = 0;
    let mut bytes = 0;
    let _ = json::read_records(Path::new(""), source, &mut |record| {
        if let Ok((_, text)) = record {
            // The values are skipped, since a record may be a whole book.
            let fields: BTreeMap<String, Option<IgnoredAny>> =
                parse_record(text).unwrap_or_default();
            names.extend(fields.into_iter().filter_map(|(name, value)| value.map(|_| name)));
            bytes += text.len();
        }
        seen += 1;
        if seen == FIRST_RECORDS || bytes > FIRST_BYTES { Err(DataError::Stopped) } else { Ok(()) }
    });
    names
}

/// Whether records with these fields are chats, given the columns that the user has `named`.
pub(super) fn are_chats(names: &BTreeSet<String>, named: Option<&Columns>) -> bool {
    match named {
        None => Columns::detect_chats(names).is_some(),
        Some(Columns::Text(_)) => false,
        Some(Columns::Chats) => Columns::detect_chats(names) == Some(Columns::Chats),
        Some(Columns::QuestionAndAnswer(question, _)) => names.contains(question),
    }
}

/// Records that decide whether a file has chats.
const FIRST_RECORDS: usize = 100;
const FIRST_BYTES: usize = 1 << 20;
