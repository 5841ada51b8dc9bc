//! [`EvalText`]: what an evaluation scores, before any model has tokenized it.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_data as data;
use neuroshard_data::{ChoiceTask, Dataset, NamedSplit, TaskFiles};

use super::{EvalOptions, Model, ModelError};

/// The kinds of evaluation text.
#[derive(Debug)]
pub(crate) enum EvalText {
    /// The dataset of a run.
    Own(RunData),
    Prepared(PathBuf),
    /// Text or chats.
    Files {
        paths: Vec<PathBuf>,
        split: Option<NamedSplit>,
        /// What to call them, if their paths say nothing.
        name: Option<String>,
        /// Whether later files were left out.
        is_estimate: bool,
    },
    Task {
        task: ChoiceTask,
        left_out: Vec<String>,
        /// Whether later items were left out.
        is_estimate: bool,
    },
}

/// A run's dataset, and how the run has evaluated it.
#[derive(Debug)]
pub(crate) struct RunData {
    pub dataset: Dataset,
    pub dir: PathBuf,
    pub seq_len: usize,
    pub sequences: u64,
}

impl EvalText {
    /// What a file or a directory holds.
    pub fn from_path(path: &Path, options: &EvalOptions) -> Result<Self, ModelError> {
        if data::is_prepared(path) {
            return Ok(Self::Prepared(path.to_owned()));
        }
        let paths = vec![path.to_owned()];
        let Some(mut files) = find_task(&paths, options) else {
            return Ok(Self::Files { paths, split: options.split, name: None, is_estimate: false });
        };
        files.choose_split(options.split);
        Self::from_task(files, &path.to_string_lossy(), options)
    }

    /// What the files of one split hold, which are called `name`.
    pub fn from_split(
        paths: Vec<PathBuf>,
        name: String,
        options: &EvalOptions,
    ) -> Result<Self, ModelError> {
        match find_task(&paths, options) {
            Some(files) => Self::from_task(files, &name, options),
            None => Ok(Self::Files { paths, split: None, name: Some(name), is_estimate: false }),
        }
    }

    fn from_task(files: TaskFiles, name: &str, options: &EvalOptions) -> Result<Self, ModelError> {
        let mut task = files.read(name)?;
        let mut left_out = files.left_out;
        let limit = options.sequences.filter(|&limit| limit < task.items().len() as u64);
        if let Some(limit) = limit {
            task.truncate(limit as usize);
            let remedy = format!("raise {} to score them", named("sequences"));
            left_out.insert(0, format!("all later items; {remedy}"));
        }
        Ok(Self::Task { task, left_out, is_estimate: limit.is_some() })
    }

    /// The dataset that `model` was trained on.
    pub fn from_run(model: &Model) -> Result<Self, ModelError> {
        let Some(dir) = model.config.data.first_dir() else {
            model.check_has_tokenizer()?;
            return Err(ModelError::NoDataset(model.path().to_owned()));
        };
        let dataset = Dataset::open(&model.config.data)?;
        if model.planned("data").is_some_and(|hash| *hash != dataset.hash().to_string()) {
            return Err(Diagnostic::new(format!(
                "{}: not the dataset of this run; it was prepared again or replaced",
                dir.display()
            ))
            .with_remedy(format!(
                "to evaluate on it anyway, name {} after the model",
                neuroshard_base::shell::quote(dir)
            ))
            .into());
        }
        let train = &model.config.train;
        let dir = dir.to_owned();
        Ok(Self::Own(RunData {
            dataset,
            dir,
            seq_len: train.seq_len,
            sequences: train.eval_sequences,
        }))
    }
}

/// A named column is text, whatever the others are.
fn find_task(paths: &[PathBuf], options: &EvalOptions) -> Option<TaskFiles> {
    options.field.is_none().then(|| TaskFiles::find(paths)).flatten()
}
