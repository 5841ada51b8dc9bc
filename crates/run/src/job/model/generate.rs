//! Text generation with a KV cache and continuous batching. Batching never changes a completion.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use neuroshard_data::{OutputParser, ParsedOutput, TextStream, Tokenizer};
use neuroshard_kernels::ops::Kernels;
use neuroshard_model::{DecodingBatch, DecodingRequest, PackedModel, Sampling};
use neuroshard_train::parallel::{available_bytes, gpu_reserve_bytes};

use super::{Model, ModelError, POSITION_BLOCK};

/// How to generate a completion. For the defaults that a model recommends, as in
/// `neuroshard chat`, see [`Model::generate_options`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GenerateOptions {
    /// The maximum number of new tokens. Default: 100.
    pub max_tokens: usize,
    /// Default: temperature 0.8, top-p 0.95, no top-k.
    pub sampling: Sampling,
    /// The same seed gives the same completion. Default: 1.
    pub seed: u64,
}

impl Default for GenerateOptions {
    fn default() -> Self {
        let sampling = Sampling { temperature: 0.8, top_p: 0.95, ..Sampling::default() };
        Self { max_tokens: 100, sampling, seed: 1 }
    }
}

impl GenerateOptions {
    /// A request to continue the tokens of `prompt`, for [`Model::stream_batch`].
    pub fn request(self, prompt: Vec<u32>) -> DecodingRequest {
        let Self { max_tokens, sampling, seed } = self;
        DecodingRequest { prompt, seed, sampling, max_tokens, ..DecodingRequest::default() }
    }
}

/// What the model generated after a prompt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Completion {
    /// The text, without the prompt.
    pub text: String,
    /// In a chat, the reasoning before the answer. It is not part of `text`.
    pub reasoning: String,
    /// Its tokens, without the stop token.
    pub tokens: Vec<u32>,
}

/// The next token of one completion, or its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GenerationEvent {
    /// The index of the request in the batch.
    pub index: usize,
    /// The token. `None` ends the completion.
    pub token: Option<u32>,
    /// The characters that it completes. Empty if it ends within a character.
    pub text: String,
    /// The same for the reasoning, in a chat.
    pub reasoning: String,
}

impl Completion {
    /// Appends an event of this completion.
    pub fn push(&mut self, event: &GenerationEvent) {
        self.tokens.extend(event.token);
        self.text.push_str(&event.text);
        self.reasoning.push_str(&event.reasoning);
    }
}

/// Turns the tokens of one completion into events.
pub(super) struct Detokenizer {
    pub index: usize,
    pub stream: TextStream,
    /// Set in a chat.
    pub parser: Option<OutputParser>,
}

impl Detokenizer {
    /// Takes the next token, or the end.
    pub fn push(
        &mut self,
        tokenizer: &Tokenizer,
        token: Option<u32>,
    ) -> Result<GenerationEvent, ModelError> {
        let text =
            token.map(|token| self.stream.push(tokenizer, token)).transpose()?.unwrap_or_default();
        let ParsedOutput { reasoning, content, .. } = match (&mut self.parser, token) {
            (None, _) => ParsedOutput::from_content(text),
            (Some(parser), None) => parser.finish(),
            (Some(parser), Some(token)) if parser.format().is_control_token(tokenizer, token) => {
                ParsedOutput::default()
            }
            (Some(parser), Some(_)) => parser.push(&text),
        };
        Ok(GenerationEvent { index: self.index, token, text: content, reasoning })
    }
}

/// Packed weights, and what decoding needs with them.
pub(super) struct Decoder {
    pub packed: PackedModel,
    positions: usize,
    pub stop_tokens: Vec<u32>,
}

impl Model {
    /// The default options, with the sampling settings and the length limit of the model's
    /// `generation_config.json` if it has any.
    ///
    /// # Errors
    /// If the file cannot be read, or a setting is out of range.
    pub fn generate_options(&self) -> Result<GenerateOptions, ModelError> {
        let options = GenerateOptions::default();
        let config = self.generation_config()?;
        let sampling = config.sampling.unwrap_or(options.sampling);
        let max_tokens = options.max_tokens.min(config.max_tokens(0));
        Ok(GenerateOptions { max_tokens, sampling, ..options })
    }

    /// Continues `prompt` up to a stop token or `options.max_tokens`. An empty prompt starts a new
    /// document.
    ///
    /// # Errors
    /// As [`Model::encode`] and [`Model::stream_batch`].
    pub fn generate(
        &mut self,
        prompt: &str,
        options: GenerateOptions,
    ) -> Result<Completion, ModelError> {
        let mut completion = Completion::default();
        for event in self.stream(prompt, options)? {
            completion.push(&event?);
        }
        Ok(completion)
    }

    /// Like [`Model::generate`], but yields each token as soon as it is sampled.
    ///
    /// # Errors
    /// As [`Model::generate`].
    pub fn stream(
        &mut self,
        prompt: &str,
        options: GenerateOptions,
    ) -> Result<Generation<'_>, ModelError> {
        self.stream_batch(vec![options.request(self.encode(prompt)?)])
    }

    /// Decodes as many requests at once as fit in memory; the others start as these finish. Each
    /// completion is bitwise identical to that of its request alone, and follows the rules with
    /// which the model's `generation_config.json` bans or forces tokens.
    ///
    /// # Errors
    /// If an option or a token is out of range, that file has a setting that cannot be followed,
    /// the weights cannot be loaded, or the KV cache of a single request does not fit in memory.
    pub fn stream_batch(
        &mut self,
        mut requests: Vec<DecodingRequest>,
    ) -> Result<Generation<'_>, ModelError> {
        let mut positions = 1;
        let config = self.generation_config()?;
        for DecodingRequest { prompt, sampling, max_tokens, token_rules, .. } in &mut requests {
            if sampling.find_invalid().is_some() || *max_tokens > MAX_TOKENS {
                return Err(ModelError::InvalidOptions);
            }
            self.check_can_follow(&config, sampling)?;
            token_rules.clone_from(&config.token_rules);
            if prompt.is_empty() {
                prompt.push(self.tokenizer()?.end_of_text());
            }
            self.check_tokens(prompt)?;
            positions = positions.max(prompt.len() + *max_tokens);
        }
        self.load_decoder(positions)?;
        let Decoder { packed, stop_tokens, .. } = self.decoder();
        let kernels = self.kernels.as_ref();
        let tokenizer = self.tokenizer()?;
        let mut batch = DecodingBatch::new(kernels, packed, stop_tokens, free_bytes(kernels));
        let mut texts = Vec::new();
        let mut pending = VecDeque::new();
        for (index, request) in requests.into_iter().enumerate() {
            let stream = TextStream::new(tokenizer, &request.prompt)?;
            texts.push(Detokenizer { index, stream, parser: None });
            match request.max_tokens {
                0 => pending.push_back((index, None)),
                _ => batch.add(index, request)?,
            }
        }
        let started = None;
        let tokens = 0;
        let elapsed = Duration::ZERO;
        Ok(Generation { batch, tokenizer, texts, pending, started, tokens, elapsed })
    }

    /// Loads the weights for sequences of `positions` tokens, unless the cached ones suffice.
    pub(super) fn load_decoder(&mut self, positions: usize) -> Result<(), ModelError> {
        if self.decoder.as_ref().is_none_or(|decoder| decoder.positions < positions) {
            // Free the old weights first.
            self.decoder = None;
            let positions = positions.next_multiple_of(POSITION_BLOCK);
            let stop_tokens = self.stop_tokens()?;
            let packed = self.load_packed(positions)?;
            self.decoder = Some(Decoder { packed, positions, stop_tokens });
        }
        Ok(())
    }

    pub(super) fn decoder(&self) -> &Decoder {
        self.decoder.as_ref().expect("`load_decoder` was called")
    }
}

/// An iterator over the tokens of a batch as they are sampled. It ends after an error.
pub struct Generation<'a> {
    batch: DecodingBatch<'a>,
    tokenizer: &'a Tokenizer,
    texts: Vec<Detokenizer>,
    /// Sampled, but not yet yielded.
    pending: VecDeque<(usize, Option<u32>)>,
    /// When the first tokens were sampled; the number of later ones, and their time.
    started: Option<Instant>,
    tokens: usize,
    elapsed: Duration,
}

impl Generation<'_> {
    /// Decoding throughput of the whole batch. Excludes the first tokens, which pay for prefill.
    pub fn tokens_per_second(&self) -> Option<f64> {
        (self.tokens > 0).then(|| self.tokens as f64 / self.elapsed.as_secs_f64())
    }

    /// Parses each completion that has one of `parsers` as a chat's answer.
    #[doc(hidden)]
    pub fn with_parsers(mut self, parsers: impl Iterator<Item = Option<OutputParser>>) -> Self {
        for (text, parser) in self.texts.iter_mut().zip(parsers) {
            text.parser = parser;
        }
        self
    }

    fn try_next(&mut self) -> Result<Option<GenerationEvent>, ModelError> {
        while self.pending.is_empty() && !self.batch.is_empty() {
            self.pending.extend(self.batch.step()?);
            if let Some(started) = self.started {
                self.tokens += self.pending.iter().filter(|(_, token)| token.is_some()).count();
                self.elapsed = started.elapsed();
            } else if !self.pending.is_empty() {
                self.started = Some(Instant::now());
            }
        }
        let Some((index, token)) = self.pending.pop_front() else { return Ok(None) };
        self.texts[index].push(self.tokenizer, token).map(Some)
    }
}

impl Iterator for Generation<'_> {
    type Item = Result<GenerationEvent, ModelError>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.try_next();
        if next.is_err() {
            self.pending.clear();
            self.batch.retain(|_| false);
        }
        next.transpose()
    }
}

/// The device's free memory, less the reserve of a GPU, in bytes.
pub fn free_bytes(kernels: &dyn Kernels) -> u64 {
    match kernels.memory() {
        Some(gpu) => gpu.free_bytes.saturating_sub(gpu_reserve_bytes(gpu.free_bytes)),
        None => available_bytes().unwrap_or(u64::MAX),
    }
}

/// Any longer completion or context must be a typo.
pub const MAX_TOKENS: usize = 1 << 20;
