//! Finds and reads the files of a task, and the copy that a run keeps of it.

use std::collections::HashSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files::{Readers, Storage};
use neuroshard_base::format::Format;

use super::form::{KEYS, LAYOUTS};
use super::{ChoiceItem, ChoiceTask, TaskForm, layout};
use crate::input::{BadRecord, FileKind, Input, ReadOptions, assign_splits, find_inputs};
use crate::{CACHE_DIR, Columns, DataError, NamedSplit, list_names};

/// The files of a task.
#[derive(Debug)]
pub struct TaskFiles {
    pub form: TaskForm,
    /// The column by which they were found.
    key: &'static str,
    inputs: Vec<Input>,
    /// Those of the split that examples come from.
    examples: Vec<Input>,
    /// What is not read.
    pub left_out: Vec<String>,
}

impl TaskFiles {
    /// The files in `paths`, if the first with records has the columns of a task, or `form` says
    /// that it is one. Whatever is wrong with other files is left to those who read them as text.
    ///
    /// # Errors
    /// If they are those of a task in another layout.
    pub fn find(paths: &[PathBuf], form: Option<TaskForm>) -> Result<Option<Self>, DataError> {
        let by_name = paths.iter().find_map(|path| TaskForm::from_path(path));
        let may_be_text = form.or(by_name) == Some(TaskForm::Lambada);
        for key in KEYS.into_iter().chain(may_be_text.then_some("text")) {
            let named = Columns::Text(key.into());
            let options = ReadOptions { named: Some(&named), tokens: None };
            let Ok(found) = find_inputs(paths, &options) else { continue };
            let (inputs, others): (Vec<_>, Vec<_>) = (found.inputs.into_iter())
                .partition(|it| !matches!(it.kind, FileKind::Txt | FileKind::Bin(_)));
            if inputs.is_empty() && others.len() > MAX_NOTES {
                break;
            }
            let names = inputs.first().and_then(|first| first.column_names(key).ok());
            let Some(names) = names.filter(|names| names.iter().any(|it| it == key)) else {
                continue;
            };
            let by_name = by_name.filter(|_| key == "text");
            let Some(form) = form.or(TaskForm::detect(&names)).or(by_name) else {
                if TaskForm::is_suggested_by(&names) {
                    return Err(unknown_layout(&inputs[0].path));
                }
                continue;
            };
            let others = others.iter().map(|it| &it.name);
            let others = Vec::from_iter(others.chain(found.passed_over.iter().map(|it| &it.name)));
            let note = || format!("files without items: {}", list_names(others.iter().copied()));
            let left_out = Vec::from_iter((!others.is_empty()).then(note));
            return Ok(Some(Self { form, key, inputs, examples: Vec::new(), left_out }));
        }
        match form.zip(paths.first()) {
            Some((_, path)) => Err(unknown_layout(path)),
            None => Ok(None),
        }
    }

    /// Keeps the files of `split`. By default that is the one of the validation and the test split
    /// that papers score, or else the other, or else all files.
    ///
    /// # Errors
    /// If they are those of several tasks.
    pub fn choose_split(&mut self, split: Option<NamedSplit>) -> Result<(), DataError> {
        assign_splits(&mut self.inputs);
        let is_dev = |it: &mut Input| words(&it.name).any(|word| word == "dev");
        if self.form == TaskForm::Mmlu && !self.inputs.iter_mut().all(is_dev) {
            self.examples.extend(self.inputs.extract_if(.., is_dev));
        }
        let has = |split: &NamedSplit| self.inputs.iter().any(|it| it.split == *split);
        let split = split.or(self.form.scored_splits().into_iter().find(has)).unwrap_or_default();
        let others = Vec::from_iter(self.inputs.extract_if(.., |it| it.split != split));
        if !others.is_empty() {
            let names = list_names(others.iter().map(|it| &it.name));
            self.left_out.push(format!("other splits than {split}: {names}"));
        }
        if self.examples.is_empty() {
            self.examples.extend(others.into_iter().filter(|it| it.split.is_train()));
        }
        let Some(first) = self.inputs.first() else { return Ok(()) };
        if self.inputs.iter().all(|it| task_name(it) == task_name(first)) {
            return Ok(());
        }
        let reason = format!(
            "these files are of several tasks, and one score over them would be that of none; \
             name each that you want: {}",
            list_names(self.inputs.iter().map(|it| &it.name))
        );
        Err(DataError::Input { path: first.path.clone(), reason })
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
        self.read_inputs(&self.inputs, name)
    }

    /// The same for the split that examples come from, if it has that.
    pub fn read_examples(&self, name: &str) -> Result<Option<ChoiceTask>, DataError> {
        (!self.examples.is_empty()).then(|| self.read_inputs(&self.examples, name)).transpose()
    }

    fn read_inputs(&self, inputs: &[Input], name: &str) -> Result<ChoiceTask, DataError> {
        let mut items = Vec::new();
        for input in inputs {
            input.read_cells(self.key, &layout::columns(), |place, cells| {
                let item = self.form.parse(&cells).map_err(|error| {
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
        let form = Some(self.form);
        Ok(ChoiceTask { name: name.into(), hub: None, form, examples: String::new(), items })
    }
}

fn unknown_layout(path: &Path) -> DataError {
    let reason = format!(
        "a multiple-choice task in a layout that is not read; give it the columns {LAYOUTS}"
    );
    DataError::Input { path: path.to_owned(), reason }
}

/// The path of `input` without what tells its split and its shard.
fn task_name(input: &Input) -> Vec<String> {
    let is_shard = |word: &str| word.len() > 1 && word.bytes().all(|it| it.is_ascii_digit());
    let (folder, file) = input.name.rsplit_once('/').unwrap_or_default();
    let stem = file.split('.').next().unwrap_or_default();
    let own = words(stem).filter(|word| !is_shard(word) && NamedSplit::from_name(word).is_none());
    own.chain([folder.to_owned()]).collect()
}

fn words(name: &str) -> impl Iterator<Item = String> {
    name.split(|it: char| !it.is_alphanumeric()).map(str::to_lowercase)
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
/// A folder with more plain files than this, and no records, is a text.
const MAX_NOTES: usize = 20;
