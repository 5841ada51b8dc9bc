//! Parquet input: reads a string column page by page, or some columns as JSON rows.

use std::collections::BTreeSet;
use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use parquet::basic::{Compression, Type};
use parquet::bloom_filter::Sbbf;
use parquet::column::page::PageReader;
use parquet::column::reader::{ColumnReaderImpl, get_column_reader, get_typed_column_reader};
use parquet::data_type::{ByteArray, ByteArrayType};
use parquet::errors::ParquetError;
use parquet::file::metadata::{ColumnChunkMetaData, RowGroupMetaData};
use parquet::file::reader::{FileReader, RowGroupReader};
use parquet::file::serialized_reader::{SerializedFileReader, SerializedPageReader};
use parquet::record::Field;
use parquet::record::reader::RowIter;
use parquet::schema::types::Type as SchemaType;

use super::packed_pages::PackedPages;
use super::{BadRecord, Missing, Visit, visit_document};
use crate::{DataError, OrderedJson as Json};

/// Reads the texts of `column`. A null is an empty text.
pub fn read(path: &Path, column: &str, visit: Visit<'_>) -> Result<(), DataError> {
    let fail = |reason: String| DataError::Input { path: path.to_path_buf(), reason };
    let damaged = |e| damaged(path, e);
    let (pages, reader) = open(path)?;
    let metadata = reader.metadata();
    let columns = metadata.file_metadata().schema_descr().columns();
    let Some(index) = columns.iter().position(|c| c.path().string() == column) else {
        let known = columns.iter().map(|c| c.path().string()).collect();
        return Err(fail(Missing { what: "column", name: column.into(), known }.to_string()));
    };
    let description = &columns[index];
    if description.physical_type() != Type::BYTE_ARRAY || description.max_rep_level() > 0 {
        return Err(fail(format!("column {column:?} is not a string column")));
    }
    let mut row = 0;
    for group in metadata.row_groups() {
        let rows = usize::try_from(group.num_rows())
            .map_err(|_| fail(format!("a group of {} rows", group.num_rows())))?;
        let chunk = group.column(index);
        let pages = catch_panic(|| page_reader(&pages, chunk, rows)).map_err(damaged)?;
        let values = catch_panic(|| Ok(get_column_reader(description.clone(), pages)));
        let mut values = get_typed_column_reader::<ByteArrayType>(values.map_err(damaged)?);
        let end = row + rows as u64;
        while row < end {
            let batch = catch_panic(|| next_batch(&mut values, description.max_def_level()));
            let batch = batch.map_err(damaged)?;
            if batch.is_empty() {
                return Err(fail(format!("corrupt: its rows end at {row} of {end}")));
            }
            for value in batch {
                let bytes = value.as_ref().map_or(&[][..], ByteArray::data);
                match std::str::from_utf8(bytes) {
                    Ok(text) => visit_document(path, text.to_owned(), visit)?,
                    Err(e) => {
                        let at = e.valid_up_to();
                        let reason = format!("not UTF-8: invalid byte at offset {at} of the text");
                        visit(Err(BadRecord::new("row", row, reason)))?;
                    }
                }
                row += 1;
            }
        }
    }
    Ok(())
}

/// The names of the top-level columns.
pub fn column_names(path: &Path) -> Result<BTreeSet<String>, DataError> {
    let (_, reader) = open(path)?;
    let schema = reader.metadata().file_metadata().schema();
    let columns = if schema.is_group() { schema.get_fields() } else { &[] };
    Ok(columns.iter().map(|column| column.name().to_owned()).collect())
}

/// Calls `visit` with the number of each row, and an object of its columns that are `wanted`.
pub fn read_rows(
    path: &Path,
    wanted: fn(&str) -> bool,
    visit: &mut dyn FnMut(u64, Json) -> Result<(), DataError>,
) -> Result<(), DataError> {
    let damaged = |e| damaged(path, e);
    let (file, reader) = open(path)?;
    let schema = reader.metadata().file_metadata().schema();
    let fields = schema.get_fields().iter().filter(|field| wanted(field.name())).cloned();
    let projection = SchemaType::group_type_builder(schema.name()).with_fields(fields.collect());
    let projection = projection.build().map_err(damaged)?;
    let mut number = 0;
    for metadata in reader.metadata().row_groups() {
        let group = RowGroup { file: &file, metadata };
        let mut rows =
            catch_panic(|| group.get_row_iter(Some(projection.clone()))).map_err(damaged)?;
        while let Some(row) = catch_panic(|| rows.next().transpose()).map_err(damaged)? {
            visit(number, to_json(&Field::Group(row)))?;
            number += 1;
        }
    }
    Ok(())
}

/// Values that JSON lacks, such as dates, become strings.
fn to_json(field: &Field) -> Json {
    match field {
        Field::Str(text) => text[..].into(),
        Field::ListInternal(list) => Json::Array(list.elements().iter().map(to_json).collect()),
        Field::MapInternal(map) => {
            let entries = map.entries().iter();
            Json::Object(entries.map(|(k, v)| (to_json(k).to_text(), to_json(v))).collect())
        }
        // A struct has the fields of all rows, such as the arguments of every function.
        Field::Group(row) => {
            let fields = row.get_column_iter().filter(|(_, value)| **value != Field::Null);
            Json::Object(fields.map(|(k, v)| (k.clone(), to_json(v))).collect())
        }
        other => {
            let text = other.to_string();
            serde_json::from_str(&text).unwrap_or(Json::String(text))
        }
    }
}

/// A row group that reads its pages with [`page_reader`].
struct RowGroup<'a> {
    file: &'a Arc<File>,
    metadata: &'a RowGroupMetaData,
}

impl RowGroupReader for RowGroup<'_> {
    fn metadata(&self) -> &RowGroupMetaData {
        self.metadata
    }
    fn num_columns(&self) -> usize {
        self.metadata.num_columns()
    }
    fn get_column_page_reader(&self, i: usize) -> Result<Box<dyn PageReader>, ParquetError> {
        page_reader(self.file, self.metadata.column(i), self.metadata.num_rows().try_into()?)
    }
    fn get_column_bloom_filter(&self, _: usize) -> Option<&Sbbf> {
        None
    }
    fn get_row_iter(&self, projection: Option<SchemaType>) -> Result<RowIter<'_>, ParquetError> {
        RowIter::from_row_group(projection, self)
    }
}

/// The file for reading pages, and its metadata.
fn open(path: &Path) -> Result<(Arc<File>, SerializedFileReader<File>), DataError> {
    let file = File::open(path).map_err(DataError::read(path))?;
    let pages = Arc::new(file.try_clone().map_err(DataError::read(path))?);
    Ok((pages, catch_panic(|| SerializedFileReader::new(file)).map_err(|e| damaged(path, e))?))
}

fn damaged(path: &Path, error: ParquetError) -> DataError {
    let reason = match error {
        ParquetError::NYI(reason) => reason,
        error => format!("corrupt or truncated: {error}"),
    };
    DataError::Input { path: path.to_path_buf(), reason }
}

/// Opens a column of one row group.
fn page_reader(
    file: &Arc<File>,
    column: &ColumnChunkMetaData,
    rows: usize,
) -> Result<Box<dyn PageReader>, ParquetError> {
    let pages: Box<dyn PageReader> = match column.compression() {
        Compression::UNCOMPRESSED | Compression::SNAPPY => {
            Box::new(SerializedPageReader::new(file.clone(), column, rows, None)?)
        }
        Compression::ZSTD(_) | Compression::GZIP(_) => {
            Box::new(PackedPages::new(file.clone(), column, rows)?)
        }
        codec => {
            return Err(ParquetError::NYI(format!(
                "compressed with {codec}; write it again with snappy, gzip, zstd or none"
            )));
        }
    };
    Ok(pages)
}

/// Converts a panic of the parquet crate to an error. Some damaged files cause one (an assertion on
/// the lengths of a page). Nothing that the crate was reading is used afterwards.
fn catch_panic<T>(read: impl FnOnce() -> Result<T, ParquetError>) -> Result<T, ParquetError> {
    let panicked = |_| Err(ParquetError::General("its lengths are inconsistent".into()));
    catch_unwind(AssertUnwindSafe(read)).unwrap_or_else(panicked)
}

/// The next rows. Empty at the end.
fn next_batch(
    values: &mut ColumnReaderImpl<ByteArrayType>,
    max_level: i16,
) -> Result<Vec<Option<ByteArray>>, ParquetError> {
    let mut levels = Vec::new();
    let mut texts = Vec::new();
    let wanted = if max_level > 0 { Some(&mut levels) } else { None };
    values.read_records(BATCH_ROWS, wanted, None, &mut texts)?;
    let mut texts = texts.into_iter();
    if max_level == 0 {
        return Ok(texts.map(Some).collect());
    }
    Ok(levels.into_iter().map(|l| if l == max_level { texts.next() } else { None }).collect())
}

/// Number of rows in memory at the same time.
const BATCH_ROWS: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    /// A `false` switches a turn off, and a template prints an integer without a point.
    #[test]
    fn scalars_keep_their_types() {
        let fields = [Field::Bool(false), Field::Long(3), Field::Double(0.5), Field::Null];
        assert_eq!(fields.map(|field| to_json(&field).to_string()), ["false", "3", "0.5", "null"]);
    }
}
