//! The dataset of a command that is given no text: the built-in stories, prepared like any file.

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_data as data;
use neuroshard_data::{Manifest, Preparation};
use neuroshard_model as model;
use neuroshard_train as train;

use super::{cache, options_for_text};
use crate::job::Error;

/// Writes the built-in stories to `.datasets/stories.jsonl`, beside the path `beside`, and returns
/// the absolute path of their dataset, which is prepared unless it exists. It suits a model with
/// `vocab` tokens and sequences of `seq_len`. The stories fill only about 1,250 tokens.
///
/// # Errors
/// If `vocab` has no room for all bytes, the stories are shorter than a sequence, or the files
/// cannot be written.
pub fn prepare_stories(beside: &Path, vocab: usize, seq_len: usize) -> Result<PathBuf, Error> {
    prepare_as(DIR_PREFIX, beside, vocab, seq_len)
}

/// [`prepare_stories`], in the version of the datasets whose directories have this `prefix`.
fn prepare_as(prefix: &str, beside: &Path, vocab: usize, seq_len: usize) -> Result<PathBuf, Error> {
    if vocab < data::MIN_VOCAB {
        let reason = format!(
            "{vocab}, but text needs at least {} tokens: one for each byte, and one for its end",
            data::MIN_VOCAB
        );
        return Err(Error::invalid("model.vocab", reason));
    }
    let text = [cache::store(beside, STORIES_FILE, data::generate_stories().as_bytes())?];
    // Runs that differ only beyond these bounds get the same tokens, so they share one dataset.
    let options =
        options_for_text(None, Some(vocab.min(MAX_VOCAB)), Some(seq_len.max(MIN_SEQ_LEN)));
    let mut preparation = Preparation::new(&text, &options, &|_| {})?;
    if prefix == VERSION_3_PREFIX {
        preparation = preparation.into_version_3();
    }
    let dir = cache::entry(beside, prefix, preparation.recipe());
    cache::fill(&dir, |draft| Ok(preparation.write(draft, &|_| {}).map(drop)?))?;
    Ok(std::path::absolute(&dir).map_err(files::Error::new("read", &dir))?)
}

/// Whether `dataset` is a result of [`prepare_stories`]. It need not exist any more.
pub fn is_stories(dataset: &Path) -> bool {
    prefix_of(dataset).is_some()
}

/// Whether `corpus` has the stories, wherever it lies. They are made of templates, so every passage
/// is like a trained one.
pub fn has_stories(corpus: &data::Corpus) -> bool {
    let recipe = &corpus.manifest().recipe;
    is_stories(corpus.dir())
        || STORIES_FILE.strip_suffix(".jsonl") == Some(&recipe.name)
            && recipe.inputs.bytes == data::generate_stories().len() as u64
}

fn prefix_of(dataset: &Path) -> Option<&'static str> {
    let name = dataset.file_name().filter(|_| cache::contains(dataset))?.to_string_lossy();
    [DIR_PREFIX, VERSION_3_PREFIX].into_iter().find(|prefix| name.starts_with(prefix))
}

/// Prepares the stories again, beside the path `beside`, if `data` names them and they are gone.
pub fn restore_stories(
    data: &mut data::Config,
    model: &model::Config,
    train: &train::Config,
    beside: &Path,
) -> Result<(), Error> {
    if let Some(prefix) =
        data.dir.as_deref().filter(|dir| !data::is_prepared(dir)).and_then(prefix_of)
    {
        data.dir = Some(prepare_as(prefix, beside, model.dims()?.vocab, train.seq_len)?);
    }
    Ok(())
}

/// Like [`prepare_stories`], for a trained model with this `tokenizer` file. `None` unless that is
/// the one of the stories: any other model has learned other text, and they would destroy that.
pub fn prepare_stories_for_model(
    tokenizer: Option<&Path>,
    beside: &Path,
    vocab: usize,
    seq_len: usize,
) -> Result<Option<PathBuf>, Error> {
    let own = tokenizer.map(files::read).transpose()?.flatten();
    if own.is_none() || vocab < data::MIN_VOCAB {
        return Ok(None);
    }
    for prefix in [DIR_PREFIX, VERSION_3_PREFIX] {
        let dir = prepare_as(prefix, beside, vocab, seq_len)?;
        if files::read(&dir.join(Manifest::TOKENIZER_FILE))? == own {
            return Ok(Some(dir));
        }
    }
    Ok(None)
}

const STORIES_FILE: &str = "stories.jsonl";
const DIR_PREFIX: &str = "stories-v4-";
const VERSION_3_PREFIX: &str = "stories-";
/// More tokens than the stories can fill.
const MAX_VOCAB: usize = 4096;
/// They have many sequences of this length.
const MIN_SEQ_LEN: usize = 1024;
