//! The fields of an input's records, which decide whether it has chats or plain text.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;

use serde::de::IgnoredAny;

use super::json_field::{extract_field, parse_record};
use super::{Columns, DEFAULT_FIELD, FileKind, Input, csv_file, is_damage, json, parquet_file};
use crate::DataError;

impl Input {
    /// The columns of a table, or the fields of the first JSON records. The columns `named` help to
    /// find a header. Corruption is reported later, when the records are read.
    pub(super) fn field_names(
        &self,
        named: Option<&Columns>,
    ) -> Result<BTreeSet<String>, DataError> {
        let names = match self.kind {
            FileKind::Json => self.open_text().map(|it| JsonSample::new(it, DEFAULT_FIELD).names),
            FileKind::Csv => self.open_text().map(|it| csv_file::header(it, named).name_set()),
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
        let columns = self.columns.as_ref();
        let mut names = self.field_names(columns)?;
        names.retain(|name| !columns.is_some_and(|read| read.include_in_any_case(name)));
        Ok(names)
    }
}

/// What the first records of a JSON file have.
#[derive(Default)]
pub(super) struct JsonSample {
    /// The fields that have a value in any of them.
    names: BTreeSet<String>,
    /// The number of those that are objects, and of all others.
    pub objects: usize,
    pub others: usize,
    has_text: bool,
    /// Why the first one has no text.
    pub fault: Option<String>,
}

impl JsonSample {
    /// Reads the start of `source`, whose text is expected in `field`.
    pub fn new(source: impl Read, field: &str) -> Self {
        let mut sample = Self::default();
        let mut seen = 0;
        let mut bytes = 0;
        let _ = json::read_records(Path::new(""), source, &mut |record| {
            // A record that is damaged, or in another encoding, says nothing about the format.
            if let Ok((_, text)) = record {
                sample.add(text, field);
                bytes += text.len();
            }
            seen += 1;
            let is_enough = seen == FIRST_RECORDS || bytes > FIRST_BYTES;
            if is_enough { Err(DataError::Stopped) } else { Ok(()) }
        });
        sample
    }

    /// Whether the records have the columns `named`, or else a text or chats.
    pub fn has_columns(&self, named: Option<&Columns>) -> bool {
        self.has_text || Columns::find(&self.names, named).is_some()
    }

    fn add(&mut self, record: &str, field: &str) {
        // The values are skipped, since a record may be a whole book.
        match parse_record::<BTreeMap<String, Option<IgnoredAny>>>(record) {
            Ok(fields) => {
                self.objects += 1;
                self.names.extend(fields.into_iter().filter_map(|(name, it)| it.map(|_| name)));
            }
            Err(_) => self.others += 1,
        }
        if !self.has_text {
            match extract_field(record, field) {
                Ok(_) => self.has_text = true,
                Err(error) => _ = self.fault.get_or_insert_with(|| error.to_string()),
            }
        }
    }
}

/// Records that decide what a file has.
const FIRST_RECORDS: usize = 100;
const FIRST_BYTES: usize = 1 << 20;
