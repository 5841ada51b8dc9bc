//! Checks that a resumed run is given the text that it began with, and prepares its deleted
//! datasets again.

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::files::Storage;
use neuroshard_data as data;
use neuroshard_data::{
    ChoiceTask, DataError, DatasetIdentity, InputList, Manifest, Preparation, Recipe, TextOptions,
};

use super::name::{HubText, NamedCorpus, is_raw_setting};
use super::requested::with_datasets;
use super::{
    HubSelection, cache, check_same_text_options, check_text_options, hub, names, restore,
    restore_stories, shown_names, trained_on,
};
use crate::config::RunConfig;
use crate::job::inputs::newest_checkpoint;
use crate::job::{Error, PreparationLevel, Request, TOKENIZER_FILE};

/// One of the datasets of a run.
#[derive(Clone, Copy)]
struct OwnDataset<'a> {
    run: &'a Path,
    dir: &'a Path,
    /// Its place in the run's mixture, if there is one.
    index: Option<usize>,
}

impl OwnDataset<'_> {
    /// What the run remembers of it.
    fn identity(self) -> Result<DatasetIdentity, Error> {
        let found = DatasetIdentity::load_all(self.run)?.into_iter().nth(self.index.unwrap_or(0));
        let reason = "it lacks a dataset of the run".to_owned();
        Ok(found.ok_or(DataError::Input { path: self.run.join(Recipe::FILE), reason })?)
    }
}

impl Request {
    /// Gives the `settings` of a resumed run its datasets, which were `own` when it last ran.
    pub(in crate::job) fn find_resumed_data(
        &self,
        settings: &mut RunConfig,
        own: &data::Config,
    ) -> Result<(), Error> {
        let corpora = self.corpora()?;
        self.names_hub_dataset(&corpora)?;
        let is_prepared = corpora.iter().all(|it| it.prepared_dir().is_some());
        let used = if is_prepared { &settings.data } else { own };
        if (corpora.is_empty() || !is_prepared) && used.dirs().any(cache::is_lost) {
            cache::reject_link(&settings.run.dir)?;
        }
        if corpora.is_empty() {
            return self.restore_unnamed(settings);
        }
        if is_prepared && self.eval.is_empty() {
            check_text_options(&self.text, corpora.first().and_then(NamedCorpus::prepared_dir))?;
        }
        let run = &settings.run.dir;
        let own = Vec::from_iter(own.dirs());
        let mut dirs = Vec::new();
        for (index, corpus) in corpora.iter().enumerate() {
            let cached = own.get(index).filter(|dir| cache::contains(dir));
            dirs.push(match (corpus.prepared_dir(), cached) {
                // The plan's hash shows whether it is the run's.
                (Some(dir), _) => dir.to_owned(),
                (None, None) if !own.iter().any(|dir| cache::contains(dir)) => {
                    let reason =
                        format!("{} was not started on raw files; omit them", run.display());
                    return Err(Error::invalid("DATA", reason));
                }
                (None, Some(&dir)) if own.len() == corpora.len() => {
                    let index = (own.len() > 1).then_some(index);
                    self.find_resumed_text(&corpus.names, OwnDataset { run, dir, index }, settings)?
                }
                (None, _) => {
                    return Err(Error::TextChanged {
                        run: run.clone(),
                        data: names(&corpus.names),
                    });
                }
            });
        }
        settings.data = with_datasets(settings.data.clone(), &corpora, dirs);
        Ok(())
    }

    /// Puts the evaluation texts that are named into the `settings` of a resumed run. One on the
    /// Hub stays the dataset among `own` that it was, even if its branch has moved.
    pub(in crate::job) fn find_resumed_evaluation_texts(
        &self,
        settings: &mut RunConfig,
        own: &[PathBuf],
        level: PreparationLevel,
    ) -> Result<(), Error> {
        if !self.eval.is_empty() {
            settings.data.validation.clone_from(&self.eval);
            settings.given.insert("data.validation".into());
        }
        if !settings.given.contains("data.validation") {
            return Ok(());
        }
        let mut unused = Vec::from_iter(own);
        for name in &mut settings.data.validation {
            let text = HubText::parse(name, &HubSelection::default());
            let is_meant = |dir: &&PathBuf| {
                let source = Manifest::load(dir).ok().and_then(|it| it.recipe.options.hub.clone());
                let source =
                    source.or_else(|| ChoiceTask::open_in(&Storage::Shared, dir).ok()??.hub);
                text.as_ref().zip(source).is_some_and(|(text, source)| text.can_mean(&source))
            };
            if let Some(index) = unused.iter().position(is_meant) {
                name.clone_from(unused.remove(index));
            } else if !self.eval.is_empty() || is_raw_setting(name) {
                *name = self.locate_evaluation_text(name, level)?;
            }
        }
        Ok(())
    }

    /// Restores the deleted datasets whose text needs no name: the stories, and those on the Hub.
    fn restore_unnamed(&self, settings: &mut RunConfig) -> Result<(), Error> {
        let run = &settings.run.dir;
        let mut dirs = Vec::from_iter(settings.data.dirs().map(Path::to_owned));
        let is_mixture = dirs.len() > 1;
        let mut has_restored = false;
        for (index, dir) in dirs.iter_mut().enumerate().filter(|(_, dir)| cache::is_lost(dir)) {
            let own = OwnDataset { run, dir, index: is_mixture.then_some(index) };
            if own.identity().is_ok_and(|it| it.recipe.options.hub.is_some()) {
                *dir = self.find_resumed_text(&[], own, settings)?;
                has_restored = true;
            }
        }
        let RunConfig { data, model, train, run, .. } = settings;
        let places = data.dir.iter_mut().chain(data.mixture.iter_mut().map(|it| &mut it.dir));
        for (place, dir) in places.zip(dirs) {
            *place = dir;
        }
        if !has_restored && self.eval.is_empty() {
            check_text_options(&self.text, data.dir.as_deref())?;
        }
        restore_stories(data, model, train, &run.dir)
    }

    /// The directory of a run's `own` dataset, if that was prepared from the raw text `given`.
    /// Without any, its recipe must name text on the Hub.
    fn find_resumed_text(
        &self,
        given: &[PathBuf],
        own: OwnDataset<'_>,
        settings: &RunConfig,
    ) -> Result<PathBuf, Error> {
        let OwnDataset { run, dir, index } = own;
        let is_deleted = !data::is_prepared(dir);
        if is_deleted && index.is_none() && !files::exists(&run.join(Recipe::FILE)) {
            return self.restore_unrecorded(given, settings);
        }
        let recipe = if is_deleted { own.identity()?.recipe } else { Manifest::load(dir)?.recipe };
        let list = InputList::load(if is_deleted { run } else { dir }, &recipe)?;
        // In a mixture, named columns apply only to the corpora that have them.
        let applies = index.is_none() || recipe.options.text.columns.is_some();
        let columns = self.text.columns.clone().filter(|_| applies);
        check_same_text_options(&TextOptions { columns, ..self.text.clone() }, &recipe, &list)?;
        let changed = || Error::TextChanged { run: run.to_owned(), data: names(given) };
        let paths = match (HubText::find(given, &self.hub)?, &recipe.options.hub) {
            (None, _) if !given.is_empty() => given.to_vec(),
            (Some(text), Some(source)) if !text.can_mean(source) => return Err(changed()),
            (_, Some(source)) if is_deleted => hub::download_recorded(source, list.entries())?,
            // A commit cannot change, so its files need not be here.
            (_, Some(_)) => return Ok(dir.to_owned()),
            (_, None) => return Err(changed()),
        };
        // The model that the run started from may be gone, but its checkpoints have the tokenizer.
        let newest = if is_deleted { newest_checkpoint(run)? } else { None };
        let tokenizer = newest.as_ref().map_or(dir, |(path, _)| path).join(TOKENIZER_FILE);
        let inputs = &shown_names(&paths, &recipe.options);
        let preparation = cache::show_progress(inputs, |show| {
            let found =
                Preparation::from_recipe(&recipe, &list, &paths, Some(&tokenizer), None, show)?;
            check_no_text_was_added(&found, &paths).map(|()| found)
        });
        let preparation = preparation.map_err(|error| match error {
            DataError::OtherInput { .. } => changed(),
            error => error.into(),
        })?;
        cache::restrict_reused(&preparation, run);
        if !is_deleted {
            return Ok(dir.to_owned());
        }
        let hash = match index {
            Some(_) => Some(own.identity()?.hash.to_string()),
            None => newest.as_ref().map(|(_, manifest)| trained_on(manifest).to_owned()),
        };
        restore(preparation, inputs, run, hash.as_deref())
    }
}

/// Checks that `paths` have no more text than the run's `preparation` reads. Older releases chose
/// other files of a directory, so for their runs that is no sign of a change.
fn check_no_text_was_added(preparation: &Preparation, paths: &[PathBuf]) -> Result<(), DataError> {
    match preparation.check_is_complete(paths) {
        Err(error) if preparation.recipe().version < Manifest::VERSION => {
            if let DataError::OtherInput { name, .. } = error {
                tracing::warn!("the run continues on the files that it began with, without {name}");
            }
            Ok(())
        }
        checked => checked,
    }
}
