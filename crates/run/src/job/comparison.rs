//! [`Comparison`]: several models, scored on several texts at one length.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnose;
use neuroshard_base::metrics::RunDir;
use neuroshard_data::{DataError, is_prepared};

use super::data::{LocatedText, hub_dataset};
use super::model::{EvalText, Scoring, StoredModel, split_at_plus};
use super::{EvalObserver, EvalOptions, EvalReport, Model, ModelError, ModelOptions};

/// Models and texts that are open, and ready to be scored. One model at a time is in memory.
pub struct Comparison {
    models: Vec<(PathBuf, Model)>,
    /// The text without a name is that of the first run.
    texts: Vec<(Option<PathBuf>, EvalText)>,
    options: EvalOptions,
    /// The shortest of any model.
    context: usize,
}

/// The result of one model on one text.
pub struct ComparedScore<'a> {
    /// The model.
    pub model: &'a Model,
    /// The name that it was opened with.
    pub model_name: &'a Path,
    /// The name of the text. `None` for the held-out text of the first run.
    pub text_name: Option<&'a Path>,
    /// Its scores, and what they cover.
    pub report: EvalReport,
}

impl Comparison {
    /// Opens the model `first`, and `others`, which are models and texts in any order. A path is
    /// what it holds, and a name on the Hub is a dataset if there is one.
    ///
    /// `options.data` is one more text. Without any, all models are scored on the held-out text of
    /// the first that is a run.
    ///
    /// # Errors
    /// As [`Model::open_with`], and if a text is missing or a task cannot be read.
    pub fn open(
        first: &Path,
        others: &[PathBuf],
        model_options: &ModelOptions,
        options: &EvalOptions,
    ) -> Result<Self, ModelError> {
        let options = options.clone();
        let mut all = Self { models: Vec::new(), texts: Vec::new(), options, context: usize::MAX };
        all.add_model(first, model_options)?;
        let names = Vec::from_iter(others.iter().chain(&all.options.data).cloned());
        for (index, name) in names.iter().enumerate() {
            if is_model(name) {
                all.add_model(name, model_options)?;
            } else if hub_dataset(name).is_none() {
                all.texts.push((Some(name.clone()), local_text(name, &all.options)?));
            } else {
                all.add_from_hub(name, index + 1 == names.len(), model_options)?;
            }
        }
        if all.texts.is_empty() {
            let models = || all.models.iter().map(|(_, model)| model);
            let run = models().find(|it| it.config.data.first_dir().is_some());
            let mut text = EvalText::from_run(run.unwrap_or(&all.models[0].1))?;
            if let EvalText::Own(run) = &mut text {
                run.keeps_passages = all.models.len() == 1;
            }
            all.texts.push((None, text));
        }
        Ok(all)
    }

    fn add_model(&mut self, name: &Path, options: &ModelOptions) -> Result<(), ModelError> {
        let mut model = Model::open_with(name, options)?;
        // A sweep must not keep a pool of threads for each of its runs.
        if let Some((_, same)) = self.models.iter().find(|(_, it)| it.device() == model.device()) {
            model.kernels = same.kernels.clone();
        }
        self.context = self.context.min(model.context_length()?);
        self.models.push((name.to_owned(), model));
        Ok(())
    }

    /// Adds a dataset, or else a model. If it is neither, the last name is taken to mean a text.
    fn add_from_hub(
        &mut self,
        name: &Path,
        is_last: bool,
        options: &ModelOptions,
    ) -> Result<(), ModelError> {
        let split = self.options.split.map(|split| split.to_string());
        match LocatedText::find_for_evaluation(name, split.as_deref()) {
            Ok(located) => {
                let text = EvalText::from_located(located, name, &self.options)?;
                self.texts.push((Some(name.to_owned()), text));
                Ok(())
            }
            Err(as_text) if name.to_string_lossy().contains(':') => Err(as_text.into()),
            Err(as_text) => self
                .add_model(name, options)
                .map_err(|as_model| if is_last { as_text.into() } else { as_model }),
        }
    }

    /// Scores each model on each text, as [`Model::evaluate_with`] does. The default length follows
    /// from the shortest context of all models, and a passage that any of them has been trained on
    /// is left out for all.
    ///
    /// # Errors
    /// As [`Model::evaluate`].
    pub fn evaluate(
        &self,
        observer: EvalObserver<'_>,
    ) -> Result<Vec<ComparedScore<'_>>, ModelError> {
        let mut scores = Vec::new();
        let trained = Model::trained_text(self.models.iter().map(|(_, model)| model))?;
        let scoring = Scoring { context: self.context, options: &self.options, trained: &trained };
        for (model_name, model) in &self.models {
            model.warn_of_its_scores();
            for (text_name, text) in &self.texts {
                let report = match model.evaluate_text(text, scoring, observer) {
                    Err(error) if self.models.len() > 1 => {
                        let which = format!("cannot evaluate {}", model_name.display());
                        return Err(error.diagnose().context(which).into());
                    }
                    report => report?,
                };
                let text_name = text_name.as_deref();
                scores.push(ComparedScore { model, model_name, text_name, report });
            }
        }
        Ok(scores)
    }
}

/// Whether `name` is evidently a model. A run counts even if it has no checkpoint yet.
fn is_model(name: &Path) -> bool {
    if !name.exists() {
        return split_at_plus(name).is_some();
    }
    let run = RunDir::new(name);
    let is_run = run.config().exists() && run.metrics().exists();
    !is_prepared(name) && (is_run || !StoredModel::list(name).is_empty())
}

/// The text at `path`. A typo must not show only after hours on the other texts.
fn local_text(path: &Path, options: &EvalOptions) -> Result<EvalText, ModelError> {
    // Megatron names its files without their ending, and `-` gets its own explanation.
    let is_special = path.with_added_extension("bin").exists() || path == Path::new("-");
    match path.metadata() {
        Err(source) if !is_special => Err(DataError::Read { path: path.into(), source }.into()),
        _ => EvalText::from_path(path, options),
    }
}
