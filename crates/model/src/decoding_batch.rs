//! Continuous batching (Yu et al. 2022, Orca). A completion is bitwise independent of what else is
//! in the batch and of when other requests arrive or finish.
//!
//! Every sequence is decoded one token per step, so each weight is read once for the whole batch.
//! Long prompts are prefilled in chunks, interleaved with the decoding of the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use neuroshard_base::rng::{Address, Purpose};
use neuroshard_kernels::ops::{Kernels, run_in_pool};
use rayon::prelude::*;

use super::prefix_cache::{CacheScope, CachedPrefix, PrefixCache};
use super::turn_queue::TurnQueue;
use super::{
    KvCache, LogitBias, ModelError, NewTokens, PackedModel, Sampling, TokenLogprobs, TokenRules,
    sample_token,
};

/// A prompt to complete.
#[derive(Clone, Debug, Default)]
pub struct DecodingRequest {
    /// At least one token.
    pub prompt: Vec<u32>,
    /// Seed of the random numbers. Number i is at (seed, `Sampling`, step 0, index i).
    pub seed: u64,
    /// The rule by which tokens are chosen.
    pub sampling: Sampling,
    /// Is added to the logits before sampling.
    pub logit_bias: Arc<LogitBias>,
    /// They apply before the bias.
    pub token_rules: Arc<TokenRules>,
    /// Maximum number of new tokens.
    pub max_tokens: usize,
    /// If set, every sampled token is scored, with this many alternatives.
    pub logprobs: Option<usize>,
    /// The same for every token of the prompt but the first.
    pub prompt_logprobs: Option<usize>,
    /// Its client: whose turn it waits for, and whose prefills it may reuse. It
    /// does not affect the completion.
    pub scope: CacheScope,
}

impl DecodingRequest {
    /// The token after the new ones in `output`, for the logits there, and its score if requested.
    /// With a `mask`, token `t` can only be chosen if bit `t % 32` of word `t / 32` is set.
    pub fn choose(
        &self,
        logits: &[f32],
        output: &[u32],
        stop_tokens: &[u32],
        mask: Option<&[u32]>,
    ) -> (u32, Option<TokenLogprobs>) {
        let index = output.len() as u64;
        let address = Address { seed: self.seed, purpose: Purpose::Sampling, step: 0, index };
        let allowed = self.token_rules.apply(logits, self, output, stop_tokens);
        let mut adjusted = self.sampling.adjust(&allowed, &self.logit_bias, &self.prompt, output);
        if let Some(mask) = mask {
            for (token, logit) in adjusted.to_mut().iter_mut().enumerate() {
                if mask.get(token / 32).is_none_or(|word| (word >> (token % 32)) & 1 == 0) {
                    *logit = f32::NEG_INFINITY;
                }
            }
        }
        let token = sample_token(&adjusted, self.sampling, address.uniform_f64());
        (token, self.logprobs.map(|top| TokenLogprobs::from_logits(logits, token, top)))
    }

    /// Maximum length of the sequence.
    fn positions(&self) -> usize {
        self.prompt.len().saturating_add(self.max_tokens)
    }

    /// The capacity for its KV cache when that has `tokens`. Most chats allow a whole context and
    /// use little of it, so the cache grows as it fills.
    fn capacity(&self, tokens: usize) -> usize {
        (tokens + 1).next_multiple_of(GROWTH_TOKENS).min(self.positions())
    }

    /// The tokens that may come from the prefix cache: those whose logits are not needed.
    fn reusable_prefix(&self) -> &[u32] {
        match self.prompt.split_last() {
            Some((_, before)) if self.prompt_logprobs.is_none() => before,
            _ => &[],
        }
    }
}

/// The active and the waiting requests, each identified by a number that the caller chooses.
pub struct DecodingBatch<'a> {
    kernels: &'a dyn Kernels,
    model: &'a PackedModel,
    /// The tokens that end a text. They are not part of it.
    stop_tokens: &'a [u32],
    /// The memory budget for all KV caches. `prefixes` gets what the active requests leave.
    cache_bytes: u64,
    prefixes: PrefixCache<'a>,
    waiting: TurnQueue<(usize, DecodingRequest)>,
    active: Vec<ActiveSequence>,
    /// The scores of the last step.
    logprobs: Vec<(usize, TokenLogprobs)>,
    /// See [`Self::cache_hits`].
    cache_hits: Vec<(usize, usize)>,
}

/// A sequence that is being prefilled or decoded.
struct ActiveSequence {
    /// One request, or several that share a prompt until its prefill is done.
    requests: Vec<(usize, DecodingRequest)>,
    sequence: KvCache,
    /// The tokens that came from the prefix cache.
    cached_tokens: usize,
    /// Tokens that the model has not seen yet.
    new: Vec<u32>,
    /// The tokens after the prompt.
    output: Vec<u32>,
}

impl ActiveSequence {
    /// The number of alternatives per token, if there are prompt tokens left to score.
    fn prompt_logprobs(&self) -> Option<usize> {
        self.requests[0].1.prompt_logprobs.filter(|_| self.new.len() > 1)
    }

    /// What it has computed, for the prefix cache.
    fn into_prefix(mut self) -> CachedPrefix {
        let (_, DecodingRequest { prompt: mut tokens, scope, .. }) = self.requests.swap_remove(0);
        tokens.extend(self.output);
        tokens.truncate(self.sequence.position());
        CachedPrefix { scope, tokens, sequence: self.sequence }
    }
}

impl<'a> DecodingBatch<'a> {
    /// An empty batch whose KV caches may use `cache_bytes`. Completions end before a stop token.
    pub fn new(
        kernels: &'a dyn Kernels,
        model: &'a PackedModel,
        stop_tokens: &'a [u32],
        cache_bytes: u64,
    ) -> Self {
        Self {
            kernels,
            model,
            stop_tokens,
            cache_bytes,
            prefixes: PrefixCache::new(model, 0),
            waiting: TurnQueue::new(),
            active: Vec::new(),
            logprobs: Vec::new(),
            cache_hits: Vec::new(),
        }
    }

    /// Keeps up to `max_bytes` of finished sequences for later prompts of the same [`CacheScope`].
    /// They count against the batch's budget, and are evicted when requests need it.
    pub fn with_prefix_cache(self, max_bytes: u64) -> Self {
        Self { prefixes: PrefixCache::new(self.model, max_bytes), ..self }
    }

    /// Queues a request. As room allows, each [`CacheScope`] in turn has its oldest admitted.
    pub fn add(&mut self, text: usize, request: DecodingRequest) -> Result<(), ModelError> {
        let room = self.model.context.positions();
        if request.positions() > room {
            return Err(ModelError::TooLong { tokens: request.positions(), room });
        }
        let needed_bytes = self.size_bytes(&request);
        if needed_bytes > self.cache_bytes {
            let tokens = request.positions();
            let free_bytes = self.cache_bytes;
            return Err(ModelError::TooLittleMemory { tokens, needed_bytes, free_bytes });
        }
        self.waiting.push(request.scope, (text, request));
        Ok(())
    }

    /// Cancels the requests for which `keep` is false.
    pub fn retain(&mut self, keep: impl Fn(usize) -> bool) {
        self.waiting.retain(|(text, _)| keep(*text));
        let is_cancelled =
            |active: &mut ActiveSequence| !active.requests.iter().any(|(text, _)| keep(*text));
        for cancelled in self.active.extract_if(.., is_cancelled) {
            self.prefixes.insert(cancelled.into_prefix());
        }
        for active in &mut self.active {
            active.requests.retain(|(text, _)| keep(*text));
        }
    }

    /// Whether there are no requests.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.active.is_empty()
    }

    /// Runs one decoding step. Returns the new token of each request that has one, and `None` for
    /// each that has finished. The batch is unusable after an error.
    pub fn step(&mut self) -> Result<Vec<(usize, Option<u32>)>, ModelError> {
        self.step_with_masks(&BTreeMap::new())
    }

    /// Like [`Self::step`], with the masks of some requests for [`DecodingRequest::choose`].
    pub fn step_with_masks(
        &mut self,
        masks: &BTreeMap<usize, &[u32]>,
    ) -> Result<Vec<(usize, Option<u32>)>, ModelError> {
        self.admit_requests()?;
        let mut room = MAX_NEW_TOKENS - self.score_prompts()?;
        let is_scored = |text: &mut ActiveSequence| text.prompt_logprobs().is_none();
        let mut active = self.active.extract_if(.., is_scored).collect::<Vec<_>>();
        let mut new = Vec::with_capacity(active.len());
        for ActiveSequence { sequence, new: tokens, requests, .. } in &mut active {
            if sequence.position() == sequence.room {
                sequence.set_capacity(self.kernels, requests[0].1.capacity(sequence.room))?;
            }
            let count = tokens.len().min(room.max(1));
            room = room.saturating_sub(count);
            new.push(NewTokens { sequence, tokens: &tokens[..count] });
        }
        let seen = new.iter().map(|new| new.tokens.len()).collect::<Vec<_>>();
        let logits = self.model.append(self.kernels, &mut new)?;
        let mut texts = Vec::with_capacity(active.len());
        let logits = logits.chunks_exact(self.model.vocab());
        for ((mut text, seen), logits) in active.into_iter().zip(seen).zip(logits) {
            text.new.drain(..seen);
            if !text.new.is_empty() {
                self.active.push(text);
                continue;
            }
            // Requests with a shared prompt diverge here.
            while text.requests.len() > 1 {
                let requests = text.requests.pop().into_iter().collect();
                let new = Vec::new();
                let sequence = text.sequence.duplicate(self.kernels)?;
                let twin = ActiveSequence { requests, sequence, new, output: Vec::new(), ..text };
                texts.push((twin, logits));
            }
            texts.push((text, logits));
        }
        let stop_tokens = self.stop_tokens;
        let choose = |(text, logits): &(ActiveSequence, &[f32])| {
            let (number, request) = &text.requests[0];
            let mask = masks.get(number).copied();
            (request.max_tokens > 0)
                .then(|| request.choose(logits, &text.output, stop_tokens, mask))
        };
        let tokens = run_in_pool(self.kernels, || {
            texts.par_iter().with_max_len(1).map(choose).collect::<Vec<_>>()
        });
        let mut chosen = Vec::with_capacity(texts.len());
        for ((text, _), token) in texts.into_iter().zip(tokens) {
            let (number, _) = text.requests[0];
            if let Some((token, logprobs)) = token {
                self.logprobs.extend(logprobs.map(|logprobs| (number, logprobs)));
                self.grow(text, token, &mut chosen);
            } else {
                chosen.push((number, None));
                self.prefixes.insert(text.into_prefix());
            }
        }
        Ok(chosen)
    }

    /// Removes the scores that the last step computed, in each request's order. A stop token has
    /// one too.
    pub fn take_logprobs(&mut self) -> Vec<(usize, TokenLogprobs)> {
        std::mem::take(&mut self.logprobs)
    }

    /// The requests that the last step admitted, each with the number of its prompt's tokens that
    /// came from the prefix cache.
    pub fn cache_hits(&self) -> &[(usize, usize)] {
        &self.cache_hits
    }

    /// Prefills and scores the next tokens of the prompts that ask for it, and returns their
    /// number. The last token of a prompt is left to the batch.
    fn score_prompts(&mut self) -> Result<usize, ModelError> {
        self.logprobs.clear();
        let mut rows = 0;
        for text in &mut self.active {
            let Some(top) = text.prompt_logprobs().filter(|_| rows < MAX_SCORED_ROWS) else {
                continue;
            };
            let count = (text.new.len() - 1).min(MAX_SCORED_ROWS);
            let new = NewTokens { sequence: &mut text.sequence, tokens: &text.new[..count] };
            let logits = self.model.append_with_all_logits(self.kernels, new)?;
            let targets = logits.par_chunks(self.model.vocab()).zip(&text.new[1..]);
            let score = |(logits, &token)| TokenLogprobs::from_logits(logits, token, top);
            let scores = run_in_pool(self.kernels, || targets.map(score).collect::<Vec<_>>());
            for (number, _) in &text.requests {
                self.logprobs.extend(scores.iter().map(|score| (*number, score.clone())));
            }
            text.new.drain(..count);
            rows += count;
        }
        Ok(rows)
    }

    /// Admits waiting requests while there is room.
    fn admit_requests(&mut self) -> Result<(), ModelError> {
        self.cache_hits.clear();
        let begun = self.active.iter().flat_map(|text| &text.requests);
        let mut count = 0;
        let mut used_bytes = 0;
        for (_, request) in begun {
            count += 1;
            used_bytes += self.size_bytes(request);
        }
        while count < MAX_BATCH_SIZE {
            let free_bytes = self.cache_bytes - used_bytes;
            let size_bytes = |it: &DecodingRequest| KvCache::size_bytes(self.model, it.positions());
            let next = self.waiting.pop_if(|(_, request)| size_bytes(request) <= free_bytes);
            let Some((text, request)) = next else { break };
            used_bytes += self.size_bytes(&request);
            count += 1;
            let spare_bytes = self.cache_bytes - used_bytes;
            let is_twin = |last: &&mut ActiveSequence| {
                let (_, twin) = &last.requests[0];
                last.sequence.position() == last.cached_tokens
                    && twin.scope == request.scope
                    && (&twin.prompt, twin.max_tokens) == (&request.prompt, request.max_tokens)
                    && twin.prompt_logprobs == request.prompt_logprobs
            };
            if let Some(last) = self.active.last_mut().filter(is_twin) {
                self.prefixes.evict_to(spare_bytes);
                self.cache_hits.push((text, last.cached_tokens));
                last.requests.push((text, request));
                continue;
            }
            let sequence = self.prefixes.start_sequence(
                self.kernels,
                request.scope,
                request.reusable_prefix(),
                request.capacity(request.prompt.len()),
                spare_bytes,
            )?;
            let cached_tokens = sequence.position();
            self.cache_hits.push((text, cached_tokens));
            let new = request.prompt[cached_tokens..].to_vec();
            let requests = vec![(text, request)];
            let output = Vec::new();
            self.active.push(ActiveSequence { requests, sequence, cached_tokens, new, output });
        }
        Ok(())
    }

    /// Appends a token to `text`, which stays active unless it has finished.
    fn grow(
        &mut self,
        mut text: ActiveSequence,
        token: u32,
        chosen: &mut Vec<(usize, Option<u32>)>,
    ) {
        let Some((number, request)) = text.requests.first() else { return };
        let stops = self.stop_tokens.contains(&token);
        if !stops {
            text.output.push(token);
            chosen.push((*number, Some(token)));
        }
        if stops || text.output.len() >= request.max_tokens {
            chosen.push((*number, None));
            self.prefixes.insert(text.into_prefix());
        } else {
            text.new = vec![token];
            self.active.push(text);
        }
    }

    fn size_bytes(&self, request: &DecodingRequest) -> u64 {
        KvCache::size_bytes(self.model, request.positions())
    }
}

/// A KV cache grows by this many tokens. The copy costs about as much as attending to it once.
const GROWTH_TOKENS: usize = 256;
/// Larger batches do not make the matmuls faster.
const MAX_BATCH_SIZE: usize = 32;
/// The token budget of a step, so that a long prefill does not stall the other requests.
const MAX_NEW_TOKENS: usize = 256;
/// Prompt tokens that are scored at once. With a vocabulary of 150,000, their logits take 38 MB.
const MAX_SCORED_ROWS: usize = 64;
