//! Turns the text that a user names into a dataset: explicitly with [`prepare`], or on first use
//! for [`JobConfig::data`](super::JobConfig::data).

mod cache;
mod corpora;
mod evaluation;
mod hub;
mod locate;
mod name;
mod reports;
mod requested;
mod resumed;
mod stories;
mod task;
mod unrecorded;

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_data as data;
use neuroshard_data::{
    InputList, Manifest, Options, Preparation, PrepareProgress, Recipe, TextOptions,
};
use neuroshard_formats::checkpoint;

pub(super) use self::cache::{cache_beside, store as store_in_cache};
pub use self::cache::{prepare_cached, show_progress};
pub use self::corpora::prepare_corpora;
pub(super) use self::evaluation::scored_files;
pub use self::hub::HubSelection;
pub use self::locate::LocatedText;
pub(super) use self::name::split_at_number;
pub use self::name::{hub_dataset, split_weight};
pub use self::reports::NamedReport;
pub(crate) use self::reports::dataset_reports;
pub(super) use self::requested::set_datasets;
pub use self::stories::{
    has_stories, is_stories, prepare_stories, prepare_stories_for_model, restore_stories,
};
pub(super) use self::task::TaskRequest;
pub use self::unrecorded::likely_options;
use super::private_text::record_tokenizer_history;
use super::{Error, TOKENIZER_FILE, tokenizer_file};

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
    let options = Options { tokenizer, hides_file_name: true, ..options.clone() };
    let manifest = data::prepare(inputs, out, &options, &observer)?;
    if let Some(tokenizer) = &options.tokenizer {
        record_tokenizer_history(tokenizer, out)?;
    }
    Ok(manifest)
}

/// The `tokenizer.json` that `--tokenizer` names: that file, or the one of a model or a dataset.
pub fn find_tokenizer(name: &Path) -> Result<PathBuf, Error> {
    if Manifest::load(name).is_ok() {
        Ok(name.join(TOKENIZER_FILE))
    } else if name.is_file() || name.extension().is_some_and(|it| it == "json") {
        Ok(name.to_owned())
    } else {
        tokenizer_of(&named("tokenizer"), name)
    }
}

/// How a run or a federation prepares raw text for a model with this `tokenizer`, or for a new
/// model. A size that is `None` follows from the text.
pub fn options_for_text(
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
             backup, or continue in a new run with {from}",
            dir.display(),
            names(inputs),
            from = named("from")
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
        None => Err(Error::invalid(&text_options(), "they apply to raw files; name those as DATA")),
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
    Err(Error::invalid(&text_options(), reason))
}

/// The `tokenizer.json` of the `model` that `flag` names.
pub fn tokenizer_of(flag: &str, model: &Path) -> Result<PathBuf, Error> {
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
pub fn names(paths: &[PathBuf]) -> String {
    data::list_names(paths.iter().map(|path| path.display()))
}

/// The names of the [`TextOptions`], for a message.
fn text_options() -> String {
    let (text, chats) = (named("Columns::Text"), named("Columns::QuestionAndAnswer"));
    format!("{text}, {chats} and {}", named("keep_duplicates"))
}
