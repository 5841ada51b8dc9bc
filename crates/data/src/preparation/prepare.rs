//! Prepares a dataset from text: tokenizer, shards, manifest and report.
//!
//! All inputs are validated before anything is written. Unreadable records are skipped, up to a
//! limit. The output is written to a temporary sibling directory and renamed at the end, so it is
//! either complete or absent. Memory use does not grow with the corpus, except for a few bytes per
//! document (docs/internals/datasets.md, section 2) and the distinct words needed to train the
//! tokenizer.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;

use super::encode::{EncodeTask, Encoded, encode};
use super::inputs::Preparation;
use super::split::SplitRule;
use super::staging::{FinishedShard, JournalHeader, PreviousWork, Staging};
use super::survey::Survey;
use super::tokenizers::{train_on_chats, train_tokenizer};
use crate::input::{ReadOptions, limit_rows};
use crate::storage::manifest::{Manifest, token_bytes};
use crate::tokenization::end_token::{TOKENIZER_CONFIG, hash_settings};
use crate::{DataError, Options, Tokenizer};

/// The steps of a preparation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrepareStage {
    /// Hashing the inputs, for the recipe.
    Hash,
    /// Reading and checking the inputs.
    Check,
    /// Reported once when an interrupted preparation continues. The bytes are of tokens that are
    /// kept.
    Resumed,
    /// Reported once when work from a different command or different inputs was found and removed.
    Restarted,
    /// Counting words for the tokenizer.
    TrainTokenizer,
    /// Reported once when all words are counted, and the tokenizer begins to merge pairs of tokens.
    MergePairs,
    /// Encoding and writing the tokens.
    Encode,
}

/// The progress of a stage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrepareProgress {
    pub stage: PrepareStage,
    pub done_bytes: u64,
    /// Total bytes: of files up to [`PrepareStage::Check`], later of text.
    pub total_bytes: u64,
}

/// Receives progress, from any thread.
pub type ProgressFn<'a> = &'a (dyn Fn(PrepareProgress) + Sync);

/// Prepares `inputs` (files or directories) into the directory `out`: [`Preparation::new`], and
/// then [`Preparation::write`].
pub fn prepare(
    inputs: &[PathBuf],
    out: &Path,
    options: &Options,
    progress: ProgressFn<'_>,
) -> Result<Manifest, DataError> {
    // Hashing the inputs can take minutes.
    options.check().and_then(|()| check_output(out))?;
    Preparation::new(inputs, options, progress)?.write(out, progress)
}

impl Preparation {
    /// [`Self::write`], for a recipe of this version.
    pub(super) fn write_shards(
        mut self,
        out: &Path,
        progress: ProgressFn<'_>,
    ) -> Result<Manifest, DataError> {
        check_output(out)?;
        let out = &files::follow_link(out);
        let options = &self.recipe.options;
        if let Some(rows) = options.rows {
            let read_options = ReadOptions::new(&options.text, self.tokenizer.as_ref());
            limit_rows(&mut self.inputs, rows, read_options)?;
        }
        let known = match &self.tokenizer {
            None if self.recipe.has_chats() => Some(train_on_chats(out, &self.inputs, options)?),
            given => given.clone(),
        };
        let known = known.map(Tokenizer::noting_dropped_text);
        let survey = self.survey(known.as_ref(), progress)?;
        let total_bytes = survey.found.iter().map(|found| found.text_bytes).sum();
        let advance = |stage, done_bytes| {
            progress(PrepareProgress { stage, done_bytes, total_bytes });
        };
        let (staging, tokenizer, finished) = self.begin(out, known, &survey, &advance)?;
        let tokenizer = tokenizer.split_special_tokens(options.split_special_tokens);
        let task = EncodeTask {
            inputs: &survey.inputs,
            found: &survey.found,
            read_options: ReadOptions { chats: survey.chats.as_ref(), ..self.read_options() },
            tokenizer: &tokenizer,
            shard_tokens: options.shard_tokens,
            seed: options.seed,
            progress: &|done_bytes| advance(PrepareStage::Encode, done_bytes),
        };
        let manifest = self.manifest(&tokenizer, encode(task, &staging, finished)?, &survey);
        let documents = survey.documents.clone();
        let report = |manifest: &Manifest| self.report(survey, manifest, &tokenizer);
        let manifest = self.finish(manifest, report, &documents, staging.dir())?;
        staging.publish().map(|()| manifest)
    }

    pub(super) fn read_options(&self) -> ReadOptions<'_> {
        ReadOptions::new(&self.recipe.options.text, self.tokenizer.as_ref())
    }

    /// Opens the staging directory, and puts the tokenizer there. Unless that is `known`, it is
    /// trained. Also returns the shards that an interrupted preparation has finished.
    fn begin(
        &self,
        out: &Path,
        known: Option<Tokenizer>,
        survey: &Survey,
        advance: &(dyn Fn(PrepareStage, u64) + Sync),
    ) -> Result<(Staging, Tokenizer, Vec<FinishedShard>), DataError> {
        let preparation = self.recipe.hash();
        let (staging, previous) = Staging::open(out, preparation)?;
        let path = staging.dir().join(Manifest::TOKENIZER_FILE);
        match previous {
            PreviousWork::Resumable(head, finished) => {
                let saved = Tokenizer::load(&path)?.expect_hash(&path, head.tokenizer)?;
                let tokens: u64 = finished.iter().map(|it| it.shard.tokens).sum();
                let width = token_bytes(saved.vocab_size(), self.recipe.has_chats());
                advance(PrepareStage::Resumed, tokens * u64::from(width));
                // The saved one lacks its template.
                return Ok((staging, known.unwrap_or(saved), finished));
            }
            PreviousWork::Outdated => advance(PrepareStage::Restarted, 0),
            PreviousWork::Nothing => {}
        }
        let Survey { inputs, found, .. } = survey;
        let options = &self.recipe.options;
        let train = || train_tokenizer(out, inputs, found, self.read_options(), options, advance);
        let tokenizer = known.map_or_else(train, Ok)?;
        files::replace(&path, tokenizer.json())?;
        if let Some(settings) = tokenizer.settings_json() {
            files::replace(&path.with_file_name(TOKENIZER_CONFIG), &settings)?;
        }
        staging.append(&JournalHeader { preparation, tokenizer: tokenizer.hash() })?;
        Ok((staging, tokenizer, Vec::new()))
    }

    fn manifest(
        &self,
        tokenizer: &Tokenizer,
        Encoded { shards, validation_tokens, test_tokens, separator }: Encoded,
        survey: &Survey,
    ) -> Manifest {
        let options = &self.recipe.options;
        let tokens = shards.iter().map(|s| s.tokens).sum();
        let default = SplitRule::default_block_tokens(tokens - validation_tokens - test_tokens);
        let default = default.max(options.seq_len.saturating_add(1));
        let of_chats = survey.chats.as_ref().map(|chats| chats.block_tokens());
        let block_tokens = of_chats.or(options.block_tokens).unwrap_or(default);
        let settings = tokenizer.settings_json().map(|json| (TOKENIZER_CONFIG, json));
        let trained = self.inputs.iter().zip(&survey.documents).filter(|it| it.0.split.is_train());
        Manifest {
            version: Manifest::VERSION,
            root: Hash([0; 32]),
            signed: None,
            tokenizer: tokenizer.hash(),
            tokenizer_settings: hash_settings(settings.as_slice()),
            vocab_size: tokenizer.vocab_size(),
            token_bytes: token_bytes(tokenizer.vocab_size(), self.recipe.has_chats()),
            tokens,
            documents: survey.documents.iter().sum(),
            training_documents: trained.map(|(_, count)| count).sum(),
            separator: separator.or(options.mask_documents.then(|| tokenizer.end_of_text())),
            split: SplitRule {
                validation_tokens,
                test_tokens,
                ..SplitRule::new(block_tokens, options.heldout_one_in, options.seed)
            },
            filters: survey.filters.clone(),
            shards,
            recipe: self.recipe.clone(),
            provenance: Hash([0; 32]),
        }
    }
}

/// Returns an error if the output directory is not empty.
fn check_output(out: &Path) -> Result<(), DataError> {
    if files::is_occupied(out)? {
        return Err(DataError::OutputExists { path: out.to_path_buf() });
    }
    Ok(())
}

/// The name of the directory, beside runs, that holds the datasets prepared on first use.
pub const CACHE_DIR: &str = ".datasets";
