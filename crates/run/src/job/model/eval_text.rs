//! [`EvalText`]: what an evaluation scores, before any model has tokenized it.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_data as data;
use neuroshard_data::{ChoiceTask, Dataset, NamedSplit};

use super::{EvalOptions, Model, ModelError};
use crate::job::data::{LocatedText, TaskRequest};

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
    /// Whether only the passages that the run has fixed are left out, where it has any.
    pub keeps_passages: bool,
    /// Whether the run has fixed any.
    pub has_passages: bool,
}

impl EvalText {
    /// What a file or a directory holds.
    pub fn from_path(path: &Path, options: &EvalOptions) -> Result<Self, ModelError> {
        if data::is_prepared(path) {
            return Ok(Self::Prepared(path.to_owned()));
        }
        let located = LocatedText::from_paths(vec![path.to_owned()], &data::TextOptions::default());
        Self::from_located(located, path, options)
    }

    /// What the files hold that the user has called `name`.
    pub fn from_located(
        located: LocatedText,
        name: &Path,
        options: &EvalOptions,
    ) -> Result<Self, ModelError> {
        let EvalOptions { split, task: form, shots, .. } = *options;
        let request = TaskRequest { split, form, shots };
        // A named column is text, whatever the others are.
        let found = options.field.is_none().then(|| located.read_task(name, &request));
        let Some(found) = found.transpose()?.flatten() else {
            let is_estimate = located.sample.as_ref().is_some_and(|it| it.has_more_files);
            let name = located.sample.as_ref().map(|_| located.describe_sample());
            // The split of a dataset on the Hub has been chosen.
            let split = split.filter(|_| name.is_none());
            return Ok(Self::Files { paths: located.paths, split, name, is_estimate });
        };
        let mut task = found.task;
        let mut left_out = found.files.left_out;
        let limit = options.sequences.filter(|&limit| limit < task.items().len() as u64);
        if let Some(limit) = limit {
            task.truncate(limit as usize);
            let remedy = format!("raise {} to score them", named("sequences"));
            left_out.insert(0, format!("all later items; {remedy}"));
        }
        Ok(Self::Task { task, left_out, is_estimate: found.is_sample || limit.is_some() })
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
            keeps_passages: true,
            has_passages: model.config.data.has_passages(),
        }))
    }
}
