//! What a private text demands of its dataset, its tokenizer and the model that it trains.
//!
//! Noise hides a document only from what the steps compute. So nothing else that is published may
//! have read it. These checks are for new runs and federations; stored ones go on as they began.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use neuroshard_base::crypto::Hash;
use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::format::Format;
use neuroshard_base::naming::named;
use neuroshard_base::shell::quote;
use neuroshard_data::{
    DataError, Dataset, InputList, MIN_CHAT_SEQ_LEN, MIN_VOCAB, Manifest, PrivacyUnit,
    PrivacyUnits, Recipe, is_prepared,
};
use neuroshard_formats::checkpoint::{Attachment, SavedCheckpoint};
use neuroshard_train::provenance::TrainingTexts;
use neuroshard_train::{Disclosure, PrivacyConfig};
use serde::{Deserialize, Serialize};

use super::Error;
use super::data::is_stories;
use super::error::command_with;

/// The dataset of a private run or member.
pub struct PrivateText<'a> {
    dataset: &'a Dataset,
    privacy: PrivacyConfig,
    inputs: InputList,
}

impl<'a> PrivateText<'a> {
    pub fn open(dataset: &'a Dataset, privacy: PrivacyConfig) -> Result<Self, Error> {
        let corpus = dataset.corpus();
        let inputs = InputList::load(corpus.dir(), &corpus.manifest().recipe)?;
        Ok(Self { dataset, privacy, inputs })
    }

    /// Fails if one document can affect the tokenizer or the tokens of another. `seq_len` is the
    /// sequence length if the settings fix it, and `public` has the tokenizer to suggest.
    pub fn check_preparation(
        &self,
        seq_len: Option<usize>,
        public: Option<&Path>,
    ) -> Result<(), Error> {
        let Some(problem) = self.find_problem()? else { return self.check_length(seq_len) };
        let corpus = self.dataset.corpus();
        let dir = corpus.dir();
        let mut options = vec![named("private"), named("out").with(quote(super::free_name(dir)))];
        let has_own = corpus.manifest().recipe.tokenizer.is_some()
            && self.find_tokenizer_problem()?.is_none();
        if let Some(source) = public.or(has_own.then_some(dir)) {
            options.push(named("tokenizer").with(quote(source)));
        }
        if let Some(seq_len) = seq_len.filter(|_| corpus.manifest().is_masked()) {
            options.push(named("seq_len").with(seq_len));
        }
        Err(Diagnostic::new(format!(
            "{} is not fit for private training: {problem}",
            corpus.name()
        ))
        .with_remedy(format!(
            "prepare its files again:\n  {}",
            command_with(&["prepare", "FILES"], &options)
        ))
        .into())
    }

    /// The shortest length is taken whenever the chats fit it, so it tells nothing about them.
    fn check_length(&self, seq_len: Option<usize>) -> Result<(), Error> {
        let manifest = self.dataset.corpus().manifest();
        let is_fitted = manifest.is_masked()
            && manifest.recipe.options.seq_len == 0
            && manifest.split.block_tokens > MIN_CHAT_SEQ_LEN + 1;
        if !is_fitted || seq_len.is_some() || self.privacy.may_depend_on_text(Disclosure::Settings)
        {
            return Ok(());
        }
        let reason = format!(
            "the model's context would tell how long the private chats are; choose one with \
             {seq_len}. They are packed for {}",
            manifest.split.block_tokens - 1,
            seq_len = named("seq_len")
        );
        Err(Error::invalid("train.seq_len", reason))
    }

    fn find_problem(&self) -> Result<Option<&'static str>, Error> {
        let manifest = self.dataset.corpus().manifest();
        let options = &manifest.recipe.options;
        let may_learn = self.privacy.may_depend_on_text(Disclosure::Tokenizer);
        Ok(Some(if !may_learn && let Some(problem) = self.find_tokenizer_problem()? {
            problem
        } else if !manifest.split.has_streams() || manifest.split.is_adapted(options.heldout_one_in)
        {
            "whether a document is held out depends on the others"
        } else if options.text.keep_duplicates {
            "it keeps duplicates, and each copy of a document spends the budget again"
        } else if options.rows.is_some() && options.hub.is_none() {
            "it has only the first records, so one more would displace another"
        } else if !options.split_special_tokens && !manifest.is_masked() && self.is_divided() {
            "an end-of-text token within a document divides it"
        } else {
            return Ok(None);
        }))
    }

    /// Whether a document may have the token that ends documents.
    fn is_divided(&self) -> bool {
        let tokenizer = self.dataset.tokenizer();
        let index = || PrivacyUnits::new(self.dataset, PrivacyUnit::Document, 1);
        tokenizer.bos().contains(&tokenizer.end_of_text())
            || matches!(index(), Err(DataError::Input { .. }))
    }

    fn find_tokenizer_problem(&self) -> Result<Option<&'static str>, Error> {
        let corpus = self.dataset.corpus();
        let history = TokenizerHistory::load(corpus.dir(), corpus.manifest())?;
        Ok(if self.has_any(&history.inputs) {
            Some("its tokenizer was learned from the same files, and would spell out their words")
        } else if history.is_incomplete {
            Some("its tokenizer's source lacks or has lost the list of the files that it read")
        } else {
            None
        })
    }

    /// Whether the dataset in `dir`, or the text that its tokenizer was learned from, has a file of
    /// this text. False if that dataset is gone.
    pub fn is_in_dataset(&self, dir: &Path) -> Result<bool, Error> {
        if !is_prepared(dir) {
            return Ok(false);
        }
        let manifest = Manifest::load(dir)?;
        // Earlier versions have no hash of a packed file's text, so equal counts must tell.
        let counts = |it: &Manifest| (it.tokenizer, it.tokens, it.documents);
        let own = self.dataset.corpus().manifest();
        if manifest.version < Manifest::VERSION && counts(&manifest) == counts(own) {
            return Ok(true);
        }
        let inputs = InputList::load(dir, &manifest.recipe)?;
        let history = TokenizerHistory::load(dir, &manifest)?;
        Ok(self.has_any(&file_hashes(&inputs)) || self.has_any(&history.inputs))
    }

    /// Whether a model that has been trained on these `texts` has read a file of this one.
    pub fn is_among(&self, texts: &TrainingTexts) -> Result<bool, Error> {
        Ok(!texts.sharing_inputs(&self.inputs)?.is_empty())
    }

    fn has_any(&self, files: &BTreeSet<Hash>) -> bool {
        !file_hashes(&self.inputs).is_disjoint(files)
    }
}

/// Refuses private training of a `model` unless its `texts` show everything that it has read.
pub fn check_inputs_are_known(texts: &TrainingTexts, model: impl Display) -> Result<(), Error> {
    if texts.is_complete() {
        return Ok(());
    }
    let problem = format!(
        "{model} or an ancestor of it has lost the list of its inputs, so it may have read the \
         private text without noise"
    );
    let remedy = format!("restore that {}, or start from another model", InputList::FILE);
    Err(Diagnostic::new(problem).with_remedy(remedy).into())
}

/// Refuses a dataset that its owner has prepared as private, for a `usage` that would reveal it.
pub fn check_is_public(dir: &Path, manifest: &Manifest, usage: &str) -> Result<(), Error> {
    if !manifest.recipe.options.private {
        return Ok(());
    }
    let problem = format!("{} was prepared as a private text, but {usage}", dir.display());
    let remedy =
        format!("if its text may be revealed, prepare it again without {}", named("private"));
    Err(Diagnostic::new(problem).with_remedy(remedy).into())
}

/// Whether the tokenizer of a private `run` is known to be learned from its text in `dataset`.
/// Earlier releases allowed that.
pub(super) fn has_private_tokenizer(run: Option<&Path>, dataset: &Path) -> bool {
    let recipe = run.and_then(|run| Recipe::load(run).ok());
    let recipe = recipe.or_else(|| Some(Manifest::load(dataset).ok()?.recipe));
    !is_stories(dataset) && recipe.is_some_and(|it| it.is_complete() && learns_tokenizer(&it))
}

/// In a dataset with a given tokenizer, the files from which that was learned.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenizerHistory {
    inputs: BTreeSet<Hash>,
    /// Whether there may have been others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_incomplete: bool,
}

impl TokenizerHistory {
    /// What is known about the tokenizer of the dataset in `dir`.
    fn load(dir: &Path, manifest: &Manifest) -> Result<Self, Error> {
        if learns_tokenizer(&manifest.recipe) {
            let inputs = file_hashes(&InputList::load(dir, &manifest.recipe)?);
            // Only a run knows the other corpora of its mixture.
            return Ok(Self { inputs, is_incomplete: manifest.recipe.options.shares_tokenizer });
        }
        Ok(FORMAT.read(&dir.join(HISTORY_FILE))?.unwrap_or_default())
    }

    fn save(&self, dir: &Path) -> Result<(), Error> {
        if self.inputs.is_empty() && !self.is_incomplete {
            return Ok(());
        }
        Ok(FORMAT.write(&dir.join(HISTORY_FILE), self)?)
    }
}

/// Notes in the new `dataset` from which files its `tokenizer` was learned, as far as the dataset,
/// checkpoint or export around that file says so.
pub(super) fn record_tokenizer_history(tokenizer: &Path, dataset: &Path) -> Result<(), Error> {
    let dir = tokenizer.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
    if let Ok(manifest) = Manifest::load(dir) {
        return TokenizerHistory::load(dir, &manifest)?.save(dataset);
    }
    let texts = match SavedCheckpoint::open(dir) {
        Ok(saved) => TrainingTexts::from_checkpoint(&saved)?,
        Err(_) => {
            // A member's tokenizer comes with the attachments of its model.
            let mut texts = TrainingTexts::from_attachments(&stored_texts(dir)?)?;
            texts.extend(&TrainingTexts::from_export(dir));
            texts
        }
    };
    let mut history = TokenizerHistory::default();
    for earlier in texts.datasets().iter().filter(|it| learns_tokenizer(&it.recipe)) {
        match texts.inputs_of(earlier)? {
            Some(list) => history.inputs.extend(file_hashes(&list)),
            None => history.is_incomplete = true,
        }
    }
    history.save(dataset)
}

/// The files in `dir` in which a model's attachments state its texts.
fn stored_texts(dir: &Path) -> Result<Vec<Attachment>, files::Error> {
    let names = files::list_names(dir).unwrap_or_default().into_iter();
    let read = |name: String| {
        let path = dir.join(&name);
        let bytes = files::read_regular(&path, MAX_TEXTS_BYTES);
        Ok(Attachment { name, bytes: bytes.map_err(files::Error::new("read", &path))? })
    };
    names.filter(|name| TrainingTexts::is_stored_in(name)).map(read).collect()
}

/// The smallest vocabulary has only the bytes.
fn learns_tokenizer(recipe: &Recipe) -> bool {
    let is_own = recipe.tokenizer.is_none() || recipe.options.shares_tokenizer;
    is_own && recipe.options.vocab_size != MIN_VOCAB
}

fn file_hashes(list: &InputList) -> BTreeSet<Hash> {
    list.entries().iter().flat_map(|input| input.file.hashes()).collect()
}

/// The most that a federation accepts in one of a model's files.
const MAX_TEXTS_BYTES: u64 = 64 << 20;
const HISTORY_FILE: &str = "tokenizer-inputs.json";
const FORMAT: Format = Format::json(1, &[]);
