//! Prepares a dataset from text: tokenizer, shards, manifest and report.
//!
//! All inputs are validated before any shard is written. Unreadable records are skipped, up to a
//! limit. The output is written to a temporary sibling directory and renamed at the end, so it is
//! either complete or absent. Memory use does not grow with the corpus, except for a few bytes per
//! document and held-out piece (docs/internals/datasets.md, section 2).

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::files;

use super::encode::TextEncoder;
use super::inputs::Preparation;
use super::staging::{FinishedShard, JournalHeader, PreviousWork, Staging};
use super::stream_writer::{StreamWriter, Streams};
use super::survey::Survey;
use super::vocabulary::{learn_from_chats, learn_from_text};
use crate::input::{ReadOptions, limit_rows};
use crate::storage::manifest::{Manifest, ShardEntry, token_bytes};
use crate::tokenization::end_token::{TOKENIZER_CONFIG, hash_settings};
use crate::{DataError, Options, SplitRule, Tokenizer};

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
        let (staging, previous) = Staging::open(out, self.recipe.hash())?;
        self.readers().restrict(staging.dir())?;
        let known = match &self.tokenizer {
            None if self.recipe.has_chats() => Some(learn_from_chats(out, &self.inputs, options)?),
            given => given.clone(),
        };
        let known = known.map(Tokenizer::noting_dropped_text);
        known
            .iter()
            .filter(|_| self.recipe.has_chats())
            .try_for_each(|it| it.check_end_of_turn())?;
        let survey = self.survey(known.as_ref(), staging.dir(), progress)?;
        let total_bytes = survey.found.iter().map(|found| found.text_bytes).sum();
        let advance = |stage, done_bytes| {
            progress(PrepareProgress { stage, done_bytes, total_bytes });
        };
        let learn = || learn_from_text(out, &survey, self.read_options(), options, &advance);
        let (tokenizer, finished) = self.begin(&staging, previous, known, learn, &advance)?;
        let tokenizer = tokenizer.split_special_tokens(options.split_special_tokens);
        let width = token_bytes(tokenizer.vocab_size(), self.recipe.has_chats());
        let mut writer = StreamWriter::new(&staging, finished, options.shard_tokens, width);
        let advance = |done_bytes| advance(PrepareStage::Encode, done_bytes);
        let streams = match &survey.chats {
            Some(chats) => {
                let separator = chats.separator(&tokenizer, out)?;
                let advance = |share: f64| advance((share * total_bytes as f64) as u64);
                chats.write(&mut writer, separator, options.seed, &advance)?
            }
            None => TextEncoder {
                inputs: &survey.inputs,
                found: &survey.found,
                read_options: self.read_options(),
                tokenizer: &tokenizer,
                dir: staging.dir(),
            }
            .write(&mut writer, &advance)?,
        };
        tokenizer.check_dropped_text()?;
        let manifest = self.manifest(&tokenizer, writer.finish()?, streams, &survey);
        check_length(&manifest)?;
        let documents = survey.documents.clone();
        let report = |manifest: &Manifest| self.report(survey, manifest, &tokenizer);
        let manifest = self.finish(manifest, report, &documents, staging.dir())?;
        staging.publish().map(|()| manifest)
    }

    pub(super) fn read_options(&self) -> ReadOptions<'_> {
        ReadOptions::new(&self.recipe.options.text, self.tokenizer.as_ref())
    }

    /// Puts the tokenizer into the staging directory: the `known` one, or else that of `learn`.
    /// Also returns the shards that the `previous` preparation has finished.
    fn begin(
        &self,
        staging: &Staging,
        previous: PreviousWork,
        known: Option<Tokenizer>,
        learn: impl FnOnce() -> Result<Tokenizer, DataError>,
        advance: &dyn Fn(PrepareStage, u64),
    ) -> Result<(Tokenizer, Vec<FinishedShard>), DataError> {
        let path = staging.dir().join(Manifest::TOKENIZER_FILE);
        match previous {
            PreviousWork::Resumable(head, finished) => {
                let saved = Tokenizer::load(&path)?.expect_hash(&path, head.tokenizer)?;
                let tokens: u64 = finished.iter().map(|it| it.shard.tokens).sum();
                let width = token_bytes(saved.vocab_size(), self.recipe.has_chats());
                advance(PrepareStage::Resumed, tokens * u64::from(width));
                // The saved one lacks its template.
                return Ok((known.unwrap_or(saved), finished));
            }
            PreviousWork::Outdated => advance(PrepareStage::Restarted, 0),
            PreviousWork::Nothing => {}
        }
        let tokenizer = known.map_or_else(learn, Ok)?;
        files::replace(&path, tokenizer.json())?;
        if let Some(settings) = tokenizer.settings_json() {
            files::replace(&path.with_file_name(TOKENIZER_CONFIG), &settings)?;
        }
        let preparation = self.recipe.hash();
        staging.append(&JournalHeader { preparation, tokenizer: tokenizer.hash() })?;
        Ok((tokenizer, Vec::new()))
    }

    fn manifest(
        &self,
        tokenizer: &Tokenizer,
        shards: Vec<ShardEntry>,
        streams: Streams,
        survey: &Survey,
    ) -> Manifest {
        let options = &self.recipe.options;
        let Streams { validation_tokens, test_tokens, padding_tokens, separator, .. } = streams;
        let tokens = shards.iter().map(|s| s.tokens).sum();
        let settings = tokenizer.settings_json().map(|json| (TOKENIZER_CONFIG, json));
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
            training_documents: streams.training_documents,
            separator: separator.or(options.mask_documents.then(|| tokenizer.end_of_text())),
            split: SplitRule {
                block_tokens: survey.chats.as_ref().map_or(0, |chats| chats.seq_len + 1),
                validation_tokens,
                test_tokens,
                heldout_below: survey.heldout_below,
                padding_tokens,
                ..SplitRule::default()
            },
            filters: survey.filters.clone(),
            shards,
            recipe: self.recipe.clone(),
            provenance: Hash([0; 32]),
        }
    }
}

/// Returns an error if the dataset has no training sequence of the length that it is meant for.
fn check_length(manifest: &Manifest) -> Result<(), DataError> {
    let tokens = manifest.training_tokens();
    let seq_len = manifest.longest_default_seq_len();
    if tokens > seq_len {
        return Ok(());
    }
    Err(DataError::TooLittleText { tokens, seq_len, least: seq_len + 1 })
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
