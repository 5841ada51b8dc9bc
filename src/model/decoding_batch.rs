//! Continuous batching (Yu et al. 2022, Orca). A completion is bitwise independent of what else is
//! in the batch and of when other requests arrive or finish.
//!
//! Every sequence is decoded one token per step, so each weight is read once for the whole batch.
//! Long prompts are prefilled in chunks, interleaved with the decoding of the others.

use std::collections::VecDeque;

use rayon::prelude::*;

use super::{KvCache, ModelError, NewTokens, PackedModel, Sampling, sample_token};
use crate::ops::{Kernels, run_in_pool};
use crate::rng::{Address, Purpose};

/// A prompt to complete.
#[derive(Clone, Debug)]
pub struct DecodingRequest {
    /// At least one token.
    pub prompt: Vec<u32>,
    /// Seed of the random numbers. Number i is at (seed, `Sampling`, step 0, index i).
    pub seed: u64,
    /// The rule by which tokens are chosen.
    pub sampling: Sampling,
    /// Maximum number of new tokens, at least one.
    pub max_tokens: usize,
}

impl DecodingRequest {
    /// The token after `count` new ones, for the logits there.
    pub fn choose(&self, logits: &[f32], count: usize) -> u32 {
        let index = count as u64;
        let address = Address { seed: self.seed, purpose: Purpose::Sampling, step: 0, index };
        sample_token(logits, self.sampling, address.uniform_f64())
    }

    /// Maximum length of the sequence.
    fn positions(&self) -> usize {
        self.prompt.len().saturating_add(self.max_tokens)
    }
}

/// The active and the waiting requests, each identified by a number that the caller chooses.
pub struct DecodingBatch<'a> {
    kernels: &'a dyn Kernels,
    model: &'a PackedModel,
    /// The tokens that end a text. They are not part of it.
    stop_tokens: &'a [u32],
    /// The memory budget for all KV caches.
    cache_bytes: u64,
    waiting: VecDeque<(usize, DecodingRequest)>,
    active: Vec<ActiveSequence>,
}

/// A sequence that is being prefilled or decoded.
struct ActiveSequence {
    /// One request, or several that share a prompt until its prefill is done.
    requests: Vec<(usize, DecodingRequest)>,
    sequence: KvCache,
    /// Tokens that the model has not seen yet.
    new: Vec<u32>,
    /// Number of tokens after the prompt.
    count: usize,
}

impl<'a> DecodingBatch<'a> {
    /// An empty batch whose KV caches may use `cache_bytes`. Completions end before a stop token.
    pub fn new(
        kernels: &'a dyn Kernels,
        model: &'a PackedModel,
        stop_tokens: &'a [u32],
        cache_bytes: u64,
    ) -> Self {
        let (waiting, active) = (VecDeque::new(), Vec::new());
        Self { kernels, model, stop_tokens, cache_bytes, waiting, active }
    }

    /// Queues a request. Requests are admitted in order, as memory allows.
    pub fn add(&mut self, text: usize, request: DecodingRequest) -> Result<(), ModelError> {
        let needed_bytes = self.size_bytes(&request);
        if needed_bytes > self.cache_bytes {
            let (tokens, free_bytes) = (request.positions(), self.cache_bytes);
            return Err(ModelError::TooLittleMemory { tokens, needed_bytes, free_bytes });
        }
        self.waiting.push_back((text, request));
        Ok(())
    }

    /// Cancels the requests for which `keep` is false.
    pub fn retain(&mut self, keep: impl Fn(usize) -> bool) {
        self.waiting.retain(|(text, _)| keep(*text));
        for active in &mut self.active {
            active.requests.retain(|(text, _)| keep(*text));
        }
        self.active.retain(|active| !active.requests.is_empty());
    }

    /// Whether there are no requests.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.active.is_empty()
    }

    /// Runs one decoding step. Returns the new token of each request that has one, and `None` for
    /// each that has finished. The batch is unusable after an error.
    pub fn step(&mut self) -> Result<Vec<(usize, Option<u32>)>, ModelError> {
        self.admit_requests()?;
        let mut active = std::mem::take(&mut self.active);
        let (mut new, mut room) = (Vec::with_capacity(active.len()), MAX_NEW_TOKENS);
        for ActiveSequence { sequence, new: tokens, .. } in &mut active {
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
                let (requests, new) = (text.requests.pop().into_iter().collect(), Vec::new());
                let sequence = text.sequence.duplicate(self.kernels)?;
                texts.push((ActiveSequence { requests, sequence, new, count: 0 }, logits));
            }
            texts.push((text, logits));
        }
        let choose = |(text, logits): &(ActiveSequence, &[f32])| {
            text.requests.first().map(|(_, request)| request.choose(logits, text.count))
        };
        let tokens = run_in_pool(self.kernels, || {
            texts.par_iter().with_max_len(1).map(choose).collect::<Vec<_>>()
        });
        let mut chosen = Vec::with_capacity(texts.len());
        for ((text, _), token) in texts.into_iter().zip(tokens) {
            if let Some(token) = token {
                self.grow(text, token, &mut chosen);
            }
        }
        Ok(chosen)
    }

    /// Admits waiting requests while there is room.
    fn admit_requests(&mut self) -> Result<(), ModelError> {
        let begun = self.active.iter().flat_map(|text| &text.requests);
        let (mut count, mut used_bytes) = (0, 0);
        for (_, request) in begun {
            (count, used_bytes) = (count + 1, used_bytes + self.size_bytes(request));
        }
        while let Some((text, request)) = self.waiting.pop_front() {
            used_bytes += self.size_bytes(&request);
            if count == MAX_BATCH_SIZE || used_bytes > self.cache_bytes {
                self.waiting.push_front((text, request));
                break;
            }
            count += 1;
            let is_twin = |last: &&mut ActiveSequence| {
                let (_, twin) = &last.requests[0];
                last.sequence.position() == 0
                    && (&twin.prompt, twin.max_tokens) == (&request.prompt, request.max_tokens)
            };
            if let Some(last) = self.active.last_mut().filter(is_twin) {
                last.requests.push((text, request));
                continue;
            }
            let sequence = KvCache::new(self.kernels, self.model, request.positions())?;
            let (new, requests) = (request.prompt.clone(), vec![(text, request)]);
            self.active.push(ActiveSequence { requests, sequence, new, count: 0 });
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
            text.count += 1;
            chosen.push((*number, Some(token)));
        }
        if stops || text.count >= request.max_tokens {
            chosen.push((*number, None));
        } else {
            text.new = vec![token];
            self.active.push(text);
        }
    }

    fn size_bytes(&self, request: &DecodingRequest) -> u64 {
        KvCache::size_bytes(self.model, request.positions())
    }
}

/// Larger batches do not make the matmuls faster.
const MAX_BATCH_SIZE: usize = 32;
/// The token budget of a step, so that a long prefill does not stall the other requests.
const MAX_NEW_TOKENS: usize = 256;
