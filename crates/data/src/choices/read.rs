//! Finds and reads the files of a task, and the copy that a run keeps of it.

use std::collections::HashSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files::{Readers, Storage};
use neuroshard_base::format::Format;

use super::layout::Layout;
use super::{ChoiceItem, ChoiceTask};
use crate::input::{BadRecord, FileKind, Input, ReadOptions, assign_splits, find_inputs};
use crate::{CACHE_DIR, Columns, DataError, NamedSplit, list_names};

/// The files of a task.
#[derive(Debug)]
pub struct TaskFiles {
    layout: Layout,
    /// The column by which they were found.
    key: &'static str,
    inputs: Vec<Input>,
    /// What is not read.
    pub left_out: Vec<String>,
}

impl TaskFiles {
    /// The files in `paths`, if the first with records has the columns of a task. Whatever is wrong
    /// with other files is left to those who read them as text.
    pub fn find(paths: &[PathBuf]) -> Option<Self> {
        Layout::KEYS.into_iter().find_map(|key| {
            let named = Columns::Text(key.into());
            let options = ReadOptions { named: Some(&named), tokens: None };
            let found = find_inputs(paths, &options).ok()?;
            let (inputs, others): (Vec<_>, Vec<_>) = (found.inputs.into_iter())
                .partition(|it| !matches!(it.kind, FileKind::Txt | FileKind::Bin(_)));
            let names = inputs.first()?.column_names(key).ok()?;
            let layout = Layout::detect(&names).filter(|_| names.iter().any(|it| it == key))?;
            let others = others.iter().map(|it| &it.name);
            let others = Vec::from_iter(others.chain(found.passed_over.iter().map(|it| &it.name)));
            let note = || format!("files without items: {}", list_names(others.iter().copied()));
            let left_out = Vec::from_iter((!others.is_empty()).then(note));
            Some(Self { layout, key, inputs, left_out })
        })
    }

    /// Keeps the files of `split`. By default that is the validation split, or else the test split,
    /// or else all files.
    pub fn choose_split(&mut self, split: Option<NamedSplit>) {
        assign_splits(&mut self.inputs);
        let held_out = self.inputs.iter().map(|it| it.split).find(|it| !it.is_train());
        let split = split.or(held_out).unwrap_or_default();
        let others = Vec::from_iter(self.inputs.extract_if(.., |it| it.split != split));
        if !others.is_empty() {
            let names = list_names(others.iter().map(|it| &it.name));
            self.left_out.push(format!("other splits than {split}: {names}"));
        }
    }

    /// Who can read all of them.
    pub fn readers(&self) -> Readers {
        Readers::from_paths(self.inputs.iter().map(|input| &input.path))
    }

    /// The hashes by which a dataset would list them.
    pub fn hashes(&self) -> Result<HashSet<Hash>, DataError> {
        let mut hashes = HashSet::new();
        for input in &self.inputs {
            hashes.extend(input.identify_with_text()?.hashes());
        }
        Ok(hashes)
    }

    /// Reads the task, and calls it `name`.
    ///
    /// # Errors
    /// If there is no item, or a record is none: a score without it would be that of another task.
    pub fn read(&self, name: &str) -> Result<ChoiceTask, DataError> {
        let mut items = Vec::new();
        for input in &self.inputs {
            input.read_cells(self.key, &Layout::COLUMNS, |place, cells| {
                let item = self.layout.parse(&cells).map_err(|error| {
                    BadRecord::new(place.row, place.number, error.to_string())
                        .into_error(&input.path)
                })?;
                items.push(item);
                Ok(())
            })?;
        }
        if items.is_empty() {
            let notes =
                String::from_iter(self.left_out.iter().map(|it| format!("; left out {it}")));
            let reason = format!("has the columns of a task, but no items{notes}");
            return Err(DataError::Input { path: name.into(), reason });
        }
        let has_blank = |it: &ChoiceItem| it.choices.iter().any(|it| it.trim().is_empty());
        if let Some(index) = items.iter().position(has_blank) {
            tracing::warn!("{name}: item {} has an empty choice, which is scored too", index + 1);
        }
        Ok(ChoiceTask { name: name.into(), hub: None, items })
    }
}

impl ChoiceTask {
    /// The file in the directory of a run's copy.
    pub const FILE: &str = "task.json";

    /// The name of that directory in the cache begins with this.
    pub const DIR_PREFIX: &str = "task-";

    /// That file, if `dir` is the place of a copy. The name decides, because a rank that looks for
    /// a missing file waits for it.
    pub fn stored_file(dir: &Path) -> Option<PathBuf> {
        let has_prefix = dir.file_name()?.to_str()?.starts_with(Self::DIR_PREFIX);
        (has_prefix && dir.parent()?.ends_with(CACHE_DIR)).then(|| dir.join(Self::FILE))
    }

    /// The contents of that file.
    pub fn to_json(&self) -> Result<String, Diagnostic> {
        FORMAT.to_text(self)
    }

    /// The task that is stored in `dir`, if one is.
    pub fn open_in(storage: &Storage, dir: &Path) -> Result<Option<Self>, DataError> {
        let Some(path) = Self::stored_file(dir) else { return Ok(None) };
        let bytes = storage.read(&path, MAX_FILE_BYTES).map_err(DataError::read(&path))?;
        let damaged = |reason: &dyn Display| {
            let reason = format!("{reason}; delete its directory, and name the task's file again");
            DataError::Input { path: path.clone(), reason }
        };
        let task: Self = FORMAT.parse(&bytes).map_err(|error| damaged(&error))?;
        if task.items.is_empty() || task.items.iter().any(|it| it.label >= it.choices.len()) {
            return Err(damaged(&"it has no items, or one without a right choice"));
        }
        Ok(Some(task))
    }
}

const FORMAT: Format = Format::json(1, &[]);
const MAX_FILE_BYTES: u64 = 1 << 30;
