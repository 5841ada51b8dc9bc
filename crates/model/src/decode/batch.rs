//! Continuous batching (Yu et al. 2022, Orca). A completion is bitwise independent of what else is
//! in the batch and of when other requests arrive or finish.
//!
//! Every sequence is decoded one token per step, so each weight is read once for the whole batch.
//! Long prompts are prefilled in chunks, interleaved with the decoding of the others. A sequence
//! that is preempted for another client is later prefilled again with its output, as in vLLM.
//!
//! A pass with few rows also computes the logits after some guessed tokens. A step still chooses
//! one token in the ordinary way, but if that was the guess, the next step needs no pass.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::Range;

use neuroshard_kernels::ops::{Kernels, run_in_pool};
use rayon::prelude::*;

use super::decoder::{Piece, decode};
use super::guesses::Guesser;
use super::prefix_cache::{CachedSequence, PrefixCache, PrefixQuery};
use super::turn_queue::{Place, TurnQueue, make_room};
use crate::{DecodingRequest, KvCache, ModelError, PackedModel, TokenLogprobs};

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
    waiting: TurnQueue<QueuedSequence>,
    /// The requests that have a place and memory, but wait for a prefix that is being computed.
    admitted: Vec<QueuedSequence>,
    active: Vec<ActiveSequence>,
    /// Those of the last pass, while a sequence has unused rows of them.
    logits: Vec<f32>,
    /// The scores of the last step.
    logprobs: Vec<(usize, TokenLogprobs)>,
    /// See [`Self::cache_hits`].
    cache_hits: Vec<(usize, usize)>,
    work: DecodingWork,
}

/// A sequence that has not started yet, or was preempted.
struct QueuedSequence {
    number: usize,
    request: DecodingRequest,
    /// The prompt, and the output so far.
    tokens: Vec<u32>,
    /// How many scores of the prompt the caller has got. `None` until it has started.
    reported_scores: Option<usize>,
}

impl QueuedSequence {
    fn prefix_query(&self) -> PrefixQuery<'_> {
        let Self { request, tokens, .. } = self;
        let capacity = request.capacity(tokens.len());
        PrefixQuery { scope: request.scope, prompt: tokens, top: request.prompt_logprobs, capacity }
    }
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
    /// How many scores of the prompt the caller has got.
    reported_scores: usize,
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

    /// Adds the scores of the prompt that the caller has not got yet to `logprobs`.
    fn report_scores(&mut self, logprobs: &mut Vec<(usize, TokenLogprobs)>) {
        for score in self.sequence.scores.iter().skip(self.reported_scores) {
            logprobs.push((self.number, score.clone()));
            self.reported_scores += 1;
        }
    }

    /// At most `room` guesses. The last token that the limit allows needs no logits after it.
    fn guess(&self, room: usize) -> Vec<u32> {
        match self.output().len() {
            done if done == 0 || self.unseen().len() > 1 || self.request.no_guesses => Vec::new(),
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

    /// Keeps up to `max_bytes` of finished sequences for later prompts of the same scope.
    /// They count against the batch's budget, and are evicted when requests need it. Active
    /// sequences share their prefixes in any case.
    pub fn with_prefix_cache(self, max_bytes: u64) -> Self {
        Self { prefixes: PrefixCache::new(self.model, max_bytes), ..self }
    }

    /// Queues a request. While others wait, no client keeps more than its share of the batch.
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
        let tokens = request.prompt.clone();
        let queued = QueuedSequence { number: text, request, tokens, reported_scores: None };
        self.waiting.push_back(queued.request.scope.client, queued);
        Ok(())
    }

    /// Cancels the requests for which `keep` is false.
    pub fn retain(&mut self, keep: impl Fn(usize) -> bool) {
        self.waiting.retain(|queued| keep(queued.number));
        self.admitted.retain(|queued| keep(queued.number));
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

    /// Admits waiting requests while there is room, or another client has to make some.
    fn admit_requests(&mut self) {
        loop {
            let places = self.places();
            let Some(next) = self.waiting.peek(&places) else { break };
            let new = self.place(next.number, &next.request);
            let Some(preempted) = make_room(places, new, self.cache_bytes) else { break };
            self.admitted.extend(self.waiting.pop(new.client));
            for number in preempted {
                self.preempt(number);
            }
        }
    }

    /// Returns a request to the head of its client's queue. Its KV cache goes to the prefix cache.
    fn preempt(&mut self, number: usize) {
        for queued in self.admitted.extract_if(.., |queued| queued.number == number) {
            self.waiting.push_front(queued.request.scope.client, queued);
        }
        for active in self.active.extract_if(.., |active| active.number == number) {
            let has_output = !active.output().is_empty();
            let ActiveSequence { mut request, sequence, reported_scores, .. } = active;
            if has_output {
                // The prompt has all its scores.
                request.prompt_logprobs = None;
            }
            let tokens = sequence.tokens.clone();
            let reported_scores = Some(reported_scores);
            let queued = QueuedSequence { number, request, tokens, reported_scores };
            self.waiting.push_front(queued.request.scope.client, queued);
            self.prefixes.insert(sequence);
        }
    }

    /// Starts the admitted requests that have no prefix to wait for.
    fn start_requests(&mut self) -> Result<(), ModelError> {
        let spare_bytes = self.spare_bytes();
        for queued in mem::take(&mut self.admitted) {
            let active = self.active.iter().map(|active| &active.sequence);
            let query = queued.prefix_query();
            let started = self.prefixes.start_sequence(self.kernels, query, active, spare_bytes)?;
            let Some(sequence) = started else {
                self.admitted.push(queued);
                continue;
            };
            let QueuedSequence { number, request, reported_scores, .. } = queued;
            if reported_scores.is_none() {
                self.cache_hits.push((number, sequence.cache.position()));
            }
            let mut active = ActiveSequence {
                number,
                request,
                sequence,
                rows: 0..0,
                input: Vec::new(),
                guesser: Guesser::new(),
                reported_scores: reported_scores.unwrap_or(0),
            };
            active.report_scores(&mut self.logprobs);
            self.active.push(active);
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
        // The clients that prefill divide the budgets. Each has used some rows, and some of logits.
        let prefilling = self.active.iter().filter(|active| active.unseen().len() > 1);
        let shares = BTreeSet::from_iter(prefilling.map(|it| it.request.scope.client)).len().max(1);
        let mut used = BTreeMap::<u64, (usize, usize)>::new();
        for active in &mut self.active {
            let is_scored = !active.unscored().is_empty();
            let (own_rows, own_logit_rows) = used.entry(active.request.scope.client).or_default();
            let mut room = (MAX_NEW_TOKENS / shares).saturating_sub(*own_rows);
            if is_scored {
                room = room.min((MAX_SCORED_ROWS / shares).saturating_sub(*own_logit_rows));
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
            *own_logit_rows += wanted;
            *own_rows += count;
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
            active.rows.start += scores.len();
            active.sequence.scores.extend(scores);
            active.report_scores(&mut self.logprobs);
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
        self.cache_bytes - self.places().iter().map(|place| place.size_bytes).sum::<u64>()
    }

    /// Those of the active and then of the admitted requests.
    fn places(&self) -> Vec<Place> {
        let active = self.active.iter().map(|it| self.place(it.number, &it.request));
        active.chain(self.admitted.iter().map(|it| self.place(it.number, &it.request))).collect()
    }

    fn place(&self, number: usize, request: &DecodingRequest) -> Place {
        Place { number, client: request.scope.client, size_bytes: self.size_bytes(request) }
    }

    fn size_bytes(&self, request: &DecodingRequest) -> u64 {
        KvCache::size_bytes(self.model, request.positions())
    }
}

/// The token budget of a step, so that a long prefill does not stall the other requests.
const MAX_NEW_TOKENS: usize = 256;
/// A pass with more rows is bound by arithmetic, not by reading the weights, so a guess would cost
/// as much as it saves.
const MAX_GUESSING_ROWS: usize = 16;
/// A sequence alone delays no other, and it guesses this far only after a match that is as long.
const MAX_LONE_ROWS: usize = 32;
/// Prompt tokens that are scored at once. With a vocabulary of 150,000, their logits take 38 MB.
const MAX_SCORED_ROWS: usize = 64;
