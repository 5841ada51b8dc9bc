//! Finds the inputs of a recipe by their contents, and reads them as the recipe says.
//!
//! Nothing is detected, so neither a file's name nor the rules of another release matter.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use rayon::prelude::*;
use walkdir::{DirEntry, WalkDir};

use super::bin::{self, TokenFormat};
use super::detect::detect_compression;
use super::{Compression, FileKind, Input, hash_input};
use crate::{DataError, InputEntry, InputFile};

/// The file for each of `entries`, among `paths` and in those that are directories. `advance` gets
/// the size of each file that has been hashed.
pub(crate) fn find_recorded(
    entries: &[InputEntry],
    paths: &[PathBuf],
    advance: &(dyn Fn(u64) + Sync),
) -> Result<Vec<Input>, DataError> {
    let sizes: HashSet<_> = entries.iter().map(|entry| entry.file.bytes).collect();
    let mut candidates = Vec::new();
    for path in paths {
        let path = &bin::indexed_file(path).unwrap_or_else(|| path.clone());
        path.metadata().map_err(DataError::read(path))?;
        candidates.extend(list_files(path).filter(|(_, bytes)| sizes.contains(bytes)));
    }
    let identify = |(path, bytes): (PathBuf, u64)| {
        let index = bin::index_of(&path).as_deref().map(hash_input).transpose();
        let contents = hash_input(&path).and_then(|hash| Ok((bytes, hash, index?)));
        advance(bytes);
        (path, contents)
    };
    let mut by_contents = HashMap::new();
    let mut first_error = None;
    for (path, contents) in candidates.into_par_iter().map(identify).collect::<Vec<_>>() {
        match contents {
            Ok(contents) => _ = by_contents.entry(contents).or_insert(path),
            // It may be no input.
            Err(error) => _ = first_error.get_or_insert(error),
        }
    }
    let mut inputs = Vec::with_capacity(entries.len());
    for (number, InputEntry { file, columns, split }) in (1..).zip(entries) {
        let Some(path) = by_contents.get(&(file.bytes, file.hash, file.index)) else {
            let name = format!("input {number}, which has {} bytes,", file.bytes);
            let missing = DataError::OtherInput { name, problem: "is missing, or has changed" };
            return Err(first_error.unwrap_or(missing));
        };
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let Some(input) = Input::from_format(path, name, &file.format) else {
            let reason = "the recipe gives it an unknown format".into();
            return Err(DataError::Input { path: path.clone(), reason });
        };
        inputs.push(Input { columns: columns.clone(), split: *split, ..input });
    }
    Ok(inputs)
}

/// The file `path`, or those below it that are not hidden, with their sizes.
fn list_files(path: &Path) -> impl Iterator<Item = (PathBuf, u64)> {
    let is_visible =
        |it: &DirEntry| it.depth() == 0 || !it.file_name().as_encoded_bytes().starts_with(b".");
    let walk = WalkDir::new(path).follow_links(true).sort_by_file_name().into_iter();
    walk.filter_entry(is_visible).flatten().filter_map(|entry| {
        let bytes = entry.metadata().ok().filter(|it| it.is_file())?.len();
        Some((entry.into_path(), bytes))
    })
}

impl InputFile {
    /// Hashes the file `path` as plain text. Its [hashes](Self::hashes) recognize any copy of it.
    pub fn from_text(path: &Path) -> Result<Self, DataError> {
        Input::new(path, String::new(), FileKind::Txt, detect_compression(path)?)
            .identify_with_text()
    }
}

impl Input {
    /// The inverse of [`Self::format_name`].
    fn from_format(path: &Path, name: String, format: &str) -> Option<Self> {
        let (kind, compression) = match format.split_once('+') {
            None => (format, Compression::Plain),
            Some((kind, "gz")) => (kind, Compression::Gz),
            Some((kind, "zst")) => (kind, Compression::Zst),
            Some(_) => return None,
        };
        let kind = match kind {
            "txt" => FileKind::Txt,
            "jsonl" => FileKind::Json,
            "parquet" => FileKind::Parquet,
            "csv" => FileKind::Csv,
            tokens => {
                let all = [TokenFormat::LlmC, TokenFormat::Megatron, TokenFormat::Headerless];
                FileKind::Bin(all.into_iter().find(|it| it.name() == tokens)?)
            }
        };
        Some(Self::new(path, name, kind, compression))
    }
}
