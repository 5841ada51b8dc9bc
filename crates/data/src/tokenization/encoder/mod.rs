//! The fast encoder. It gives the tokens of the `tokenizers` crate, and declines any text for which
//! that is in doubt: the caller then asks the crate.
//!
//! It splits the text into words, and looks each up in a cache or else merges its bytes.

mod merges;
mod word_cache;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use aho_corasick::{AhoCorasick, BuildError};
use tokenizers::{
    Model, ModelWrapper, NormalizedString, Normalizer, NormalizerWrapper, OffsetReferential,
    OffsetType,
};
use unicode_normalization_alignments::is_nfc;

use self::merges::MergeBuffers;
pub(super) use self::merges::Merges;
use self::word_cache::{Key, WordCache};
use super::byte_level;
use super::splitter::Splitter;

/// What the fast encoder needs besides the crate's tokenizer, which every call must pass.
#[derive(Debug)]
pub(super) struct Encoder {
    merges: Merges,
    /// Finds the added tokens that are not special, which count in plain text too.
    added: AhoCorasick,
    /// Compiled on first use. `None` for a rule that only the crate understands.
    splitter: OnceLock<Option<Splitter>>,
    threads: Vec<Mutex<Option<Box<ThreadState>>>>,
}

/// About four megabytes, whatever the text.
#[derive(Debug)]
struct ThreadState {
    splitter: Splitter,
    word_ends: Vec<usize>,
    cache: WordCache,
    buffers: MergeBuffers,
    spelled: String,
}

impl Encoder {
    pub fn new(inner: &tokenizers::Tokenizer, merges: Merges) -> Result<Self, BuildError> {
        let mut texts = Vec::new();
        for token in inner.get_added_tokens_decoder().into_values().filter(|it| !it.special) {
            let mut normalized = NormalizedString::from(&token.content[..]);
            if inner.get_normalizer().is_some_and(|it| it.normalize(&mut normalized).is_ok()) {
                texts.push(normalized.get().to_owned());
            }
            texts.push(token.content);
        }
        texts.dedup();
        Ok(Self {
            merges,
            added: AhoCorasick::new(texts)?,
            splitter: OnceLock::new(),
            threads: (0..MAX_THREADS).map(|_| Mutex::default()).collect(),
        })
    }

    pub fn has_merges(&self) -> bool {
        !self.merges.is_empty()
    }

    /// Whether the vocabulary lacks a byte of `character`.
    pub fn lacks(&self, character: char) -> bool {
        character.encode_utf8(&mut [0; 4]).bytes().any(|it| self.merges.byte_token(it).is_none())
    }

    /// Appends the tokens of a plain `text`, or returns false and leaves `tokens` as they were.
    pub fn encode(&self, inner: &tokenizers::Tokenizer, text: &str, tokens: &mut Vec<u32>) -> bool {
        let count = tokens.len();
        let is_done = self.try_encode(inner, text, tokens).is_some();
        if !is_done {
            tokens.truncate(count);
        }
        is_done
    }

    fn try_encode(
        &self,
        inner: &tokenizers::Tokenizer,
        text: &str,
        tokens: &mut Vec<u32>,
    ) -> Option<()> {
        let compile = || Splitter::new(inner.get_pre_tokenizer()?);
        let splitter = self.splitter.get_or_init(compile).as_ref()?;
        let mut slot = self.lock_thread_state();
        let state = slot.get_or_insert_with(|| ThreadState::new(splitter.clone()).into());
        let model = inner.get_model();
        let normalizer = inner.get_normalizer().filter(|it| !is_normalized(it, text));
        if normalizer.is_none() && (self.added.patterns_len() == 0 || !self.added.is_match(text)) {
            return state.encode(&self.merges, model, text, tokens);
        }
        let extract = || inner.get_added_vocabulary().extract_and_normalize(normalizer, text);
        let parts = catch_unwind(AssertUnwindSafe(extract)).ok()?;
        for (part, _, added) in parts.get_splits(OffsetReferential::Normalized, OffsetType::None) {
            match added {
                Some(added) => tokens.extend(added.iter().map(|token| token.id)),
                None => state.encode(&self.merges, model, part, tokens)?,
            }
        }
        Some(())
    }

    /// A thread of the pool gets the same one each time, which so stays in its core's cache.
    fn lock_thread_state(&self) -> MutexGuard<'_, Option<Box<ThreadState>>> {
        let own = rayon::current_thread_index().unwrap_or(0) % MAX_THREADS;
        let idle = self.threads[own..].iter().find_map(|slot| slot.try_lock().ok());
        idle.unwrap_or_else(|| self.threads[own].lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Whether `normalizer` is known to leave `text` as it is.
pub(super) fn is_normalized(normalizer: &NormalizerWrapper, text: &str) -> bool {
    match normalizer {
        NormalizerWrapper::Sequence(all) => all.as_ref().iter().all(|it| is_normalized(it, text)),
        // Every Unicode normalization keeps ASCII, and no other kind is supported.
        _ if text.is_ascii() => true,
        NormalizerWrapper::NFC(_) => is_nfc(text),
        _ => false,
    }
}

impl ThreadState {
    fn new(splitter: Splitter) -> Self {
        Self {
            splitter,
            word_ends: Vec::new(),
            cache: WordCache::new(),
            buffers: MergeBuffers::default(),
            spelled: String::new(),
        }
    }

    /// Appends the tokens of a normalized text without added tokens.
    fn encode(
        &mut self,
        merges: &Merges,
        model: &ModelWrapper,
        text: &str,
        tokens: &mut Vec<u32>,
    ) -> Option<()> {
        let Self { splitter, word_ends, cache, buffers, spelled } = self;
        splitter.split(text, word_ends)?;
        let text = text.as_bytes();
        let takes_whole_words = matches!(model, ModelWrapper::BPE(bpe) if bpe.ignore_merges);
        let mut cache = cache.table();
        let mut previous_end = 0;
        for &end in word_ends.iter() {
            let start = std::mem::replace(&mut previous_end, end);
            let key = Key::new(&text[start..], end - start);
            if key.as_ref().is_some_and(|key| cache.append_tokens(key, tokens)) {
                continue;
            }
            let word = Some(&text[start..end]).filter(|word| word.len() <= MAX_WORD_BYTES)?;
            let mut whole = None;
            if takes_whole_words {
                spelled.clear();
                spelled.extend(word.iter().copied().map(byte_level::spell));
                whole = model.token_to_id(spelled);
            }
            let count = tokens.len();
            match whole {
                Some(token) => tokens.push(token),
                None => merges.apply(word, buffers, tokens)?,
            }
            if let Some(key) = key {
                cache.insert(key, &tokens[count..]);
            }
        }
        Some(())
    }
}

/// On much longer words, the crate's regular expressions reach their limit of backtracking, which
/// changes its tokens. It also merges in O(n log n).
const MAX_WORD_BYTES: usize = 32 << 10;
/// More threads share these states.
const MAX_THREADS: usize = 256;
