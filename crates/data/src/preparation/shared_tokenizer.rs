//! One tokenizer for the corpora of a mixture.
//!
//! It depends neither on their order nor on their weights, so runs that differ only in those have
//! the same tokens. docs/internals/datasets.md, section 7, is the specification.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{Domain, Hash, Hasher};
use neuroshard_base::files::Readers;

use super::inputs::Preparation;
use super::prepare::{PrepareProgress, PrepareStage, ProgressFn};
use super::vocabulary::{Learner, TEXT_BYTES};
use crate::input::{ReadOptions, limit_rows};
use crate::{DataError, InputList, Manifest, Options, Recipe, RecipeContents, Tokenizer};

/// The texts that a tokenizer is to be learned from.
#[derive(Debug)]
pub struct SharedTokenizer {
    /// In the order of the hashes of their lists.
    corpora: Vec<Preparation>,
}

impl SharedTokenizer {
    /// That of all `corpora` that are not private. None of them has been given a tokenizer, and all
    /// ask for the same size.
    pub fn new(mut corpora: Vec<Preparation>) -> Self {
        corpora.retain(|it| !it.recipe.options.private);
        corpora.sort_by_key(|it| it.recipe.inputs.hash);
        Self { corpora }
    }

    /// That of the datasets with these recipes and lists, whose inputs are among `paths`.
    pub fn from_recipes<'a>(
        datasets: impl IntoIterator<Item = (&'a Recipe, &'a InputList, &'a [PathBuf])>,
    ) -> Result<Self, DataError> {
        let open = |(recipe, list, paths): (&Recipe, _, _)| {
            without_tokenizer(recipe, recipe.options.clone(), list, paths)
        };
        Ok(Self::new(datasets.into_iter().map(open).collect::<Result<_, _>>()?))
    }

    /// That of one dataset with the inputs of all `lists`, which are among `paths`. It has
    /// `vocab_size` tokens, and otherwise the options of `recipe`.
    pub fn from_joined_inputs<'a>(
        recipe: &Recipe,
        vocab_size: usize,
        lists: impl IntoIterator<Item = &'a InputList>,
        paths: &[PathBuf],
    ) -> Result<Self, DataError> {
        let mut entries = Vec::from_iter(lists.into_iter().flat_map(InputList::entries).cloned());
        entries.sort_by_key(|entry| entry.split);
        let options = Options { vocab_size, ..recipe.options.clone() };
        Ok(Self::new(vec![without_tokenizer(recipe, options, &InputList::new(entries), paths)?]))
    }

    /// Identifies the tokenizer before it exists.
    pub fn hash(&self) -> Hash {
        let mut hasher = Hasher::new(Domain::Preparation);
        hasher.update(b"tokenizer");
        for corpus in &self.corpora {
            hasher.update(corpus.recipe.anonymous().hash().as_bytes());
        }
        hasher.finish()
    }

    /// Who can read all its texts, and so may read the tokenizer.
    pub fn readers(&self) -> Readers {
        self.corpora.iter().map(|it| it.readers().clone()).fold(Readers::EVERYBODY, Readers::and)
    }

    /// Learns it from what each corpus does not hold out, and from equally much of each large one.
    pub fn learn(self, progress: ProgressFn<'_>) -> Result<Tokenizer, DataError> {
        let vocab_size = self.corpora.first().map_or(0, |it| it.recipe.options.vocab_size);
        let mut learner = Learner::new(vocab_size, TEXT_BYTES / self.corpora.len().max(1) as u64);
        for mut corpus in self.corpora {
            let options = corpus.recipe.options.clone();
            if let Some(rows) = options.rows {
                let read_options = ReadOptions::new(&options.text, None);
                limit_rows(&mut corpus.inputs, rows, read_options)?;
            }
            if corpus.recipe.has_chats() {
                learner.read_chats(&corpus.inputs, &options)?;
                continue;
            }
            // Only chats need a directory for it.
            let survey = corpus.survey(None, Path::new(""), progress)?;
            let total_bytes = survey.found.iter().map(|found| found.text_bytes).sum();
            learner.read_text(&survey, corpus.read_options(), &|done_bytes| {
                let stage = PrepareStage::TrainTokenizer;
                progress(PrepareProgress { stage, done_bytes, total_bytes });
            })?;
        }
        learner.finish(Path::new(Manifest::TOKENIZER_FILE))
    }
}

/// The preparation of `list` that learns its tokenizer, with these `options` in `recipe`.
fn without_tokenizer(
    recipe: &Recipe,
    options: Options,
    list: &InputList,
    paths: &[PathBuf],
) -> Result<Preparation, DataError> {
    let recipe = Recipe::new(RecipeContents {
        options,
        tokenizer: None,
        template: None,
        inputs: list.summary(),
        ..RecipeContents::clone(recipe)
    });
    Preparation::from_recipe(&recipe, list, paths, None, None, &|_| {})
}
