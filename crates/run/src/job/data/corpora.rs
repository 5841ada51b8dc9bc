//! Prepares the corpora of a run, with one tokenizer for all.

use std::path::{Path, PathBuf};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_data::{Corpus, Manifest, Options, Preparation, Recipe, SharedTokenizer, Tokenizer};

use super::{LocatedText, cache};
use crate::job::{Error, TOKENIZER_FILE};

/// The dataset of each of `texts`, in the cache beside the directory `beside`. They share the
/// tokenizer of `options` or of those that are prepared already, or else one learned from all.
pub fn prepare_corpora(
    texts: &[LocatedText],
    options: Options,
    beside: &Path,
) -> Result<Vec<PathBuf>, Error> {
    CorpusPreparer { options, earlier: &[], beside }.prepare(texts)
}

/// Where and how corpora are prepared.
pub(crate) struct CorpusPreparer<'a> {
    /// Their tokenizer is the parent's, if there is one.
    pub options: Options,
    /// The parent's datasets. A corpus keeps its own among them, and so its read position.
    pub earlier: &'a [PathBuf],
    /// The cache is beside this directory.
    pub beside: &'a Path,
}

impl CorpusPreparer<'_> {
    /// The dataset of each of `texts`. Their tokenizer is that of the parent and of those that are
    /// prepared already, or else it is learned from all.
    pub fn prepare(mut self, texts: &[LocatedText]) -> Result<Vec<PathBuf>, Error> {
        if let [only] = texts {
            return Ok(vec![self.prepare_one(only, &self.options)?]);
        }
        let prepared = self.take_prepared_tokenizer(texts)?;
        if self.options.tokenizer.is_none() {
            self.learn_tokenizer(texts)?;
        }
        let mut dirs = self.prepare_chats(texts)?;
        // A template may have added tokens, which the other corpora then need too.
        if let Some((text, dir)) =
            texts.iter().zip(&dirs).find_map(|it| Some((it.0, it.1.as_ref()?)))
            && !self.options.shares_tokenizer
        {
            if let Some(prepared) = &prepared {
                let problem =
                    format!("{} has chats, whose template needs tokens that", text.name());
                check_same_tokens(&Corpus::open(dir)?, prepared, &problem, "lacks")?;
            }
            self.options.tokenizer = Some(dir.join(TOKENIZER_FILE));
        }
        for (text, dir) in texts.iter().zip(&mut dirs).filter(|(_, dir)| dir.is_none()) {
            *dir = Some(self.prepare_one(text, &self.options)?);
        }
        Ok(dirs.into_iter().flatten().collect())
    }

    /// Checks that the prepared ones among `texts` agree on their tokenizer, also with the parent.
    /// Returns the one that supplies it.
    fn take_prepared_tokenizer(&mut self, texts: &[LocatedText]) -> Result<Option<Corpus>, Error> {
        let mut chosen: Option<Corpus> = None;
        for dir in texts.iter().filter_map(LocatedText::prepared_dir) {
            let corpus = Corpus::open(dir)?;
            if let Some(chosen) = &chosen {
                let problem = format!("{} has another tokenizer than", chosen.dir().display());
                check_same_tokens(chosen, &corpus, &problem, "has")?;
            }
            if chosen.as_ref().is_none_or(|it| it.chat_settings().is_none()) {
                chosen = Some(corpus);
            }
        }
        let Some(chosen) = chosen else { return Ok(None) };
        if let Some(path) = &self.options.tokenizer
            && !chosen.tokenizer().extends(&Tokenizer::load_pretrained(path, None)?)
        {
            let dir = chosen.dir().display();
            let problem = format!("{dir} was prepared with another tokenizer than the model's");
            return Err(Diagnostic::new(problem).with_remedy(NAME_FILES).into());
        }
        if self.options.tokenizer.is_none() || chosen.chat_settings().is_some() {
            self.options.tokenizer = Some(chosen.dir().join(TOKENIZER_FILE));
            self.options.vocab_size = 0;
        }
        Ok(Some(chosen))
    }

    /// Learns the tokenizer from `texts`, unless the cache has it.
    fn learn_tokenizer(&mut self, texts: &[LocatedText]) -> Result<(), Error> {
        let mut corpora = Vec::new();
        let mut shown = Vec::new();
        for text in texts {
            let options = text.options(self.options.clone());
            let names = super::shown_names(&text.paths, &options);
            let paths = &text.paths;
            let found = cache::show_progress(&names, |it| Preparation::new(paths, &options, it));
            corpora.push(found?);
            shown.extend(names);
        }
        let path = cache::learn(SharedTokenizer::new(corpora), &shown, self.beside)?;
        self.options.tokenizer = Some(path);
        self.options.shares_tokenizer = true;
        Ok(())
    }

    /// The datasets of those `texts` that are raw chats. A run has one sequence length, so all are
    /// packed for the longest that any chats need.
    fn prepare_chats(&self, texts: &[LocatedText]) -> Result<Vec<Option<PathBuf>>, Error> {
        let packed_for = |dir: &Path| -> Result<u64, Error> {
            let manifest = Manifest::load(dir)?;
            Ok(if manifest.is_masked() { manifest.longest_default_seq_len() } else { 0 })
        };
        let mut dirs = Vec::new();
        let mut seq_len = 0;
        for text in texts {
            let is_raw_chats = text.prepared_dir().is_none() && text.has_chats()?;
            let dir = is_raw_chats.then(|| self.prepare_one(text, &self.options)).transpose()?;
            if let Some(dir) = dir.as_deref().or(text.prepared_dir()) {
                seq_len = seq_len.max(packed_for(dir)?);
            }
            dirs.push(dir);
        }
        for (text, dir) in texts.iter().zip(&mut dirs) {
            if let Some(dir) = dir
                && self.options.seq_len == 0
                && packed_for(dir)? < seq_len
            {
                *dir = self.prepare_one(text, &Options { seq_len, ..self.options.clone() })?;
            }
        }
        Ok(dirs)
    }

    fn prepare_one(&self, text: &LocatedText, options: &Options) -> Result<PathBuf, Error> {
        if let Some(dir) = text.prepared_dir() {
            return Ok(dir.to_owned());
        }
        let find = |recipe: &Recipe| {
            let fits = |dir: &&PathBuf| Manifest::load(dir).is_ok_and(|it| will_do(&it, recipe));
            self.earlier.iter().find(fits).cloned()
        };
        cache::find_or_prepare(&text.paths, &text.options(options.clone()), self.beside, find)
    }
}

/// Refuses a `prepared` dataset with other tokens than those of `other`. The message has its name
/// between `start` and `end`.
fn check_same_tokens(
    other: &Corpus,
    prepared: &Corpus,
    start: &str,
    end: &str,
) -> Result<(), Error> {
    prepared.expect_tokenizer_of(other).map_err(|_| {
        let problem = format!("{start} {} {end}", prepared.dir().display());
        Diagnostic::new(problem).with_remedy(NAME_FILES).into()
    })
}

/// Whether an `earlier` dataset has what the recipe `wanted` would give, or more of the same split.
fn will_do(earlier: &Manifest, wanted: &Recipe) -> bool {
    let recipe = &earlier.recipe;
    let [had, asked] = [&recipe.options, &wanted.options];
    let has_text = match (&had.hub, &asked.hub) {
        (Some(a), Some(b)) => {
            [&a.commit, &a.subset, &a.split] == [&b.commit, &b.subset, &b.split]
                && a.files.count >= b.files.count
                && had.rows.unwrap_or(u64::MAX) >= asked.rows.unwrap_or(u64::MAX)
        }
        _ => recipe.inputs == wanted.inputs && had.rows == asked.rows,
    };
    let has_length =
        !earlier.is_masked() || [0, earlier.longest_default_seq_len()].contains(&asked.seq_len);
    has_text
        && has_length
        && earlier.version == Manifest::VERSION
        && Some(earlier.tokenizer) == wanted.tokenizer
        && recipe.name == wanted.name
        && had.text == asked.text
        && had.private == asked.private
}

const NAME_FILES: &str = "name the files that it was prepared from instead, since all corpora of a \
                          run need one tokenizer";
