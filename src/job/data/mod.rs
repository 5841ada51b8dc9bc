//! Turns the text that a user names into a dataset: explicitly with [`prepare`], or on first use
//! for [`JobConfig::data`](super::JobConfig::data).

mod cache;
mod hub;
mod locate;
mod reports;
mod stories;
mod unrecorded;

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::metrics::RunDir;
use neuroshard_data::{
    self as data, DataError, InputList, Manifest, Options, Preparation, PrepareProgress, Recipe,
    TextOptions,
};
use neuroshard_train::checkpoint;
use neuroshard_train::train::Disclosure;

pub(super) use self::cache::{prepare_cached, show_progress};
pub use self::hub::HubSelection;
use self::locate::only_hub_dataset;
pub(crate) use self::locate::{LocatedText, hub_dataset};
pub use self::reports::NamedReport;
pub(crate) use self::reports::dataset_reports;
pub use self::stories::prepare_stories;
pub(crate) use self::stories::{is_stories, prepare_stories_for_model, restore_stories};
pub(crate) use self::unrecorded::likely_options;
use super::inputs::newest_checkpoint;
use super::private_text::record_tokenizer_history;
use super::{Error, Request, TOKENIZER_FILE, tokenizer_file};
use crate::config::{GivenSettings, RunConfig};

/// Tokenizes files and directories into the dataset `out`, as `neuroshard prepare` does. The
/// tokenizer in `options` may be a `tokenizer.json`, a model or a dataset. `observer` is called
/// from any thread. If an earlier preparation was killed, this one continues it.
///
/// # Errors
/// If an input or the tokenizer cannot be used, or `out` is occupied. Nothing is left in `out`.
pub fn prepare(
    inputs: &[PathBuf],
    out: &Path,
    options: &Options,
    observer: impl Fn(PrepareProgress) + Sync,
) -> Result<Manifest, Error> {
    let tokenizer = options.tokenizer.as_deref().map(find_tokenizer).transpose()?;
    let options = Options { tokenizer, ..options.clone() };
    let manifest = data::prepare(inputs, out, &options, &observer)?;
    if let Some(tokenizer) = &options.tokenizer {
        record_tokenizer_history(tokenizer, out)?;
    }
    Ok(manifest)
}

/// The `tokenizer.json` that `--tokenizer` names: that file, or the one of a model or a dataset.
pub(super) fn find_tokenizer(name: &Path) -> Result<PathBuf, Error> {
    if Manifest::load(name).is_ok() {
        Ok(name.join(TOKENIZER_FILE))
    } else if name.is_file() || name.extension().is_some_and(|it| it == "json") {
        Ok(name.to_owned())
    } else {
        tokenizer_of("--tokenizer", name)
    }
}

/// How a run or a federation prepares raw text for a model with this `tokenizer`, or for a new
/// model. A size that is `None` follows from the text.
pub(crate) fn options_for_text(
    tokenizer: Option<PathBuf>,
    vocab_size: Option<usize>,
    seq_len: Option<usize>,
) -> Options {
    Options {
        vocab_size: vocab_size.filter(|_| tokenizer.is_none()).unwrap_or(0),
        tokenizer,
        add_missing_template: true,
        seq_len: seq_len.unwrap_or(0) as u64,
        ..Options::default()
    }
}

impl Request {
    /// The same request for a new run in `run`, with the prepared form of `data` as `data.dir`.
    pub(super) fn with_prepared_data(&self, run: &RunDir) -> Result<Self, Error> {
        let mut config = self.clone();
        let text = self.locate_text()?;
        if text.paths.is_empty() {
            return Ok(config);
        }
        let dir = match self.prepared_dataset() {
            Some(dir) => dir.to_owned(),
            None => prepare_cached(&text.paths, &text.options(self.text_options()?), run.path())?,
        };
        config.data = text.pinned_names();
        config.settings.command.insert("data.dir", dir);
        Ok(config)
    }

    /// Checks that `data` is still the text of the resumed run with these `settings`, and restores
    /// its dataset if that has been deleted.
    pub(super) fn find_resumed_data(&self, settings: &mut RunConfig) -> Result<(), Error> {
        if only_hub_dataset(&self.data)?.is_none() {
            self.hub.check_is_unused()?;
        }
        if self.prepared_dataset().is_none() && settings.data.dir.as_deref().is_some_and(is_lost) {
            cache::reject_link(&settings.run.dir)?;
        }
        if self.data.is_empty() && !has_lost_hub_dataset(settings) {
            let RunConfig { data, model, train, run, .. } = settings;
            check_text_options(&self.text, data.dir.as_deref())?;
            return restore_stories(data, model, train, &run.dir);
        }
        self.check_data_is_named_once()?;
        if let Some(dir) = self.prepared_dataset() {
            // The plan's hash shows whether it is the run's.
            settings.data.dir = Some(dir.to_owned());
            settings.data.mixture.clear();
            return check_text_options(&self.text, Some(dir));
        }
        self.find_resumed_text(settings)
    }

    /// The same, if `data` is raw text, or the run's recipe names that on the Hub.
    fn find_resumed_text(&self, settings: &mut RunConfig) -> Result<(), Error> {
        let run = &settings.run.dir;
        let Some(own) = settings.data.dir.as_deref().filter(|dir| cache::contains(dir)) else {
            let reason = format!("{} was not started on raw files; omit them", run.display());
            return Err(Error::invalid("DATA", reason));
        };
        let is_deleted = !data::is_prepared(own);
        if is_deleted && !files::exists(&run.join(Recipe::FILE)) {
            settings.data.dir = Some(self.restore_unrecorded(settings)?);
            return Ok(());
        }
        let recipe = if is_deleted { Recipe::load(run)? } else { Manifest::load(own)?.recipe };
        let list = InputList::load(if is_deleted { run } else { own }, &recipe)?;
        check_same_text_options(&self.text, &recipe, &list)?;
        let changed = || Error::TextChanged { run: run.clone(), data: names(&self.data) };
        let paths = match (only_hub_dataset(&self.data)?, &recipe.options.hub) {
            (None, _) if !self.data.is_empty() => self.data.clone(),
            (Some(name), Some(source)) if !self.hub.can_mean(&name, source) => {
                return Err(changed());
            }
            (_, Some(source)) if is_deleted => hub::download_recorded(source, list.entries())?,
            // A commit cannot change, so its files need not be here.
            (_, Some(_)) => return Ok(()),
            (_, None) => return Err(changed()),
        };
        // The model that the run started from may be gone, but its checkpoints have the tokenizer.
        let newest = if is_deleted { newest_checkpoint(run)? } else { None };
        let tokenizer = newest.as_ref().map_or(own, |(path, _)| path).join(TOKENIZER_FILE);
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
        if is_deleted {
            let hash = newest.as_ref().map(|(_, manifest)| trained_on(manifest));
            settings.data.dir = Some(restore(preparation, inputs, run, hash)?);
        }
        Ok(())
    }

    /// The dataset, if `data` is one that is prepared already.
    pub(super) fn prepared_dataset(&self) -> Option<&Path> {
        match &self.data[..] {
            [dir] if data::is_prepared(dir) => Some(dir),
            _ => None,
        }
    }

    fn check_data_is_named_once(&self) -> Result<(), Error> {
        for key in ["data.dir", "data.mixture"] {
            if self.settings.command.has(key) {
                let reason = format!("the run already trains on {}; give one", names(&self.data));
                return Err(Error::invalid(key, reason));
            }
        }
        match self.data.iter().find(|path| data::is_prepared(path)) {
            Some(dir) if self.data.len() > 1 => {
                let reason = format!(
                    "{} is a prepared dataset, which cannot be combined with other files; to train \
                     on several datasets, set data.mixture",
                    dir.display()
                );
                Err(Error::invalid("DATA", reason))
            }
            _ => Ok(()),
        }
    }

    /// The options for the raw files of a new run.
    pub(super) fn text_options(&self) -> Result<Options, Error> {
        let settings = GivenSettings::new(&self.settings)?.config;
        let model = self.from.as_deref();
        let tokenizer = model.map(|model| tokenizer_of("--from", model)).transpose()?;
        let seq_len = settings.given.contains("train.seq_len").then_some(settings.train.seq_len);
        let options = options_for_text(tokenizer, settings.model.vocab, seq_len);
        let options = Options { text: self.text.clone(), ..options };
        let may_learn = settings.privacy.may_depend_on_text(Disclosure::Tokenizer);
        Ok(if may_learn { options } else { options.for_private_text() })
    }
}

/// Whether `dataset` has been deleted from its cache.
fn is_lost(dataset: &Path) -> bool {
    cache::contains(dataset) && !data::is_prepared(dataset)
}

/// Whether the run's dataset is deleted, and came from the Hub. Its recipe then names its text.
fn has_lost_hub_dataset(settings: &RunConfig) -> bool {
    settings.data.dir.as_deref().is_some_and(is_lost)
        && Recipe::load(&settings.run.dir).is_ok_and(|recipe| recipe.options.hub.is_some())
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

/// Prepares the deleted dataset of a `run` again. It must have the `hash` of its checkpoints.
fn restore(
    preparation: Preparation,
    inputs: &[PathBuf],
    run: &Path,
    hash: Option<&str>,
) -> Result<PathBuf, Error> {
    let dir = cache::entry(run, "", preparation.recipe());
    cache::fill(&dir, |draft| {
        let found = cache::write(preparation, inputs, draft)?.dataset_hash().to_string();
        if hash.is_none_or(|hash| hash == found) {
            return Ok(());
        }
        let reason = format!(
            "{} has been deleted, and preparing {} again gives other tokens; restore it from a \
             backup, or continue in a new run with --from",
            dir.display(),
            names(inputs)
        );
        Err(Error::invalid("DATA", reason))
    })?;
    Ok(dir)
}

/// Refuses `text` options that would have no effect, because there are no raw files, or only a
/// `dataset` that was prepared with others.
pub(crate) fn check_text_options(text: &TextOptions, dataset: Option<&Path>) -> Result<(), Error> {
    match dataset {
        _ if *text == TextOptions::default() => Ok(()),
        Some(dir) => {
            let recipe = Manifest::load(dir)?.recipe;
            check_same_text_options(text, &recipe, &InputList::load(dir, &recipe)?)
        }
        None => Err(Error::invalid(TEXT_FLAGS, "they apply to raw files; name those as DATA")),
    }
}

/// Checks that those of the `text` options that are given agree with a `recipe` and its `list`.
fn check_same_text_options(
    text: &TextOptions,
    recipe: &Recipe,
    list: &InputList,
) -> Result<(), Error> {
    let TextOptions { columns, keep_duplicates } = text;
    let mut read = list.entries().iter().filter_map(|input| input.columns.as_ref());
    let has_columns = columns.as_ref().is_none_or(|named| read.all(|read| read == named));
    if has_columns && (!keep_duplicates || recipe.options.text.keep_duplicates) {
        return Ok(());
    }
    let reason = "the dataset is already prepared in another way; leave them out, or start a new \
                  run on the raw files";
    Err(Error::invalid(TEXT_FLAGS, reason))
}

/// The `tokenizer.json` of the `model` that `flag` names.
pub(super) fn tokenizer_of(flag: &str, model: &Path) -> Result<PathBuf, Error> {
    let file = tokenizer_file(model)?;
    if files::exists(&file) {
        return Ok(file);
    }
    let reason = format!("{} has no tokenizer for text", model.display());
    Err(Error::invalid(flag, reason))
}

/// The hash of the dataset that a checkpoint was trained on.
fn trained_on(manifest: &checkpoint::Manifest) -> &str {
    manifest.plan.get("data").map_or("", String::as_str)
}

/// What the user calls the files `paths`: not by their place in the Hub's cache.
fn shown_names(paths: &[PathBuf], options: &Options) -> Vec<PathBuf> {
    options.hub.as_ref().map_or_else(|| paths.to_vec(), |it| vec![it.repository.clone().into()])
}

/// The first few paths, for a message.
pub(super) fn names(paths: &[PathBuf]) -> String {
    data::list_names(paths.iter().map(|path| path.display()))
}

const TEXT_FLAGS: &str = "--field, --chat-columns and --keep-duplicates";
