//! Prefix caching: the KV caches and scores of active and finished sequences serve other prompts
//! that begin alike.
//!
//! A position's keys, values and logits depend only on the tokens up to it, bit for bit, so a hit
//! never changes a completion. It does reveal that the prefix was seen before (Gu et al. 2025,
//! arXiv:2502.07776), so sequences are only found, and waited for, by those of one salt.

use std::collections::VecDeque;

use neuroshard_kernels::ops::Kernels;

use crate::{KvCache, ModelError, PackedModel, TokenLogprobs};

/// Whose a request is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheScope {
    /// Clients get equal shares of a batch, however many salts they use.
    pub client: u64,
    /// Only requests with the same salt share computation.
    pub salt: u64,
}

/// The tokens of a sequence, and what has been computed for them.
pub(super) struct CachedSequence {
    scope: CacheScope,
    /// The prompt and the output. `cache` may lack the last ones, or continue with guesses.
    pub tokens: Vec<u32>,
    pub cache: KvCache,
    /// The number of alternatives in `scores`, if the prompt is scored.
    top: Option<usize>,
    /// Those of the prompt's tokens so far, from the second on.
    pub scores: Vec<TokenLogprobs>,
}

/// A prompt that looks for a prefix.
#[derive(Clone, Copy)]
pub(super) struct PrefixQuery<'a> {
    pub scope: CacheScope,
    /// At least one token.
    pub prompt: &'a [u32],
    /// The number of alternatives, if it needs scores.
    pub top: Option<usize>,
    /// The room that its KV cache needs, in tokens.
    pub capacity: usize,
}

/// The leading tokens of a prompt that a sequence spares it from computing.
#[derive(Clone, Copy, Default)]
struct Overlap {
    now: usize,
    /// If the sequence is active, their number after its prefill.
    later: usize,
}

impl CachedSequence {
    fn overlap(&self, query: PrefixQuery<'_>) -> Overlap {
        if self.scope.salt != query.scope.salt || (query.top.is_some() && query.top != self.top) {
            return Overlap::default();
        }
        let shared = self.tokens.iter().zip(query.prompt).take_while(|(a, b)| a == b).count();
        let position = self.cache.position();
        if query.top.is_none() {
            // The logits after the prompt's last token are needed.
            let later = shared.min(query.prompt.len() - 1);
            return Overlap { now: later.min(position), later };
        }
        // So are those that score the first token that differs.
        let later = shared.saturating_sub(1);
        let now = later.min(self.scores.len());
        // Each position adds a score, up to the last one of its own prompt.
        let is_scoring = self.scores.len() == position;
        Overlap { now, later: if is_scoring { later } else { now } }
    }

    /// A sequence for `query`, whose `cache` is empty or has a prefix of `source`.
    fn new(query: PrefixQuery<'_>, cache: KvCache, source: &[TokenLogprobs]) -> Self {
        let PrefixQuery { scope, prompt, top, .. } = query;
        let scores = if top.is_some() { source[..cache.position()].to_vec() } else { Vec::new() };
        Self { scope, tokens: prompt.to_vec(), cache, top, scores }
    }

    /// A sequence for `query` with a copy of the first `shared` positions.
    fn branch(
        &self,
        kernels: &dyn Kernels,
        query: PrefixQuery<'_>,
        shared: usize,
    ) -> Result<Self, ModelError> {
        let cache = self.cache.copy_prefix(kernels, shared, query.capacity)?;
        Ok(Self::new(query, cache, &self.scores))
    }
}

/// Finds prefixes, and keeps finished sequences. The least recently used is evicted first.
pub(super) struct PrefixCache<'a> {
    model: &'a PackedModel,
    max_bytes: u64,
    /// The most recently used is last.
    finished: VecDeque<CachedSequence>,
}

impl<'a> PrefixCache<'a> {
    pub fn new(model: &'a PackedModel, max_bytes: u64) -> Self {
        Self { model, max_bytes, finished: VecDeque::new() }
    }

    /// Keeps `new` if it fits, in place of the entries that it extends.
    pub fn insert(&mut self, mut new: CachedSequence) {
        if self.size_of(&new) > self.max_bytes {
            return;
        }
        new.cache.truncate(new.tokens.len());
        new.tokens.truncate(new.cache.position());
        self.finished.retain(|old| {
            old.scope.salt != new.scope.salt
                || !new.tokens.starts_with(&old.tokens)
                || old.scores.len() > new.scores.len()
        });
        self.finished.push_back(new);
        self.evict_to(self.max_bytes);
    }

    /// A sequence for `query` with the longest prefix that an `active` or a finished one has, or
    /// `None` if it should wait for a longer one that is being computed. Before it is allocated,
    /// finished ones are evicted until they take at most `spare_bytes`.
    pub fn start_sequence<'s>(
        &mut self,
        kernels: &dyn Kernels,
        query: PrefixQuery<'_>,
        active: impl Iterator<Item = &'s CachedSequence>,
        spare_bytes: u64,
    ) -> Result<Option<CachedSequence>, ModelError> {
        let active = active.filter(|_| self.can_copy());
        let active = Vec::from_iter(active.map(|sequence| (sequence.overlap(query), sequence)));
        let finished = self.find_finished(query);
        let in_finished = finished.map_or(0, |(shared, _)| shared);
        let longer = active.iter().filter(|(overlap, _)| overlap.now > in_finished);
        let longest = longer.max_by_key(|(overlap, _)| overlap.now);
        let shared = longest.map_or(in_finished, |(overlap, _)| overlap.now);
        if active.iter().any(|(overlap, _)| overlap.later >= shared + MIN_AWAITED_TOKENS) {
            return Ok(None);
        }
        if let Some((_, source)) = longest {
            self.evict_to(spare_bytes);
            return source.branch(kernels, query, shared).map(Some);
        }
        let Some(mut entry) = finished.and_then(|(_, index)| self.finished.remove(index)) else {
            self.evict_to(spare_bytes);
            let cache = KvCache::new(kernels, self.model, query.capacity)?;
            return Ok(Some(CachedSequence::new(query, cache, &[])));
        };
        let entry_bytes = self.size_of(&entry);
        if shared < entry.tokens.len() && self.can_copy() && entry_bytes <= spare_bytes {
            // Its own conversation may still continue.
            self.evict_to(spare_bytes - entry_bytes);
            let copy = entry.branch(kernels, query, shared);
            self.finished.push_back(entry);
            return copy.map(Some);
        }
        self.evict_to(spare_bytes);
        entry.cache.truncate(shared);
        entry.cache.set_capacity(kernels, query.capacity)?;
        Ok(Some(CachedSequence::new(query, entry.cache, &entry.scores)))
    }

    /// Evicts entries until the others take at most `bytes`.
    fn evict_to(&mut self, bytes: u64) {
        while self.size_bytes() > bytes || self.finished.len() > MAX_ENTRIES {
            self.finished.pop_front();
        }
    }

    /// The most tokens that a finished sequence spares `query`, and the index of that sequence.
    fn find_finished(&self, query: PrefixQuery<'_>) -> Option<(usize, usize)> {
        let matches = self.finished.iter().enumerate().filter_map(|(index, entry)| {
            let shared = entry.overlap(query).now;
            // Without a copy, a hit discards the rest of the entry.
            let lost = if self.can_copy() { 0 } else { entry.tokens.len() - shared };
            (shared > lost).then_some((shared, index))
        });
        matches.max()
    }

    /// The stages of a pipeline would compute a copy from its tokens.
    fn can_copy(&self) -> bool {
        self.model.pipeline().is_none()
    }

    fn size_bytes(&self) -> u64 {
        self.finished.iter().map(|entry| self.size_of(entry)).sum()
    }

    fn size_of(&self, entry: &CachedSequence) -> u64 {
        let alternatives = entry.scores.first().map_or(0, |score| size_of_val(&score.top[..]));
        let scores = entry.scores.len() * (size_of::<TokenLogprobs>() + alternatives);
        KvCache::size_bytes(self.model, entry.cache.room) + scores as u64
    }
}

/// Bounds the linear search.
const MAX_ENTRIES: usize = 256;
/// Fewer tokens are computed faster than the further pass that waiting for them takes.
const MIN_AWAITED_TOKENS: usize = 8;
