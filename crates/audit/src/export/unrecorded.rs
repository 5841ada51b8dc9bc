//! Finds the datasets of a run whose manifest has no recipes, by the hash of their tokens.
//!
//! Its steps can then be replayed. Nothing says how the author made the tokens, so the audit stays
//! open.

use std::path::PathBuf;

use neuroshard_base::{files, naming};
use neuroshard_data as data;
use neuroshard_data::{Dataset, Options, Preparation, WeightedDir};
use neuroshard_run::job::{Error, TOKENIZER_FILE, names, show_progress};
use neuroshard_train::provenance::RunOrigin;

use crate::{AuditReport, check_is_unambiguous};

pub(super) struct UnrecordedData<'a> {
    pub run: &'a RunOrigin,
    /// The auditor's files or prepared dataset. For a mixture, one for each source, in order.
    pub named: &'a [PathBuf],
    /// The ways in which raw files may have been prepared.
    pub preparations: Vec<Options>,
    pub scratch: PathBuf,
}

impl UnrecordedData<'_> {
    /// The sources that have the tokens of the log. If there are none, the report says why.
    pub fn find(&self, report: &mut AuditReport) -> Result<Option<Vec<WeightedDir>>, Error> {
        let sources = self.run.dataset_weights.len();
        if sources == 0 {
            let why = "it is a synthetic language, which only an older release generates";
            report.not_checked("the data", why, None);
            return Ok(None);
        }
        report.not_checked("the datasets", "the manifest lacks their recipes", None);
        if self.named.is_empty() || sources > 1 && self.named.len() != sources {
            let each =
                format!("{} with each of its {sources} datasets, in order", naming::named("data"));
            report.on_authors_word(
                "the text",
                if sources > 1 { each } else { format!("{} TEXT", naming::named("data")) },
            );
            return Ok(None);
        }
        let text = Vec::from_iter(self.named.iter().filter(|path| !data::is_prepared(path)));
        for path in &text {
            check_is_unambiguous(&naming::named("data"), path)?;
        }
        let attempts = if text.is_empty() { 1 } else { 2 * self.preparations.len() };
        let mut errors = Vec::new();
        let ways = [true, false].map(|is_old| self.preparations.iter().map(move |it| (it, is_old)));
        for (options, is_old) in ways.into_iter().flatten().take(attempts) {
            match self.prepare(options, is_old) {
                Ok(mixture) if self.has_tokens_of_log(&mixture)? => {
                    report.named(format!("the tokens of {}", names(self.named)));
                    return Ok(Some(mixture));
                }
                Ok(_) => {}
                Err(error) => errors.push(error),
            }
        }
        if errors.len() == attempts {
            return Err(errors.swap_remove(0));
        }
        let why = format!("the tokens of the log were not found in {}", names(self.named));
        report.not_checked(
            "the training",
            why,
            Some(format!("{} DATASET, as its author prepared it", naming::named("data"))),
        );
        Ok(None)
    }

    /// The named sources, of which the raw ones are prepared with `options`, in version 3 if
    /// the run `is_old`.
    fn prepare(&self, options: &Options, is_old: bool) -> Result<Vec<WeightedDir>, Error> {
        files::remove_dir(&self.scratch)?;
        let weights = &self.run.dataset_weights;
        let mut options = options.clone();
        let mut mixture = Vec::new();
        for (inputs, &weight) in self.named.chunks(self.named.len() / weights.len()).zip(weights) {
            let dir = match inputs {
                [dir] if data::is_prepared(dir) => dir.clone(),
                _ => {
                    let dir = self.scratch.join(mixture.len().to_string());
                    show_progress(inputs, |show| {
                        let found = Preparation::new(inputs, &options, show)?;
                        if is_old { found.into_version_3() } else { found }.write(&dir, show)
                    })?;
                    dir
                }
            };
            // All sources share one tokenizer.
            options.tokenizer.get_or_insert_with(|| dir.join(TOKENIZER_FILE));
            mixture.push(WeightedDir { dir, weight });
        }
        Ok(mixture)
    }

    fn has_tokens_of_log(&self, mixture: &[WeightedDir]) -> Result<bool, Error> {
        let config = data::Config { mixture: mixture.to_vec(), ..data::Config::default() };
        Ok(Dataset::open(&config)?.hash().to_string() == self.run.planned("data"))
    }
}
