//! Prefix caching: the KV caches of finished sequences serve later prompts that begin alike.
//!
//! A position's keys and values depend only on the tokens up to it, bit for bit, so a hit never
//! changes a completion. It does reveal that the prefix was seen before (Gu et al. 2025,
//! arXiv:2502.07776), so entries are only found within their [`CacheScope`].

use std::collections::VecDeque;

use neuroshard_kernels::ops::Kernels;

use super::{KvCache, ModelError, PackedModel};

/// Identifies the requests that may share computation: those of one client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheScope(pub u64);

/// Finished sequences, of which the least recently used is evicted first.
pub(super) struct PrefixCache<'a> {
    model: &'a PackedModel,
    max_bytes: u64,
    /// The most recently used is last.
    entries: VecDeque<CachedPrefix>,
}

pub(super) struct CachedPrefix {
    pub scope: CacheScope,
    /// One for each position of `sequence`.
    pub tokens: Vec<u32>,
    pub sequence: KvCache,
}

impl<'a> PrefixCache<'a> {
    pub fn new(model: &'a PackedModel, max_bytes: u64) -> Self {
        Self { model, max_bytes, entries: VecDeque::new() }
    }

    /// Keeps `new` if it fits, in place of the entries that it extends.
    pub fn insert(&mut self, new: CachedPrefix) {
        if self.size_of(&new) > self.max_bytes {
            return;
        }
        self.entries.retain(|old| old.scope != new.scope || !new.tokens.starts_with(&old.tokens));
        self.entries.push_back(new);
        self.evict_to(self.max_bytes);
    }

    /// A KV cache with the longest known prefix of `tokens`, and room for `capacity` tokens. Before
    /// it is allocated, entries are evicted until they take at most `spare_bytes`.
    pub fn start_sequence(
        &mut self,
        kernels: &dyn Kernels,
        scope: CacheScope,
        tokens: &[u32],
        capacity: usize,
        spare_bytes: u64,
    ) -> Result<KvCache, ModelError> {
        let Some((mut entry, shared)) = self.remove_longest(scope, tokens) else {
            self.evict_to(spare_bytes);
            return KvCache::new(kernels, self.model, capacity);
        };
        let entry_bytes = self.size_of(&entry);
        if shared < entry.tokens.len() && self.can_copy() && entry_bytes <= spare_bytes {
            // Its own conversation may still continue.
            self.evict_to(spare_bytes - entry_bytes);
            let copy = entry.sequence.copy_prefix(kernels, shared, capacity);
            self.entries.push_back(entry);
            return copy;
        }
        self.evict_to(spare_bytes);
        entry.sequence.truncate(shared);
        entry.sequence.set_capacity(kernels, capacity)?;
        Ok(entry.sequence)
    }

    /// Evicts entries until the others take at most `bytes`.
    pub fn evict_to(&mut self, bytes: u64) {
        while self.size_bytes() > bytes || self.entries.len() > MAX_ENTRIES {
            self.entries.pop_front();
        }
    }

    /// Removes the entry that shares the most leading `tokens`, and returns it with their number.
    fn remove_longest(
        &mut self,
        scope: CacheScope,
        tokens: &[u32],
    ) -> Option<(CachedPrefix, usize)> {
        let in_scope = self.entries.iter().enumerate().filter(|(_, entry)| entry.scope == scope);
        let matches = in_scope.filter_map(|(index, entry)| {
            let shared = entry.tokens.iter().zip(tokens).take_while(|(a, b)| a == b).count();
            // Without a copy, a hit discards the rest of the entry.
            let lost = if self.can_copy() { 0 } else { entry.tokens.len() - shared };
            (shared > lost).then_some((shared, index))
        });
        let (shared, index) = matches.max()?;
        Some((self.entries.remove(index)?, shared))
    }

    /// The stages of a pipeline would compute a copy from its tokens.
    fn can_copy(&self) -> bool {
        self.model.pipeline().is_none()
    }

    fn size_bytes(&self) -> u64 {
        self.entries.iter().map(|entry| self.size_of(entry)).sum()
    }

    fn size_of(&self, entry: &CachedPrefix) -> u64 {
        KvCache::size_bytes(self.model, entry.sequence.room)
    }
}

/// Bounds the linear search.
const MAX_ENTRIES: usize = 256;
