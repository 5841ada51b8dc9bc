//! The formats of a volunteer's settings, of its traffic and of its last report.

use std::path::Path;

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::format::{Fields, Format};
use neuroshard_base::{files, format};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub(super) const SETTINGS_FORMAT: Format = Format::json(1, &[name_settings]);
pub(super) const TRAFFIC_FORMAT: Format = Format::json(1, &[name_months]);
pub(super) const REPORT_FORMAT: Format = Format::json(1, &[]);

/// Reads a small file. `None` if it is missing or cannot be opened.
pub(super) fn read<T: DeserializeOwned>(
    format: Format,
    path: &Path,
) -> Result<Option<T>, format::Error> {
    let Ok(bytes) = files::read_regular(path, MAX_FILE_BYTES) else { return Ok(None) };
    // Version 1 of the settings and the traffic is a bare list.
    match serde_json::from_slice::<Vec<Value>>(&bytes) {
        Ok(list) => format.parse(json!({ LIST: list }).to_string().as_bytes()).map(Some),
        Err(_) => format.parse(&bytes).map(Some),
    }
}

/// Sets the file aside if it is damaged, so that nothing overwrites it.
///
/// # Errors
/// If it is from another release.
pub(super) fn check<T: DeserializeOwned>(format: Format, path: &Path) -> Result<(), Diagnostic> {
    match read::<T>(format, path) {
        Ok(_) => Ok(()),
        Err(error @ format::Error::Version(_)) => Err(error.in_file(path)),
        Err(format::Error::Damaged(_)) => Ok(files::set_aside(path).map(drop)?),
    }
}

fn name_settings(mut fields: Fields) -> Result<Fields, Diagnostic> {
    let list = fields.remove(LIST).ok_or("it is no list")?;
    let [address, limits]: [Value; 2] = serde_json::from_value(list)?;
    Ok(Fields::from_iter([("address".into(), address), ("limits".into(), limits)]))
}

fn name_months(mut fields: Fields) -> Result<Fields, Diagnostic> {
    Ok(Fields::from_iter([("months".into(), fields.remove(LIST).ok_or("it is no list")?)]))
}

const LIST: &str = "list";
const MAX_FILE_BYTES: u64 = 64 << 10;
