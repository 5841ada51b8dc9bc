//! The texts that a run is evaluated on. They get its tokenizer, and have no say in that.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::naming::named;
use neuroshard_data::{Corpus, Dataset, InputList, Manifest, NamedSplit, Options};
use neuroshard_train::Disclosure;

use super::name::is_raw_setting;
use super::{LocatedText, TaskRequest, cache, task};
use crate::job::inputs::{JobInputs, newest_checkpoint};
use crate::job::{Error, TOKENIZER_FILE, tokenizer_file};

impl JobInputs {
    /// Leaves only prepared datasets in `data.validation`, for a run on `dataset`. A job that
    /// tokenizes nothing leaves out the others.
    pub(in crate::job) fn prepare_evaluation_texts(
        &mut self,
        dataset: Option<&Dataset>,
    ) -> Result<(), Error> {
        // Stored settings have only datasets, and may be a stranger's.
        let is_given = self.config.given.contains("data.validation");
        let is_private = !self.config.privacy.may_depend_on_text(Disclosure::Losses);
        let mut dirs = Vec::new();
        for name in &self.config.data.validation {
            if cache::is_lost(name) {
                tracing::warn!(
                    "the dataset of an evaluation text has been deleted; to go on measuring it, \
                     name the text with {}",
                    named("eval")
                );
            } else if is_private && self.is_new() && cache::contains(name) {
                // An earlier run has prepared it from raw files.
                if is_given {
                    return Err(may_be_private(name));
                }
                tracing::warn!("a private run omits the raw evaluation texts of its parent");
            } else if !is_given && self.is_new() && has_other_tokenizer(name, dataset) {
                tracing::warn!(
                    "an evaluation text of the parent has another tokenizer than this run; to go \
                     on measuring it, name the text with {}",
                    named("eval")
                );
            } else if !is_given || !is_raw_setting(name) {
                let is_kept =
                    dataset.map_or(Ok(true), |it| self.check_is_unseen(name, name, it))?;
                dirs.extend(is_kept.then(|| name.clone()));
            } else if is_private {
                return Err(may_be_private(name));
            } else if let Some(dataset) = dataset.filter(|_| self.preparation.tokenizes()) {
                let dir = self.prepare_evaluation_text(name, dataset)?;
                self.check_is_unseen(name, &dir, dataset)?;
                dirs.push(dir);
            }
        }
        self.edit_settings(|config| config.data.validation.clone_from(&dirs));
        Ok(())
    }

    /// The dataset with all of the text `name`, or the copy of a task.
    fn prepare_evaluation_text(&self, name: &Path, dataset: &Dataset) -> Result<PathBuf, Error> {
        let located = LocatedText::find_for_evaluation(name, None)?;
        let request = TaskRequest { shots: self.config.data.shots, ..TaskRequest::default() };
        if let Some(task) = located.read_task(name, &request)? {
            return task::store(name, task, dataset, &self.config.run.dir);
        }
        let located = located.for_evaluation(&self.request.text)?;
        let has_chats = located.has_chats()?;
        let options = located.options(Options {
            tokenizer: Some(self.evaluation_tokenizer(dataset, has_chats)?),
            seq_len: if has_chats { self.config.train.seq_len as u64 } else { 0 },
            heldout_one_in: 0,
            ..Options::default()
        });
        cache::prepare_cached(&located.paths, &options, &self.config.run.dir)
    }

    /// The run's `tokenizer.json`. Chats need a template beside it, which only the model may have.
    fn evaluation_tokenizer(&self, dataset: &Dataset, has_chats: bool) -> Result<PathBuf, Error> {
        let with_template = dataset.corpora().find(|it| has_chats && it.chat_settings().is_some());
        if has_chats && with_template.is_none() {
            if !self.is_new()
                && let Some((checkpoint, _)) = newest_checkpoint(&self.config.run.dir)?
            {
                return Ok(checkpoint.join(TOKENIZER_FILE));
            }
            let problem = "an evaluation text has chats, but the model learns no chat template";
            let remedy = "train on some chats too, or start from a model that has a template";
            let refusal = || Diagnostic::new(problem).with_remedy(remedy);
            return Ok(tokenizer_file(self.pinned.from.as_deref().ok_or_else(refusal)?)?);
        }
        Ok(with_template.unwrap_or(dataset.corpus()).dir().join(TOKENIZER_FILE))
    }

    /// Checks that the run does not train on the text `name`, whose dataset is in `dir`. Returns
    /// whether to keep it.
    fn check_is_unseen(&self, name: &Path, dir: &Path, dataset: &Dataset) -> Result<bool, Error> {
        // One that cannot be read is reported when it is opened.
        let Ok(manifest) = Manifest::load(dir) else { return Ok(true) };
        let is_raw = name != dir;
        // Of a dataset that the run trains on, only the held-out text is scored.
        let is_own = |it: &Corpus| it.manifest().dataset_hash() == manifest.dataset_hash();
        if !is_raw && (!self.is_new() || dataset.corpora().any(is_own)) {
            return Ok(true);
        }
        let scored = scored_files(dir)?;
        let mut is_trained_on = false;
        for corpus in dataset.corpora() {
            let list = InputList::load(corpus.dir(), &corpus.manifest().recipe)?;
            is_trained_on |= !files_of(&list, NamedSplit::Train).is_disjoint(&scored);
        }
        if !is_trained_on {
            return Ok(true);
        }
        let is_inherited = !is_raw && !self.config.given.contains("data.validation");
        let problem = format!("the run trains on files of the evaluation text {}", name.display());
        if is_inherited {
            tracing::warn!("the run trains on an evaluation text of its parent, and omits that");
        } else if is_raw || self.config.privacy.is_on() {
            let remedy = "evaluate on other files, or move these out of the corpus";
            return Err(Diagnostic::new(problem).with_remedy(remedy).into());
        }
        Ok(!is_inherited)
    }
}

/// Whether the tokens in `dir` mean something else than those of `dataset`, as after a chat
/// template has added some.
fn has_other_tokenizer(dir: &Path, dataset: Option<&Dataset>) -> bool {
    let both = dataset.and_then(|own| Some((Corpus::open(dir).ok()?, own.corpus())));
    both.is_some_and(|(text, own)| text.expect_tokenizer_of(own).is_err())
}

/// The raw files of a private run are private, and a loss on them would be recorded without noise.
fn may_be_private(name: &Path) -> Error {
    let problem = format!(
        "a private run would record its exact loss on {}, which may be private too",
        name.display()
    );
    let remedy = "score it afterwards with `neuroshard eval`, which only prints. If it is public, \
                  prepare it with the run's tokenizer, and name that dataset";
    Diagnostic::new(problem).with_remedy(remedy).into()
}

/// The hashes of the files that are scored if the dataset in `dir` is an evaluation text.
pub(in crate::job) fn scored_files(dir: &Path) -> Result<HashSet<Hash>, Error> {
    let manifest = Manifest::load(dir)?;
    let has_validation = manifest.split.has_validation_files();
    let split = if has_validation { NamedSplit::Validation } else { NamedSplit::Train };
    Ok(files_of(&InputList::load(dir, &manifest.recipe)?, split))
}

/// The hashes of the files of `split`.
pub(super) fn files_of(list: &InputList, split: NamedSplit) -> HashSet<Hash> {
    let entries = list.entries().iter().filter(|it| it.split == split);
    entries.flat_map(|it| it.file.hashes()).collect()
}
