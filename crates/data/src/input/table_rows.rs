//! Reads chosen columns of any file with records, for data that is neither text nor chats.

use serde_json::{Map, Value};

use super::columns::fold;
use super::{BadRecord, Columns, FileKind, Input, Query, parquet_file};
use crate::DataError;

/// The cells of a record, by the names of their columns in lower case.
pub(crate) type Cells = Map<String, Value>;

impl Input {
    /// The names of its columns in lower case. The column `key` helps to find a table's header.
    pub(crate) fn column_names(&self, key: &str) -> Result<Vec<String>, DataError> {
        let names = self.field_names(Some(&Columns::Text(key.into())))?;
        Ok(names.iter().map(|name| fold(name)).collect())
    }

    /// Calls `visit` with the place and at least the `wanted` cells of each record that is not
    /// empty. A place is a [`BadRecord`] without a reason.
    pub(crate) fn read_cells(
        &self,
        key: &str,
        wanted: &[&str],
        mut visit: impl FnMut(BadRecord, Cells) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let push = |record: Result<(u64, Value), BadRecord>| {
            let (number, record) = record.map_err(|bad| bad.into_error(&self.path))?;
            let place = |reason| BadRecord::new(self.row_name(), number, reason);
            let Value::Object(cells) = record else {
                return Err(place("not an object").into_error(&self.path));
            };
            visit(place(""), cells.into_iter().map(|(name, cell)| (fold(&name), cell)).collect())
        };
        if self.kind == FileKind::Parquet {
            let query = Query::Cells(wanted.iter().map(|&name| name.into()).collect());
            return parquet_file::read_chats(&self.path, &query, push);
        }
        Self { columns: Some(Columns::Text(key.into())), ..self.clone() }.read_records(push)
    }
}
