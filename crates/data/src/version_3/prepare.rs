//! Prepares a dataset by a recipe of version 3.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::Hash;
use neuroshard_base::files::StagedDir;

use super::chats::ChatEncoder;
use super::encode::{Encoded, encode};
use super::read::{Reader, Source, sources};
use super::recipe::{Manifest, Options, Recipe, SplitRule, VERSION};
use super::scan::{Scan, scan};
use super::tokenizer::{train_on_chats, train_on_text};
use crate::preparation::prepare::ProgressFn;
use crate::storage::manifest::token_bytes;
use crate::tokenization::end_token::{TOKENIZER_CONFIG, hash_settings};
use crate::{DataError, FilterEntry, PrepareProgress, PrepareStage, Tokenizer};

/// Writes the dataset into `out`, whole or not at all. `files` has a path for each input of the
/// recipe, and `given` is the tokenizer that it names, with its template.
pub(crate) fn prepare(
    recipe: &Recipe,
    files: &[PathBuf],
    given: Option<Tokenizer>,
    out: &Path,
    progress: ProgressFn<'_>,
) -> Result<crate::Manifest, DataError> {
    let options = &recipe.options;
    check_ranges(options, given.is_none())?;
    let staged = StagedDir::create(out)?;
    let path = out.join(crate::Manifest::TOKENIZER_FILE);
    let tokens = given.as_ref().map(|it| (it.end_of_text(), it.vocab_size()));
    let sources = sources(recipe, files, tokens)?;
    let known = match given {
        None if recipe.has_chats() => Some(train_on_chats(&path, &sources, options)?),
        given => given,
    };
    let (scan, chats) = survey(recipe, &sources, known.as_ref(), progress)?;
    let reader = Reader { chats: chats.as_ref() };
    let filters = filters(&scan, chats.as_ref());
    let tokenizer = known.map_or_else(|| train_on_text(&path, &scan, options), Ok)?;
    let tokenizer = tokenizer.split_special_tokens(options.split_special_tokens);
    staged.write(crate::Manifest::TOKENIZER_FILE, tokenizer.json())?;
    if let Some(settings) = tokenizer.settings_json() {
        staged.write(TOKENIZER_CONFIG, &settings)?;
    }
    let total_bytes = scan.inputs.iter().flatten().map(|input| input.text_bytes).sum();
    let advance = |done_bytes| {
        progress(PrepareProgress { stage: PrepareStage::Encode, done_bytes, total_bytes });
    };
    let encoded = encode(&scan, reader, &tokenizer, options, staged.dir(), &advance)?;
    let block_tokens = chats.as_ref().map(ChatEncoder::block_tokens);
    let manifest = manifest(recipe, &tokenizer, encoded, &scan, block_tokens);
    let manifest = Manifest { filters, ..manifest }.save(staged.dir())?;
    staged.publish()?;
    Ok(manifest)
}

/// Decides which documents are kept, and how long the sequences of chats are.
fn survey<'a>(
    recipe: &Recipe,
    sources: &'a [Source],
    tokenizer: Option<&Tokenizer>,
    progress: ProgressFn<'_>,
) -> Result<(Scan<'a>, Option<ChatEncoder>), DataError> {
    let options = &recipe.options;
    let asked = options.block_tokens.map(|block| block - 1);
    let asked = asked.or((options.seq_len > 0).then_some(options.seq_len));
    let encoder = || ChatEncoder::new(&sources[0].path, tokenizer, asked.or(options.max_seq_len));
    let mut chats = recipe.has_chats().then(encoder).transpose()?;
    let mut found = scan(sources, Reader { chats: chats.as_ref() }, options, progress)?;
    found.check(options.max_bad_records)?;
    if let Some(chats) = chats.as_mut().filter(|_| asked.is_none())
        && chats.fit_seq_len()
    {
        found = scan(sources, Reader { chats: Some(chats) }, options, progress)?;
    }
    if found.inputs.iter().flatten().all(|input| input.text_bytes == 0) {
        return Err(DataError::EmptyText { path: sources[0].path.clone() });
    }
    Ok((found, chats))
}

fn filters(scan: &Scan<'_>, chats: Option<&ChatEncoder>) -> Vec<FilterEntry> {
    let counts = chats.map(ChatEncoder::counts);
    let has_split_chats = counts.as_ref().is_some_and(|counts| counts.has_split_chats);
    let all = [
        ("empty", Some(scan.empty)),
        ("exact-duplicate", Some(scan.duplicates)),
        ("unreadable", Some(scan.bad()).filter(|&bad| bad > 0)),
        ("ends of long chats", counts.map(|counts| counts.truncated)),
        ("chats split into several examples", has_split_chats.then_some(0)),
    ];
    let entry = |(name, dropped): (&str, Option<u64>)| {
        Some(FilterEntry { name: name.into(), version: 1, dropped: dropped? })
    };
    all.into_iter().filter_map(entry).collect()
}

/// The manifest without its filters and its root.
fn manifest(
    recipe: &Recipe,
    tokenizer: &Tokenizer,
    Encoded { shards, tokens, separator }: Encoded,
    scan: &Scan<'_>,
    block_of_chats: Option<u64>,
) -> Manifest {
    let Options { block_tokens, seq_len, heldout_one_in, seed, mask_documents, .. } =
        recipe.options;
    let [training_tokens, validation_tokens, test_tokens] = tokens;
    let default = default_block_tokens(training_tokens).max(seq_len.saturating_add(1));
    let block_tokens = block_of_chats.or(block_tokens).unwrap_or(default);
    let settings = tokenizer.settings_json().map(|json| (TOKENIZER_CONFIG, json));
    let documents_by_input = scan.documents_by_input();
    Manifest {
        version: VERSION,
        root: Hash([0; 32]),
        signed: None,
        tokenizer: tokenizer.hash(),
        tokenizer_settings: hash_settings(settings.as_slice()),
        vocab_size: tokenizer.vocab_size(),
        token_bytes: token_bytes(tokenizer.vocab_size(), recipe.has_chats()),
        tokens: tokens.iter().sum(),
        documents: documents_by_input.iter().sum(),
        documents_by_input,
        separator: separator.or(mask_documents.then(|| tokenizer.end_of_text())),
        split: SplitRule { block_tokens, heldout_one_in, seed, validation_tokens, test_tokens },
        filters: Vec::new(),
        shards,
        recipe: recipe.clone(),
    }
}

/// 8192 predictions, and down to 1024 if there would be fewer than 64 blocks. For a very short
/// text, down to 16 if there would be fewer than 8.
fn default_block_tokens(tokens: u64) -> u64 {
    let mut predictions = 8192;
    while predictions > 1024 && tokens / (predictions + 1) < 64 {
        predictions /= 2;
    }
    while predictions > 16 && tokens / (predictions + 1) < 8 {
        predictions /= 2;
    }
    predictions + 1
}

/// The recipe may be a stranger's.
fn check_ranges(options: &Options, trains_tokenizer: bool) -> Result<(), DataError> {
    let vocab_size = Some(options.vocab_size as u64).filter(|&size| trains_tokenizer && size > 0);
    let seq_len = options.block_tokens.is_none().then_some(options.seq_len);
    let ranges = [
        ("vocab_size", vocab_size, 257..=1 << 24, "257 to 2^24"),
        ("shard_tokens", Some(options.shard_tokens), 1024..=1 << 36, "1024 to 2^36"),
        ("rows", options.rows, 1..=u64::MAX, "at least 1"),
        ("block_tokens", options.block_tokens, 2..=(1 << 24) + 1, "2 to 2^24 + 1"),
        ("seq_len", seq_len, 0..=1 << 24, "at most 2^24"),
        ("max_seq_len", options.max_seq_len, 1..=1 << 24, "1 to 2^24"),
        ("heldout_one_in", Some(options.heldout_one_in), 2..=1 << 20, "2 to 2^20"),
    ];
    for (key, value, range, bounds) in ranges {
        if let Some(value) = value.filter(|value| !range.contains(value)) {
            return Err(DataError::OutOfRange { key, value, bounds });
        }
    }
    Ok(())
}
