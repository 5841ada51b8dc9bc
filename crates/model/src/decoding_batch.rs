//! Continuous batching (Yu et al. 2022, Orca). A completion is bitwise independent of what else is
//! in the batch and of when other requests arrive or finish.
//!
//! Every sequence is decoded one token per step, so each weight is read once for the whole batch.
//! Long prompts are prefilled in chunks, interleaved with the decoding of the others.
//!
//! A pass with few rows also computes the logits after some guessed tokens. A step still chooses
//! one token in the ordinary way, but if that was the guess, the next step needs no pass.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Range;
use std::sync::Arc;

use neuroshard_base::rng::{Address, Purpose};
use neuroshard_kernels::ops::{Kernels, run_in_pool};
use rayon::prelude::*;

use super::decoder::{Piece, decode};
use super::guesses::Guesser;
use super::prefix_cache::{CacheScope, CachedSequence, PrefixCache, PrefixQuery};
use super::turn_queue::TurnQueue;
use super::{
    KvCache, LogitBias, ModelError, PackedModel, Sampling, TokenLogprobs, TokenRules, sample_token,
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
    /// Whether each token takes a pass, so that their timing does not show which were guessed.
    pub no_guesses: bool,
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

    fn prefix_query(&self) -> PrefixQuery<'_> {
        let capacity = self.capacity(self.prompt.len());
        PrefixQuery { scope: self.scope, prompt: &self.prompt, top: self.prompt_logprobs, capacity }
    }
}

/// What a [`DecodingBatch`] has computed so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DecodingWork {
    /// The forward passes, each of which reads all weights.
    pub passes: usize,
    /// The tokens in them, including wrong guesses.
    pub tokens: usize,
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
    /// The requests that have a place and memory, but wait for a prefix that is being computed.
    admitted: Vec<(usize, DecodingRequest)>,
    active: Vec<ActiveSequence>,
    /// Those of the last pass, while a sequence has unused rows of them.
    logits: Vec<f32>,
    /// The scores of the last step.
    logprobs: Vec<(usize, TokenLogprobs)>,
    /// See [`Self::cache_hits`].
    cache_hits: Vec<(usize, usize)>,
    work: DecodingWork,
}

/// A sequence that is being prefilled or decoded.
struct ActiveSequence {
    number: usize,
    request: DecodingRequest,
    sequence: CachedSequence,
    /// Its rows of the last pass's logits that have not been used.
    rows: Range<usize>,
    /// Its tokens in the last pass: those of a prompt, or the newest one and any guesses.
    input: Vec<u32>,
    guesser: Guesser,
}

impl ActiveSequence {
    /// The tokens after the prompt.
    fn output(&self) -> &[u32] {
        &self.sequence.tokens[self.request.prompt.len()..]
    }

    /// The tokens that the model has not seen yet.
    fn unseen(&self) -> &[u32] {
        &self.sequence.tokens[self.sequence.cache.position()..]
    }

    /// The tokens of the prompt that still need a score.
    fn unscored(&self) -> &[u32] {
        match self.request.prompt_logprobs {
            Some(_) => &self.request.prompt[1 + self.sequence.scores.len()..],
            None => &[],
        }
    }

    /// At most `room` guesses. The last token that the limit allows needs no logits after it.
    fn guess(&self, room: usize) -> Vec<u32> {
        match self.output().len() {
            done if done == 0 || self.request.no_guesses => Vec::new(),
            done => {
                let mut guesses = self.guesser.guess(&self.sequence.tokens, room);
                guesses.truncate(self.request.max_tokens - done - 1);
                guesses
            }
        }
    }

    /// Appends a chosen token. If another was guessed, all that followed from it is discarded.
    fn push(&mut self, token: u32) {
        let position = self.sequence.tokens.len();
        self.sequence.tokens.push(token);
        // Each unused row follows a guess.
        let unchecked = self.rows.len();
        let Some(&guess) = self.input.get(self.input.len() - unchecked) else { return };
        let guessed = self.input.len() - 1;
        if guess != token {
            self.guesser.record(guessed - unchecked, guessed);
            self.sequence.cache.truncate(position);
            self.rows = 0..0;
        } else if unchecked == 1 {
            self.guesser.record(guessed, guessed);
        }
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
            admitted: Vec::new(),
            active: Vec::new(),
            logits: Vec::new(),
            logprobs: Vec::new(),
            cache_hits: Vec::new(),
            work: DecodingWork::default(),
        }
    }

    /// Keeps up to `max_bytes` of finished sequences for later prompts of the same [`CacheScope`].
    /// They count against the batch's budget, and are evicted when requests need it. Active
    /// sequences share their prefixes in any case.
    pub fn with_prefix_cache(self, max_bytes: u64) -> Self {
        Self { prefixes: PrefixCache::new(self.model, max_bytes), ..self }
    }

    /// Queues a request. As room allows, each [`CacheScope`] in turn has its oldest admitted.
    pub fn add(&mut self, text: usize, request: DecodingRequest) -> Result<(), ModelError> {
        if request.prompt.is_empty() {
            return Err(ModelError::NoTokens);
        }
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
        self.admitted.retain(|(text, _)| keep(*text));
        for cancelled in self.active.extract_if(.., |active| !keep(active.number)) {
            self.prefixes.insert(cancelled.sequence);
        }
    }

    /// Whether there are no requests.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.admitted.is_empty() && self.active.is_empty()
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
        self.logprobs.clear();
        self.cache_hits.clear();
        self.admit_requests();
        self.start_requests()?;
        let mut logits = mem::take(&mut self.logits);
        if !self.has_unused_logits() {
            logits = self.run_pass()?;
            self.score_prompts(&logits);
            // The sequences that others have waited for may finish now, and may not be kept.
            self.start_requests()?;
        }
        let chosen = self.choose_tokens(&logits, masks);
        if self.has_unused_logits() {
            self.logits = logits;
        }
        Ok(chosen)
    }

    /// Removes the scores that the last step computed, in each request's order. A stop token has
    /// one too.
    pub fn take_logprobs(&mut self) -> Vec<(usize, TokenLogprobs)> {
        mem::take(&mut self.logprobs)
    }

    /// The requests that the last step started, each with the number of its prompt's tokens that
    /// came from other sequences.
    pub fn cache_hits(&self) -> &[(usize, usize)] {
        &self.cache_hits
    }

    /// What it has computed since it was created.
    pub fn work(&self) -> DecodingWork {
        self.work
    }

    /// Admits waiting requests while there is room.
    fn admit_requests(&mut self) {
        while self.admitted.len() + self.active.len() < MAX_BATCH_SIZE && !self.waiting.is_empty() {
            let spare_bytes = self.spare_bytes();
            let size_bytes = |it: &DecodingRequest| KvCache::size_bytes(self.model, it.positions());
            let next = self.waiting.pop_if(|(_, request)| size_bytes(request) <= spare_bytes);
            let Some(next) = next else { break };
            self.admitted.push(next);
        }
    }

    /// Starts the admitted requests that have no prefix to wait for.
    fn start_requests(&mut self) -> Result<(), ModelError> {
        let spare_bytes = self.spare_bytes();
        for (number, request) in mem::take(&mut self.admitted) {
            let active = self.active.iter().map(|active| &active.sequence);
            let query = request.prefix_query();
            let started = self.prefixes.start_sequence(self.kernels, query, active, spare_bytes)?;
            let Some(sequence) = started else {
                self.admitted.push((number, request));
                continue;
            };
            self.cache_hits.push((number, sequence.cache.position()));
            self.logprobs.extend(sequence.scores.iter().map(|score| (number, score.clone())));
            self.active.push(ActiveSequence {
                number,
                request,
                sequence,
                rows: 0..0,
                input: Vec::new(),
                guesser: Guesser::new(),
            });
        }
        Ok(())
    }

    /// Computes the next tokens of every active sequence. Returns the logits that score a prompt or
    /// follow a sequence's last token or a guess, and tells each sequence its rows of them.
    fn run_pass(&mut self) -> Result<Vec<f32>, ModelError> {
        if self.active.is_empty() {
            return Ok(Vec::new());
        }
        let unseen: usize = self.active.iter().map(|active| active.unseen().len()).sum();
        let most_rows = if self.active.len() == 1 { MAX_LONE_ROWS } else { MAX_GUESSING_ROWS };
        let guess_room = most_rows.saturating_sub(unseen) / self.active.len();
        let mut pieces = Vec::with_capacity(self.active.len());
        let mut row = 0;
        let mut logit_row = 0;
        for active in &mut self.active {
            let is_scored = !active.unscored().is_empty();
            let mut room = MAX_NEW_TOKENS.saturating_sub(row);
            if is_scored {
                room = room.min(MAX_SCORED_ROWS.saturating_sub(logit_row));
            }
            let unseen = active.unseen();
            let known = &unseen[..unseen.len().min(room.max(1))];
            let guesses = active.guess(guess_room);
            let ends = usize::from(known.len() == unseen.len());
            let wanted = if is_scored { known.len() } else { ends + guesses.len() };
            active.input = [known, &guesses].concat();
            let count = active.input.len();
            let cache = &mut active.sequence.cache;
            let end = cache.position() + count;
            if end > cache.room {
                cache.set_capacity(self.kernels, active.request.capacity(end))?;
            }
            active.rows = logit_row..logit_row + wanted;
            logit_row += wanted;
            row += count;
            let tokens = &active.input;
            let rows = row - count..row;
            pieces.push(Piece { sequence: cache, tokens, rows, wanted: row - wanted..row });
        }
        self.work.passes += 1;
        self.work.tokens += row;
        decode(self.kernels, self.model, &mut pieces)
    }

    /// Uses the rows of `logits` that precede a token of a prompt.
    fn score_prompts(&mut self, logits: &[f32]) {
        let vocab = self.model.vocab();
        for active in &mut self.active {
            let Some(top) = active.request.prompt_logprobs else { continue };
            if active.unscored().is_empty() {
                continue;
            }
            let logits = &logits[active.rows.start * vocab..active.rows.end * vocab];
            let targets = logits.par_chunks(vocab).zip(active.unscored());
            let score = |(logits, &token)| TokenLogprobs::from_logits(logits, token, top);
            let scores = run_in_pool(self.kernels, || targets.map(score).collect::<Vec<_>>());
            self.logprobs.extend(scores.iter().map(|score| (active.number, score.clone())));
            active.rows.start += scores.len();
            active.sequence.scores.extend(scores);
        }
    }

    /// Extends or finishes each sequence that has an unused row of `logits`.
    fn choose_tokens(
        &mut self,
        logits: &[f32],
        masks: &BTreeMap<usize, &[u32]>,
    ) -> Vec<(usize, Option<u32>)> {
        let vocab = self.model.vocab();
        let stop_tokens = self.stop_tokens;
        let choose = |active: &ActiveSequence| {
            let ActiveSequence { number, request, rows, .. } = active;
            (!rows.is_empty() && request.max_tokens > 0).then(|| {
                let logits = &logits[rows.start * vocab..][..vocab];
                request.choose(logits, active.output(), stop_tokens, masks.get(number).copied())
            })
        };
        let all = mem::take(&mut self.active);
        let choices: Vec<_> =
            run_in_pool(self.kernels, || all.par_iter().with_max_len(1).map(choose).collect());
        let mut chosen = Vec::with_capacity(all.len());
        for (mut active, choice) in all.into_iter().zip(choices) {
            let number = active.number;
            // A row that adds no token is the end: a stop token, or a request for none.
            let mut has_ended = active.rows.next().is_some();
            if let Some((token, logprobs)) = choice {
                self.logprobs.extend(logprobs.map(|logprobs| (number, logprobs)));
                if !stop_tokens.contains(&token) {
                    active.push(token);
                    chosen.push((number, Some(token)));
                    has_ended = active.output().len() >= active.request.max_tokens;
                }
            }
            if has_ended {
                chosen.push((number, None));
                self.prefixes.insert(active.sequence);
            } else {
                self.active.push(active);
            }
        }
        chosen
    }

    fn has_unused_logits(&self) -> bool {
        self.active.iter().any(|active| !active.rows.is_empty())
    }

    /// The memory that the admitted and the active requests leave.
    fn spare_bytes(&self) -> u64 {
        let admitted = self.admitted.iter().map(|(_, request)| request);
        let requests = admitted.chain(self.active.iter().map(|active| &active.request));
        self.cache_bytes - requests.map(|request| self.size_bytes(request)).sum::<u64>()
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
/// A pass with more rows is bound by arithmetic, not by reading the weights, so a guess would cost
/// as much as it saves.
const MAX_GUESSING_ROWS: usize = 16;
/// A sequence alone delays no other, and it guesses this far only after a match that is as long.
const MAX_LONE_ROWS: usize = 32;
/// Prompt tokens that are scored at once. With a vocabulary of 150,000, their logits take 38 MB.
const MAX_SCORED_ROWS: usize = 64;
