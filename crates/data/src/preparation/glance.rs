//! A look at the start of the inputs, before there is a tokenizer or time for a preparation.

use std::path::PathBuf;

use serde_json::Value;

use crate::input::{Input, Item, ReadOptions, choose_columns, find_inputs};
use crate::{Columns, DataError, Options, TextOptions};

/// Checks that `paths` exist, and have a readable format with the columns that `text` names.
pub fn check_inputs(paths: &[PathBuf], text: &TextOptions) -> Result<(), DataError> {
    let inputs = find_with_columns(paths, text)?;
    let has_text_column = |input: &&Input| input.columns.is_some() && !input.has_chats();
    let Some(first) = inputs.iter().find(has_text_column) else { return Ok(()) };
    let mut bad_records = Vec::new();
    let read = first.read(ReadOptions::new(text, None), &mut |item| {
        match item {
            Ok(_) => bad_records.clear(),
            Err(record) => bad_records.push(record),
        }
        if (1..MAX_BAD_START).contains(&bad_records.len()) {
            Ok(())
        } else {
            Err(DataError::Stopped)
        }
    });
    match (bad_records.into_iter().next(), read) {
        (Some(record), _) => Err(record.into_error(&first.path)),
        (None, Err(DataError::Stopped)) => Ok(()),
        (None, read) => read,
    }
}

/// What would be read from the first of `paths` that has records, if any has.
pub fn first_columns(paths: &[PathBuf], text: &TextOptions) -> Result<Option<Columns>, DataError> {
    Ok(find_with_columns(paths, text)?.into_iter().find_map(|input| input.columns))
}

/// How many records of `paths` have `text_bytes` of text, judging by the first of them. `None` if
/// that takes all, or the files have no records.
pub fn rows_for_text(
    paths: &[PathBuf],
    text: &TextOptions,
    text_bytes: u64,
) -> Result<Option<u64>, DataError> {
    let mut rows = 0;
    let mut bytes = 0;
    for input in find_with_columns(paths, text)?.iter().filter(|input| input.columns.is_some()) {
        let mut add = |item_bytes: u64, ends_record: bool| {
            bytes += item_bytes;
            rows += u64::from(ends_record);
            let is_enough = ends_record && (bytes >= text_bytes || rows == SAMPLE_ROWS);
            if is_enough { Err(DataError::Stopped) } else { Ok(()) }
        };
        let read = if input.has_chats() {
            input.read_records(|it| add(it.map_or(0, |(_, chat)| bytes_of_strings(&chat)), true))
        } else {
            input.read(ReadOptions::new(text, None), &mut |item| match item {
                Ok(Item::End) | Err(_) => add(0, true),
                Ok(item) => add(item.bytes(), false),
            })
        };
        match read {
            Err(DataError::Stopped) if bytes >= text_bytes => return Ok(Some(rows)),
            Err(DataError::Stopped) => {
                let scaled = (u128::from(text_bytes) * u128::from(rows)).checked_div(bytes.into());
                return Ok(scaled.and_then(|rows| rows.try_into().ok()));
            }
            read => read?,
        }
    }
    Ok(None)
}

/// The inputs as some tokenizer would read them: it fails only if every tokenizer would.
fn find_with_columns(paths: &[PathBuf], text: &TextOptions) -> Result<Vec<Input>, DataError> {
    let any_tokens = ReadOptions { tokens: Some((0, 1 << 16)), ..ReadOptions::new(text, None) };
    let mut inputs = find_inputs(paths, &any_tokens)?.inputs;
    let options = Options { text: text.clone(), ..Options::default() };
    let mut choose = |has_template| choose_columns(&mut inputs, &options, has_template);
    choose(true).or_else(|_| choose(false))?;
    Ok(inputs)
}

fn bytes_of_strings(value: &Value) -> u64 {
    match value {
        Value::String(text) => text.len() as u64,
        Value::Array(items) => items.iter().map(bytes_of_strings).sum(),
        Value::Object(fields) => fields.values().map(bytes_of_strings).sum(),
        _ => 0,
    }
}

/// A file that starts with this many unreadable records has its text in another field.
const MAX_BAD_START: usize = 1000;
/// Enough for their mean length to be within a few percent, on the heavy tail of web text.
const SAMPLE_ROWS: u64 = 10_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_counted_within_the_sample_and_extrapolated_beyond_it() {
        let temp = tempfile::tempdir().unwrap();
        let rows = |line: &str, count: usize, text_bytes| {
            let paths = ["a.jsonl", "b.jsonl"].map(|name| temp.path().join(name));
            for path in &paths {
                std::fs::write(path, format!("{line}\n").repeat(count)).unwrap();
            }
            rows_for_text(&paths, &TextOptions::default(), text_bytes).unwrap()
        };
        let text = r#"{"text": "ten bytes.", "url": "not counted"}"#;
        assert_eq!(rows(text, 100, 1501), Some(151));
        assert_eq!(rows(text, 100, 2001), None);
        assert_eq!(rows(text, 6000, 5_000_000), Some(500_000));
        assert_eq!(rows(r#"{"question": "Why?", "answer": "Hence."}"#, 100, 500), Some(50));
    }
}
