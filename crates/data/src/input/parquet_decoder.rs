//! Decodes a Parquet file into records. Only the worker of `parquet_file` bounds the cost of that.

use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parquet::basic::{Compression, Type};
use parquet::bloom_filter::Sbbf;
use parquet::column::page::PageReader;
use parquet::column::reader::{ColumnReaderImpl, get_column_reader, get_typed_column_reader};
use parquet::data_type::{ByteArray, ByteArrayType};
use parquet::errors::ParquetError;
use parquet::file::metadata::{
    ColumnChunkMetaData, ParquetMetaData, ParquetMetaDataReader, RowGroupMetaData,
};
use parquet::file::reader::{Length, RowGroupReader};
use parquet::file::serialized_reader::SerializedPageReader;
use parquet::record::Field;
use parquet::record::reader::RowIter;
use parquet::schema::types::Type as SchemaType;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::columns::fold;
use super::packed_pages::PackedPages;
use super::parquet_json::{is_json, parse_json_values};
use super::{Columns, Missing, max_records};
use crate::chat::json::JsonExt;

/// The records to extract from a file.
#[derive(Debug, Serialize, Deserialize)]
pub enum Query {
    /// The names of the top-level columns.
    ColumnNames,
    /// The values of this string column. A null is empty.
    Texts(String),
    /// The chat columns of each row, as a JSON object.
    Chats(Columns),
    /// One of these two, in which values of the logical type JSON are parsed, and the columns of
    /// chats may have any case. Recipes of version 3 need the other two as they are.
    Parsed(Columns),
    /// The columns of each row whose names in lower case are among these, as a JSON object.
    Cells(Vec<String>),
}

/// Why decoding ended early.
#[derive(Debug)]
pub enum DecodeError<E> {
    /// What is wrong with the file.
    Invalid(String),
    /// The consumer of the records failed.
    Emit(E),
}

impl<E> From<ParquetError> for DecodeError<E> {
    fn from(error: ParquetError) -> Self {
        Self::Invalid(match error {
            ParquetError::NYI(reason) => reason,
            error => format!("corrupt or truncated: {error}"),
        })
    }
}

type Emit<'a, E> = &'a mut dyn FnMut(Vec<u8>) -> Result<(), E>;

/// Calls `emit` with the records of `query`, in order.
pub fn decode<E>(file: File, query: &Query, emit: Emit<'_, E>) -> Result<(), DecodeError<E>> {
    let metadata = catch_panic(|| ParquetMetaDataReader::new().parse_and_finish(&file))?;
    check_row_count(&metadata, file.len())?;
    check_codecs_of_version_3(&metadata, query)?;
    match query {
        Query::ColumnNames => top_level_columns(&metadata)
            .iter()
            .try_for_each(|column| emit(column.name().into()).map_err(DecodeError::Emit)),
        Query::Texts(column) => decode_texts(&file.into(), &metadata, column, emit),
        Query::Chats(columns) => {
            let is_wanted = |name: &str| columns.include(name);
            decode_rows(&file.into(), &metadata, &is_wanted, &mut |row| {
                emit(row.to_string().into())
            })
        }
        Query::Parsed(columns) => decode_parsed(&file.into(), &metadata, columns, emit),
        Query::Cells(names) => {
            let is_wanted = |name: &str| names.contains(&fold(name));
            decode_rows(&file.into(), &metadata, &is_wanted, &mut |row| {
                emit(row.to_string().into())
            })
        }
    }
}

fn decode_parsed<E>(
    file: &Arc<File>,
    metadata: &ParquetMetaData,
    columns: &Columns,
    emit: Emit<'_, E>,
) -> Result<(), DecodeError<E>> {
    let schema = metadata.file_metadata().schema();
    let Columns::Text(field) = columns else {
        let is_wanted = |name: &str| columns.include_in_any_case(name);
        return decode_rows(file, metadata, &is_wanted, &mut |mut row| {
            parse_json_values(&mut row, schema);
            emit(row.to_string().into())
        });
    };
    let is_wanted = |name: &str| columns.include(name);
    if !top_level_columns(metadata).iter().any(|it| is_wanted(it.name()) && is_json(it)) {
        return decode_texts(file, metadata, field, emit);
    }
    decode_rows(file, metadata, &is_wanted, &mut |mut row| {
        parse_json_values(&mut row, schema);
        let nested = || field.split('.').fold(&row, |value, name| &value[name]);
        let value = row.get(field).unwrap_or_else(nested);
        emit(if value.is_null() { Vec::new() } else { value.to_text().into() })
    })
}

/// A recipe of version 3 may have skipped a file whose columns it could not decompress.
fn check_codecs_of_version_3(
    metadata: &ParquetMetaData,
    query: &Query,
) -> Result<(), ParquetError> {
    let is_read = |column: &&ColumnChunkMetaData| match query {
        Query::Texts(name) => column.column_path().string() == *name,
        Query::Chats(read) => {
            column.column_path().parts().iter().take(1).any(|it| read.include(it))
        }
        Query::ColumnNames | Query::Parsed(_) | Query::Cells(_) => false,
    };
    let columns = metadata.row_groups().iter().flat_map(RowGroupMetaData::columns).filter(is_read);
    let mut codecs = columns.map(ColumnChunkMetaData::compression);
    match codecs
        .find(|it| matches!(it, Compression::LZ4 | Compression::LZ4_RAW | Compression::BROTLI(_)))
    {
        Some(codec) => Err(ParquetError::NYI(format!("compressed with {codec}"))),
        None => Ok(()),
    }
}

/// Applies [`max_records`] before any row is decoded.
fn check_row_count<E>(metadata: &ParquetMetaData, file_bytes: u64) -> Result<(), DecodeError<E>> {
    let fail = |reason| Err(DecodeError::Invalid(reason));
    let mut total = 0u64;
    for rows in metadata.row_groups().iter().map(RowGroupMetaData::num_rows) {
        let Ok(rows) = u64::try_from(rows) else { return fail(format!("a group of {rows} rows")) };
        total = total.saturating_add(rows);
    }
    // Some old writers leave the file's own count at zero.
    let declared = metadata.file_metadata().num_rows();
    if i128::from(total) < declared.into() {
        return fail(format!("corrupt: its row groups have {total} of its {declared} rows"));
    }
    let limit = max_records(file_bytes);
    if total > limit {
        return fail(format!(
            "has {total} rows in {file_bytes} bytes, more than the limit of {limit}; if it is not \
             corrupt, remove its empty and duplicate rows"
        ));
    }
    Ok(())
}

fn top_level_columns(metadata: &ParquetMetaData) -> &[Arc<SchemaType>] {
    let schema = metadata.file_metadata().schema();
    if schema.is_group() { schema.get_fields() } else { &[] }
}

fn decode_texts<E>(
    file: &Arc<File>,
    metadata: &ParquetMetaData,
    column: &str,
    emit: Emit<'_, E>,
) -> Result<(), DecodeError<E>> {
    let fail = |reason| Err(DecodeError::Invalid(reason));
    let columns = metadata.file_metadata().schema_descr().columns();
    let Some(index) = columns.iter().position(|c| c.path().string() == column) else {
        let known = columns.iter().map(|c| c.path().string()).collect();
        return fail(Missing { what: "column", name: column.into(), known }.to_string());
    };
    let description = &columns[index];
    if description.physical_type() != Type::BYTE_ARRAY || description.max_rep_level() > 0 {
        return fail(format!("column {column:?} is not a string column"));
    }
    let mut row = 0;
    for metadata in metadata.row_groups() {
        let pages = catch_panic(|| RowGroup { file, metadata }.get_column_page_reader(index))?;
        let values = catch_panic(|| Ok(get_column_reader(description.clone(), pages)))?;
        let mut values = get_typed_column_reader::<ByteArrayType>(values);
        let end = row + metadata.num_rows();
        while row <= end {
            let batch = catch_panic(|| next_batch(&mut values, description.max_def_level()))?;
            if batch.is_empty() {
                break;
            }
            for value in batch {
                let text = value.map(|text| text.data().to_vec()).unwrap_or_default();
                emit(text).map_err(DecodeError::Emit)?;
                row += 1;
            }
        }
        if row != end {
            return fail(format!("corrupt: its pages do not have the {end} rows that it declares"));
        }
    }
    Ok(())
}

/// Calls `emit` with an object of the wanted top-level columns of each row.
fn decode_rows<E>(
    file: &Arc<File>,
    metadata: &ParquetMetaData,
    is_wanted: &dyn Fn(&str) -> bool,
    emit: &mut dyn FnMut(Json) -> Result<(), E>,
) -> Result<(), DecodeError<E>> {
    let fields = top_level_columns(metadata).iter().filter(|field| is_wanted(field.name()));
    let projection = SchemaType::group_type_builder(metadata.file_metadata().schema().name());
    let projection = projection.with_fields(fields.cloned().collect()).build()?;
    for metadata in metadata.row_groups() {
        let group = RowGroup { file, metadata };
        let mut rows = catch_panic(|| group.get_row_iter(Some(projection.clone())))?;
        while let Some(row) = catch_panic(|| rows.next().transpose())? {
            emit(catch_panic(|| Ok(to_json(&Field::Group(row))))?).map_err(DecodeError::Emit)?;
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

/// Opens a column of one row group.
fn page_reader(
    file: &Arc<File>,
    column: &ColumnChunkMetaData,
    rows: usize,
) -> Result<Box<dyn PageReader>, ParquetError> {
    let pages: Box<dyn PageReader> = match column.compression() {
        Compression::ZSTD(_) | Compression::GZIP(_) => {
            Box::new(PackedPages::new(file.clone(), column, rows)?)
        }
        Compression::LZO => {
            let reason = "compressed with LZO; write it again with another codec, such as zstd";
            return Err(ParquetError::NYI(reason.into()));
        }
        _ => Box::new(SerializedPageReader::new(file.clone(), column, rows, None)?),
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
