//! The decoding thread, which serves all requests by continuous batching. A model on a pipeline has
//! one such thread per stage, so that the stages work on different batches at the same time.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::{io, mem, thread};

use hyper::StatusCode;
use neuroshard_data::{DataError, ParsedOutput};
use neuroshard_kernels::ops::run_in_pool;
use neuroshard_model::{
    CacheScope, DecodingBatch, DecodingPipeline, DecodingRequest, ModelError, TokenLogprobs,
};
use rayon::prelude::*;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::capacity::{Capacity, Permit};
use super::completion_text::{CompletionText, FinishReason};
use super::grammar::GrammarState;
use super::request::CompletionRequest;
use super::{ApiError, ServedModel, ServerOptions};

/// The most batches that travel through a pipeline at once. Each needs its own KV cache budget.
pub const PIPELINE_LANES: usize = 4;

/// A handle to the decoding threads, which exit when this is dropped.
pub struct Engine {
    lanes: Vec<Lane>,
    capacity: Capacity,
    pipeline: Option<Arc<DecodingPipeline>>,
}

/// A decoding thread with its own batch.
struct Lane {
    inbox: mpsc::Sender<NewSequence>,
    thread: thread::JoinHandle<()>,
    /// Each of its sequences holds a clone.
    load: Arc<()>,
}

/// The progress of one completion.
#[derive(Clone, Debug)]
pub struct CompletionEvent {
    /// Its index in the response.
    pub choice: usize,
    /// The tokens of its prompt that came from the prefix cache.
    pub cached_tokens: usize,
    /// Its next token.
    pub token: Option<u32>,
    /// What it adds to the answer.
    pub output: ParsedOutput,
    /// The scores since the last event: of the prompt, the token, or the stop token.
    pub logprobs: Vec<TokenLogprobs>,
    /// Set when it has ended.
    pub finish: Option<FinishReason>,
}

/// The events of all completions of a response, or the error that ends them.
pub type CompletionEvents = UnboundedReceiver<Result<CompletionEvent, ApiError>>;

/// A sequence on its way to the decoding thread.
struct NewSequence {
    request: DecodingRequest,
    text: Sequence,
}

/// A sequence that is being decoded or is queued.
struct Sequence {
    progress: ChoiceProgress,
    grammar: Option<GrammarState>,
    slot: Slot,
}

/// A sequence's share of the server's capacity, and the channel to its client.
struct Slot {
    /// Closed when the client disconnects. Holds at most the completion's tokens.
    events: UnboundedSender<Result<CompletionEvent, ApiError>>,
    permit: Permit,
    load: Arc<()>,
}

impl Slot {
    /// Sends the last event. The capacity is released first, so that a client which stays within
    /// the limit is never refused because of a completion that it has already received.
    fn finish(self, event: Result<CompletionEvent, ApiError>) {
        drop((self.permit, self.load));
        _ = self.events.send(event);
    }
}

impl Engine {
    /// Starts the threads, which divide the memory budgets evenly.
    pub fn start(model: Arc<ServedModel>, options: &ServerOptions) -> io::Result<Self> {
        let pipeline = model.packed.pipeline().cloned();
        let count = if pipeline.is_some() { PIPELINE_LANES } else { 1 };
        let cache_bytes = options.cache_bytes / count as u64;
        let prefix_bytes = options.prefix_cache_bytes / count as u64;
        let mut lanes = Vec::new();
        for model in std::iter::repeat_n(model, count) {
            let (inbox, new) = mpsc::channel();
            let work = move || run_engine(&model, cache_bytes, prefix_bytes, &new);
            let thread = thread::Builder::new().name("engine".into()).spawn(work)?;
            lanes.push(Lane { inbox, thread, load: Arc::default() });
        }
        Ok(Self { lanes, capacity: Capacity::new(options.max_completions), pipeline })
    }

    /// Checks that the threads are running, and that a pool has all layers.
    pub fn check(&self) -> Result<(), ApiError> {
        if self.pipeline.as_ref().is_some_and(|pipeline| pipeline.stages() == 0) {
            let message = "the pool is waiting for machines, or loading their layers";
            return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message));
        }
        let has_failed = self.lanes.iter().any(|lane| lane.thread.is_finished());
        if has_failed { Err(engine_failed()) } else { Ok(()) }
    }

    /// Admission control: reserves capacity for a valid request before any work is done.
    pub fn admit(&self, client: u64, request: &CompletionRequest) -> Result<Vec<Permit>, ApiError> {
        match self.capacity.admit(client, request.receipt.choices.len()) {
            Some(permits) => Ok(permits),
            None => {
                self.check()?;
                let message = "the server is at capacity; try again in a moment";
                Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, message))
            }
        }
    }

    /// Starts all completions of a request. Dropping the result cancels them.
    pub fn begin(
        &self,
        permits: Vec<Permit>,
        request: &CompletionRequest,
        scope: CacheScope,
        is_remote: bool,
        model: &ServedModel,
    ) -> Result<CompletionEvents, ApiError> {
        let (events, received) = unbounded_channel();
        let stages = model.packed.pipeline().map_or(1, |pipeline| pipeline.stages().max(1));
        let lanes = self.lanes.iter().take(stages);
        let lane =
            lanes.min_by_key(|lane| Arc::strong_count(&lane.load)).ok_or_else(engine_failed)?;
        // On an encrypted link, bursts of tokens would show where a text repeats its context.
        let no_guesses = (is_remote && request.stream) || self.pipeline.is_some();
        for (choice, (decoding, permit)) in request.receipt.requests().zip(permits).enumerate() {
            let progress = ChoiceProgress::new(model, choice, &decoding, request);
            let progress = progress.map_err(|error| ApiError::internal(&error))?;
            let slot = Slot { events: events.clone(), permit, load: lane.load.clone() };
            let text = Sequence { progress, grammar: request.grammar.clone(), slot };
            let request = DecodingRequest { scope, no_guesses, ..decoding };
            // If the thread has exited, the receiver reports it.
            _ = lane.inbox.send(NewSequence { request, text });
        }
        Ok(received)
    }
}

/// The error of every request after the thread has ended.
pub fn engine_failed() -> ApiError {
    let message = "the decoding thread has failed; restart the server";
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, message)
}

/// The decoding thread's loop.
fn run_engine(
    model: &ServedModel,
    cache_bytes: u64,
    prefix_bytes: u64,
    new: &mpsc::Receiver<NewSequence>,
) {
    let new_batch = || {
        DecodingBatch::new(model.kernels.as_ref(), &model.packed, &model.stop_tokens, cache_bytes)
            .with_prefix_cache(prefix_bytes)
    };
    let mut batch = new_batch();
    let mut texts = BTreeMap::new();
    let mut next = 0;
    loop {
        // Sleep while idle.
        let Ok(first) = texts.is_empty().then(|| new.recv()).transpose() else { return };
        for NewSequence { request, text } in first.into_iter().chain(new.try_iter()) {
            next += 1;
            match batch.add(next, request) {
                Ok(()) => _ = texts.insert(next, text),
                Err(error) => {
                    let error = ApiError::new(StatusCode::BAD_REQUEST, error.to_string());
                    text.slot.finish(Err(error));
                }
            }
        }
        texts.retain(|_, text| !text.slot.events.is_closed());
        batch.retain(|text| texts.contains_key(&text));
        if texts.is_empty() {
            continue;
        }
        if let Err(error) = decode_step(model, &mut batch, &mut texts) {
            let error = ApiError::internal(&error);
            for text in mem::take(&mut texts).into_values() {
                text.slot.finish(Err(error.clone()));
            }
            batch = new_batch();
        }
    }
}

/// Decodes the next token of every sequence and sends it to its client.
fn decode_step(
    model: &ServedModel,
    batch: &mut DecodingBatch<'_>,
    texts: &mut BTreeMap<usize, Sequence>,
) -> Result<(), ModelError> {
    let masks =
        texts.iter().filter_map(|(&number, it)| Some((number, it.grammar.as_ref()?.mask())));
    let tokens = batch.step_with_masks(&masks.collect())?;
    advance_grammars(model, &tokens, texts);
    for (number, cached_tokens) in batch.cache_hits() {
        if let Some(text) = texts.get_mut(number) {
            text.progress.cached_tokens = *cached_tokens;
        }
    }
    for (number, logprobs) in batch.take_logprobs() {
        if let Some(text) = texts.get_mut(&number) {
            text.progress.logprobs.push(logprobs);
        }
    }
    for (number, token) in tokens {
        // A stop string may just have ended it.
        let Some(text) = texts.get_mut(&number) else { continue };
        let event = text.progress.advance(model, token).map_err(|error| ApiError::internal(&error));
        if matches!(event, Ok(CompletionEvent { finish: None, .. })) {
            // If the client has disconnected, the sequence is dropped before the next step.
            _ = text.slot.events.send(event);
        } else if let Some(text) = texts.remove(&number) {
            text.slot.finish(event);
        }
    }
    Ok(())
}

/// Computes the masks after `tokens`. A grammar that exceeds its limits ends only its own sequence.
fn advance_grammars(
    model: &ServedModel,
    tokens: &[(usize, Option<u32>)],
    texts: &mut BTreeMap<usize, Sequence>,
) {
    let tokens = BTreeMap::from_iter(tokens.iter().filter_map(|&(number, it)| Some((number, it?))));
    let constrained = texts.iter_mut().filter_map(|(&number, text)| {
        Some((number, text.grammar.as_mut()?, *tokens.get(&number)?))
    });
    let constrained = Vec::from_iter(constrained);
    if constrained.is_empty() {
        return;
    }
    let results: Vec<_> = run_in_pool(model.kernels.as_ref(), || {
        constrained.into_par_iter().map(|(number, it, token)| (number, it.advance(token))).collect()
    });
    for (number, result) in results {
        if let Err(error) = result
            && let Some(text) = texts.remove(&number)
        {
            text.slot.finish(Err(ApiError::new(StatusCode::BAD_REQUEST, error.to_string())));
        }
    }
}

/// Turns the tokens of one completion into events, for the server and for the verifier.
pub struct ChoiceProgress {
    choice: usize,
    text: CompletionText,
    count: usize,
    pub cached_tokens: usize,
    max_tokens: usize,
    /// Scores that wait for the next event.
    pub logprobs: Vec<TokenLogprobs>,
}

impl ChoiceProgress {
    /// Starts after the prompt.
    pub fn new(
        model: &ServedModel,
        choice: usize,
        decoding: &DecodingRequest,
        request: &CompletionRequest,
    ) -> Result<Self, DataError> {
        let text = CompletionText::new(&model.tokenizer, &decoding.prompt, request)?;
        let max_tokens = decoding.max_tokens;
        Ok(Self { choice, text, count: 0, cached_tokens: 0, max_tokens, logprobs: Vec::new() })
    }

    /// Takes the next token, or the end of the text.
    pub fn advance(
        &mut self,
        model: &ServedModel,
        token: Option<u32>,
    ) -> Result<CompletionEvent, DataError> {
        let Self { choice, cached_tokens, .. } = *self;
        let logprobs = mem::take(&mut self.logprobs);
        let (output, finish) = match token {
            Some(token) => {
                self.count += 1;
                let (output, stopped) = self.text.push(&model.tokenizer, token)?;
                (output, stopped.then_some(FinishReason::Stop))
            }
            None if self.count == self.max_tokens => {
                (self.text.finish(), Some(FinishReason::Length))
            }
            None => (self.text.finish(), Some(FinishReason::Stop)),
        };
        Ok(CompletionEvent { choice, cached_tokens, token, output, logprobs, finish })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;
    use std::task::{Context, Wake, Waker};

    use super::*;

    /// Records whether it is admitted again at the moment when it is woken.
    struct Client {
        capacity: Capacity,
        is_admitted: OnceLock<bool>,
    }

    impl Wake for Client {
        fn wake(self: Arc<Self>) {
            self.is_admitted.get_or_init(|| self.capacity.admit(0, 1).is_some());
        }
    }

    #[test]
    fn capacity_is_released_before_the_last_event() {
        let capacity = Capacity::new(1);
        let permit = capacity.admit(0, 1).unwrap().remove(0);
        let (events, mut received) = unbounded_channel();
        let client = Arc::new(Client { capacity, is_admitted: OnceLock::new() });
        let waker = Waker::from(client.clone());
        assert!(received.poll_recv(&mut Context::from_waker(&waker)).is_pending());
        Slot { events, permit, load: Arc::default() }.finish(Err(engine_failed()));
        assert_eq!(client.is_admitted.get(), Some(&true));
    }
}
