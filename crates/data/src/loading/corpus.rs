//! Opens a prepared dataset.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use neuroshard_base::files;
use neuroshard_base::files::{RemoteFiles, ScratchDir, Storage};
use neuroshard_base::naming::named;
use neuroshard_base::shell::quote;
use rayon::prelude::*;

use crate::storage::documents::mark_documents;
use crate::storage::manifest::Manifest;
use crate::storage::proof;
use crate::storage::shard::{MASKED, Shard, decode_tokens};
use crate::storage::shard_header::ShardHeader;
use crate::storage::split::{Split, Subset};
use crate::tokenization::end_token;
use crate::tokenization::tokenizer::Tokenizer;
use crate::{AnswerMarkup, ChatTemplate, DataError, Overlap, SeenText, TOKENIZER_CONFIG};

/// A prepared directory. Opening it checks headers and lengths. The tokens of a shard are checked
/// whenever they are read.
#[derive(Debug)]
pub struct Corpus {
    dir: PathBuf,
    manifest: Manifest,
    tokenizer: Arc<Tokenizer>,
    /// Its `tokenizer_config.json`, if that has a chat template.
    chat_settings: Option<serde_json::Value>,
    markup: OnceLock<AnswerMarkup>,
    split: Split,
    /// What the model has read of its held-out sequences, if that has been searched for.
    seen: Option<SeenText>,
    /// Empty if they are `remote`.
    shards: Vec<Shard>,
    remote: Option<Arc<dyn RemoteFiles>>,
    /// The first token of each shard, and the end of the last shard.
    starts: Vec<u64>,
}

impl Corpus {
    /// Opens the directory and checks everything except the tokens.
    pub fn open(dir: &Path) -> Result<Self, DataError> {
        let mut corpus = Self::open_without_shards(dir)?;
        let manifest = &corpus.manifest;
        for entry in &manifest.shards {
            corpus.shards.push(Shard::open_checked(&dir.join(&entry.file), &|header| {
                header.tokens == entry.tokens
                    && header.token_bytes == manifest.token_bytes
                    && header.hash == entry.hash
            })?);
        }
        Ok(corpus)
    }

    /// Opens a directory of `storage`. From another machine, only the manifest, the tokenizer and
    /// the tokens that are read are transferred. That machine verifies the tokens, because it reads
    /// the same ones.
    pub(crate) fn open_in(storage: &Storage, dir: &Path) -> Result<Self, DataError> {
        let Storage::Remote(remote) = storage else { return Self::open(dir) };
        let copy = ScratchDir::create().map_err(|it| DataError::read(&it.path)(it.source))?;
        let names = [Manifest::FILE, Manifest::TOKENIZER_FILE].into_iter();
        for name in names.chain(end_token::SETTINGS_FILES) {
            let path = dir.join(name);
            match storage.read(&path, MAX_REMOTE_FILE_BYTES) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                read => read
                    .and_then(|bytes| {
                        files::replace(&copy.path().join(name), &bytes).map_err(|it| it.source)
                    })
                    .map_err(DataError::read(&path))?,
            }
        }
        let dir = dir.to_owned();
        let remote = Some(remote.clone());
        Ok(Self { dir, remote, ..Self::open_without_shards(copy.path())? })
    }

    pub(super) fn open_without_shards(dir: &Path) -> Result<Self, DataError> {
        let manifest = Manifest::load(dir)?;
        let path = dir.join(Manifest::TOKENIZER_FILE);
        let tokenizer = Tokenizer::load(&path)?;
        if tokenizer.hash() != manifest.tokenizer {
            let reason = "does not match the manifest: its hash differs; restore the file, or \
                          prepare the data again";
            return Err(DataError::Tokenizer { path, reason: reason.into() });
        }
        if tokenizer.vocab_size() != manifest.vocab_size {
            let path = dir.join(Manifest::FILE);
            let reason = format!("vocab_size is not the tokenizer's {}", tokenizer.vocab_size());
            return Err(DataError::Manifest { path, reason });
        }
        let mut starts = vec![0];
        for entry in &manifest.shards {
            starts.push(starts[starts.len() - 1] + entry.tokens);
        }
        let split = manifest.split()?;
        let settings = end_token::read_settings(&path)?;
        if end_token::hash_settings(&settings) != manifest.tokenizer_settings {
            let name = settings.last().map_or(TOKENIZER_CONFIG, |(name, _)| name);
            let reason = "was changed, added or removed since the data was prepared; undo that, \
                          or prepare the data again";
            return Err(DataError::Tokenizer { path: dir.join(name), reason: reason.into() });
        }
        let chat_settings = settings
            .into_iter()
            .filter(|(name, _)| *name == TOKENIZER_CONFIG)
            .filter_map(|(_, json)| serde_json::from_slice::<serde_json::Value>(&json).ok())
            .find(|settings| settings.get("chat_template").is_some());
        Ok(Self {
            dir: dir.to_path_buf(),
            manifest,
            tokenizer: Arc::new(tokenizer),
            chat_settings,
            markup: OnceLock::new(),
            split,
            seen: None,
            shards: Vec::new(),
            remote: None,
            starts,
        })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Its directory or, if that is only a hash in the cache, the files that it was prepared from.
    pub fn name(&self) -> String {
        let is_cached = self.dir.parent().is_some_and(|parent| parent.ends_with(crate::CACHE_DIR));
        if !is_cached {
            return self.dir.display().to_string();
        }
        match self.manifest.recipe.inputs.files {
            1 => crate::Report::load(&self.dir, &self.manifest).input_names(&self.manifest),
            several => format!("{several} files"),
        }
    }

    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    pub fn tokenizer(&self) -> &Tokenizer {
        &self.tokenizer
    }

    /// The directory's `tokenizer_config.json`, if it has a chat template.
    pub fn chat_settings(&self) -> Option<&serde_json::Value> {
        self.chat_settings.as_ref()
    }

    /// The directory's shards, in the order of the tokens.
    pub fn shards(&self) -> &[Shard] {
        &self.shards
    }

    /// Verifies all shards in parallel. An error names the first corrupt bytes. `progress` receives
    /// the size of each finished shard.
    pub fn verify(&self, progress: &(dyn Fn(u64) + Sync)) -> Result<(), DataError> {
        let first = self.shards.par_iter().find_map_first(|shard| {
            let failed = shard.verify().err();
            progress(shard.tokens() * u64::from(self.manifest.token_bytes));
            failed
        });
        first.map_or(Ok(()), Err)?;
        crate::InputList::load(&self.dir, &self.manifest.recipe).map(drop)
    }

    /// Checks that every token is below `vocab_size`. The hashes cannot show this: the dataset's
    /// author computed them.
    pub fn check_tokens(&self, vocab_size: usize) -> Result<(), DataError> {
        let vocab_size = vocab_size.min(self.manifest.vocab_size);
        self.shards.par_iter().try_for_each(|shard| {
            let mut tokens = vec![0; CHECKED_TOKENS];
            (0..shard.tokens()).step_by(CHECKED_TOKENS).try_for_each(|start| {
                let count = (shard.tokens() - start).min(CHECKED_TOKENS as u64);
                shard.read(start, &mut tokens[..count as usize], vocab_size)
            })
        })
    }

    /// The number of tokens that count in the loss. Reads all shards.
    pub fn unmasked_tokens(&self) -> Result<u64, DataError> {
        let mut tokens = vec![0; CHECKED_TOKENS];
        let mut unmasked = 0;
        for start in (0..self.manifest.tokens).step_by(CHECKED_TOKENS) {
            tokens.truncate((self.manifest.tokens - start).min(CHECKED_TOKENS as u64) as usize);
            self.read(start, &mut tokens)?;
            unmasked += tokens.iter().filter(|&token| token & MASKED == 0).count() as u64;
        }
        Ok(unmasked)
    }

    /// Checks that its tokens mean the same as those of `other`.
    pub fn expect_tokenizer_of(&self, other: &Self) -> Result<(), DataError> {
        let own = &self.tokenizer;
        let theirs = &other.tokenizer;
        if own.is_equivalent(theirs) && own.end_of_text() == theirs.end_of_text() {
            return Ok(());
        }
        let reason = format!(
            "prepared with another tokenizer; prepare it again with {tokenizer} {}",
            quote(other.dir.join(Manifest::TOKENIZER_FILE)),
            tokenizer = named("tokenizer")
        );
        Err(DataError::Input { path: self.dir.clone(), reason })
    }

    /// Like [`Self::expect_tokenizer_of`], and frees its own if the files are identical. A parsed
    /// tokenizer can take tens of megabytes.
    pub(crate) fn share_tokenizer_of(&mut self, other: &Self) -> Result<(), DataError> {
        self.expect_tokenizer_of(other)?;
        if self.tokenizer.hash() == other.tokenizer.hash() {
            self.tokenizer = other.tokenizer.clone();
        }
        Ok(())
    }

    /// Checks that all of `corpora` that have a chat template have the same.
    pub fn expect_one_template<'a>(
        corpora: impl IntoIterator<Item = &'a Self>,
    ) -> Result<(), DataError> {
        let template = |it: &'a Self| Some((&it.dir, &it.chat_settings()?["chat_template"]));
        let mut templates = corpora.into_iter().filter_map(template);
        let Some((first, wanted)) = templates.next() else { return Ok(()) };
        let Some((dir, _)) = templates.find(|&(_, other)| other != wanted) else { return Ok(()) };
        let reason = format!(
            "prepared with another chat template; prepare it again with {tokenizer} {}",
            quote(first.join(Manifest::TOKENIZER_FILE)),
            tokenizer = named("tokenizer")
        );
        Err(DataError::Input { path: dir.clone(), reason })
    }

    /// Proves that training or held-out sequence `index` of `seq_len` predictions belongs to the
    /// dataset, for [`crate::check_proof`]. Verifies the data for the proof first.
    pub fn prove(&self, subset: Subset, index: u64, seq_len: u32) -> Result<Vec<u8>, DataError> {
        let fail =
            |reason: String| DataError::Manifest { path: self.dir.join(Manifest::FILE), reason };
        let proof = proof::prove(self, subset, index, seq_len)?;
        // Hashes do not show that the dataset's author kept to the vocabulary.
        proof::check_proof(&proof).map_err(|error| fail(error.to_string()))?;
        Ok(proof)
    }

    /// The same tokens with [`Split::for_validation`].
    pub(crate) fn into_validation_set(self) -> Self {
        Self { split: self.split.for_validation(), ..self }
    }

    /// The same training sequences, for a model that has `seen` this of the held-out ones.
    pub(crate) fn with_seen(self, seen: Option<SeenText>) -> Self {
        let is_withheld = seen.as_ref().is_some_and(|seen| seen.overlap == Overlap::Files);
        let split = if is_withheld { self.split.without_heldout() } else { self.split };
        Self { split, seen, ..self }
    }

    /// What the model has read of its held-out sequences, if that has been searched for.
    pub fn seen(&self) -> Option<&SeenText> {
        self.seen.as_ref()
    }

    /// Whether its held-out sequences are mostly text that the model is trained on.
    pub fn is_trained_text(&self) -> bool {
        self.seen().is_some_and(|seen| seen.overlap == Overlap::Most)
    }

    /// The bytes of the records' own text among the targets of `tokens`.
    pub fn text_bytes(&self, tokens: &[u32]) -> u64 {
        let find = || {
            let settings = self.chat_settings().filter(|_| self.manifest.is_masked())?.to_string();
            let read = |name: &str| Ok((name == TOKENIZER_CONFIG).then(|| settings.clone().into()));
            let template = ChatTemplate::from_files::<DataError>(Path::new(""), read).ok()??;
            Some(AnswerMarkup::new(&template, &self.tokenizer))
        };
        self.markup.get_or_init(|| find().unwrap_or_default()).text_bytes(&self.tokenizer, tokens)
    }

    /// Sequence `index` of `subset`: its position, and its `seq_len + 1` tokens with their flags.
    pub(crate) fn sequence(
        &self,
        subset: Subset,
        index: u64,
        seq_len: usize,
    ) -> Result<(u64, Vec<u32>), DataError> {
        let place = self.locate(subset, index, seq_len)?;
        let mut tokens = vec![0; (place.end - place.start) as usize];
        self.read(place.start, &mut tokens)?;
        mark_documents(&mut tokens, self.manifest.separator);
        // A held-out stream may be shorter than a sequence.
        tokens.resize(seq_len + 1, self.tokenizer.end_of_text() | MASKED);
        Ok((place.start, tokens))
    }

    /// The targets that are left out of the first `count` held-out sequences, as trained text.
    pub fn left_out_tokens(&self, count: u64, seq_len: usize) -> Result<u64, DataError> {
        let Some(seen) = self.seen().filter(|seen| seen.overlap.tokens() > 0) else { return Ok(0) };
        let left_out = |index| {
            let (start, mut tokens) = self.sequence(Subset::HeldOut, index, seq_len)?;
            Ok(seen.overlap.mask(start, &mut tokens))
        };
        (0..count).map(left_out).sum()
    }

    /// Why it has no held-out sequence of `seq_len` predictions, if it has none.
    pub fn why_no_heldout(&self, seq_len: usize) -> Option<&'static str> {
        if !matches!(self.count(Subset::HeldOut, seq_len), Ok(0)) {
            return None;
        }
        Some(if !self.split.has_heldout {
            "the parent has already read some of the held-out text, or that cannot be ruled out; \
             to measure a loss, evaluate on new text"
        } else if self.manifest.split.has_validation_files() {
            "its validation files are shorter than one sequence; add text to them"
        } else if self.manifest.recipe.options.heldout_one_in == 0 {
            "nothing is held out; to measure the loss, add a validation file"
        } else {
            "there is too little different text to hold some of it out"
        })
    }

    pub(crate) fn is_remote(&self) -> bool {
        self.remote.is_some()
    }

    pub(crate) fn split(&self) -> &Split {
        &self.split
    }

    /// The number of sequences of `seq_len` predictions in `subset`.
    pub(crate) fn count(&self, subset: Subset, seq_len: usize) -> Result<u64, DataError> {
        let max = self.split.max_seq_len();
        if !(1..=max).contains(&(seq_len as u64)) {
            return Err(DataError::SequenceTooLong { path: self.dir.clone(), seq_len, max });
        }
        let count = self.split.count(subset, seq_len as u64);
        if count == 0 && subset == Subset::Training && !self.split.is_for_validation {
            let seq_len = seq_len as u64;
            let tokens = self.manifest.training_tokens();
            return Err(DataError::TooLittleText { tokens, seq_len, least: seq_len + 1 });
        }
        Ok(count)
    }

    /// Where the `seq_len + 1` tokens of sequence `index` of `subset` are.
    pub(crate) fn locate(
        &self,
        subset: Subset,
        index: u64,
        seq_len: usize,
    ) -> Result<Range<u64>, DataError> {
        let count = self.count(subset, seq_len)?;
        if index >= count {
            return Err(DataError::NoSuchSequence { part: subset.name(), index, count });
        }
        Ok(self.split.sequence(subset, index, seq_len as u64))
    }

    /// Copies the tokens starting at `start`, possibly across shards. All must be within the
    /// corpus.
    pub(crate) fn read(&self, start: u64, out: &mut [u32]) -> Result<(), DataError> {
        // The shard that contains `start`: the last one that starts at or before it.
        let mut index = self.starts.partition_point(|&s| s <= start) - 1;
        let mut start = start;
        let mut rest = out;
        while !rest.is_empty() {
            let is_open = self.remote.is_some() || index < self.shards.len();
            let Some(entry) = self.manifest.shards.get(index).filter(|_| is_open) else {
                return Err(DataError::Manifest {
                    path: self.dir.join(Manifest::FILE),
                    reason: format!("there is no token {start}"),
                });
            };
            let available = usize::try_from(self.starts[index + 1] - start).unwrap_or(usize::MAX);
            let (now, later) = rest.split_at_mut(available.min(rest.len()));
            let first = start - self.starts[index];
            if let Some(remote) = &self.remote {
                let path = self.dir.join(&entry.file);
                let width = self.manifest.token_bytes;
                let offset = ShardHeader::BYTES as u64 + first * u64::from(width);
                let mut bytes = vec![0; now.len() * width as usize];
                remote.read(&path, offset, &mut bytes).map_err(DataError::read(&path))?;
                decode_tokens(&bytes, now);
            } else {
                self.shards[index].read(first, now, self.manifest.vocab_size)?;
            }
            start += now.len() as u64;
            rest = later;
            index += 1;
        }
        Ok(())
    }
}

/// Above the limits of the manifest and the tokenizer, whose parsers reject a truncated file.
const MAX_REMOTE_FILE_BYTES: u64 = 256 << 20;
/// Tokens that [`Corpus::check_tokens`] reads at once.
const CHECKED_TOKENS: usize = 1 << 16;
