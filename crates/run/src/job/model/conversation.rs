//! [`Conversation`]: answers one message after another, and remembers the earlier ones.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use neuroshard_data::TextStream;
use neuroshard_formats::generation::GenerationConfig;
use neuroshard_model::{DecodingBatch, DecodingRequest, KvCache, Sampling};

use super::generate::Detokenizer;
use super::prompt::{Exchange, PromptEncoder, PromptFormat};
use super::{Completion, GenerateOptions, MAX_TOKENS, Model, ModelError, free_bytes};

/// How a [`Conversation`] reads messages and samples answers.
#[derive(Clone, Debug, Default)]
pub struct ConversationOptions {
    /// How a message becomes a prompt.
    pub format: PromptFormat,
    /// The most tokens per answer. Default: as many as fit into the context, or the limit in the
    /// model's `generation_config.json`.
    pub max_tokens: Option<usize>,
    /// Default: that of [`Model::generate_options`].
    pub sampling: Option<Sampling>,
    /// The seed of the first answer. Each later answer takes the next one.
    pub seed: u64,
}

/// A chat with a model. The KV cache of earlier turns is reused, which never changes an answer.
///
/// A model without a chat template continues text instead. Each message then begins a new text,
/// and an empty one asks for more of the last.
pub struct Conversation<'a> {
    encoder: PromptEncoder<'a>,
    batch: DecodingBatch<'a>,
    context: usize,
    next: GenerateOptions,
    generation: GenerationConfig,
    /// The user's limit on an answer, which replaces the model's.
    max_tokens: Option<usize>,
    /// What a chat model remembers, oldest first.
    exchanges: VecDeque<Exchange>,
    /// The last prompt with its answer, which a base model can continue.
    text_tokens: Vec<u32>,
}

/// What happens while a [`Conversation`] answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConversationEvent<'a> {
    /// The context is full, so this many of the oldest messages were dropped with their answers.
    Forgot(usize),
    /// The next characters of the reasoning before the answer. Later turns do not see it.
    Reasoning(&'a str),
    /// The next characters of the answer. Empty while the prompt is being read.
    Text(&'a str),
}

/// The model's answer to one message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChatAnswer {
    /// Its text and tokens.
    pub completion: Completion,
    /// Why it ended.
    pub ending: AnswerEnding,
    /// The length of its prompt, which includes the earlier turns.
    pub prompt_tokens: usize,
    /// How many of those came from the KV cache.
    pub cached_tokens: usize,
}

/// Why a [`ChatAnswer`] ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnswerEnding {
    /// The model ended it.
    Finished,
    /// It has [`ConversationOptions::max_tokens`], or their default.
    TokenLimit,
    /// The prompt and the answer fill the context.
    ContextFull,
    /// The observer stopped it.
    Interrupted,
}

impl Model {
    /// Loads the weights and begins a conversation. Its context is the model's, up to 4,096 tokens
    /// or twice `options.max_tokens`, whichever is more.
    ///
    /// # Errors
    /// If an option is out of range, a model without a chat template is given a system message, the
    /// model has a setting that cannot be followed, or the weights cannot be loaded.
    pub fn conversation(
        &mut self,
        options: &ConversationOptions,
    ) -> Result<Conversation<'_>, ModelError> {
        let sampling = options.sampling.unwrap_or(self.generate_options()?.sampling);
        let max_tokens = options.max_tokens.unwrap_or(MAX_TOKENS);
        if sampling.find_invalid().is_some() || max_tokens > MAX_TOKENS {
            return Err(ModelError::InvalidOptions);
        }
        // Fail before the weights are loaded.
        let generation = self.generation_config()?;
        self.check_can_follow(&generation, &sampling)?;
        self.prompt_encoder(&options.format)?;
        let context = self.context_length()?.min(options.max_context());
        self.load_decoder(context)?;
        let decoder = self.decoder();
        let kernels = self.kernels.as_ref();
        let batch =
            DecodingBatch::new(kernels, &decoder.packed, &decoder.stop_tokens, free_bytes(kernels));
        Ok(Conversation {
            encoder: self.prompt_encoder(&options.format)?,
            batch: batch.with_prefix_cache(KvCache::size_bytes(&decoder.packed, context)),
            context,
            next: GenerateOptions { max_tokens, sampling, seed: options.seed },
            generation,
            max_tokens: options.max_tokens,
            exchanges: VecDeque::new(),
            text_tokens: Vec::new(),
        })
    }
}

impl ConversationOptions {
    /// The longest context of a conversation with these options, in tokens.
    pub fn max_context(&self) -> usize {
        self.max_tokens.unwrap_or(0).saturating_mul(2).max(DEFAULT_CONTEXT)
    }
}

impl Conversation<'_> {
    /// Whether messages go through the model's chat template. Otherwise they are continued.
    pub fn is_chat(&self) -> bool {
        self.encoder.is_chat()
    }

    /// The most tokens that a prompt and its answer can have together.
    pub fn context_length(&self) -> usize {
        self.context
    }

    /// Forgets all earlier turns. The system message stays.
    pub fn clear(&mut self) {
        self.exchanges.clear();
        self.text_tokens.clear();
    }

    /// Answers `message`. The observer hears of every decoding step, and can stop the answer there.
    /// What was said until then is remembered.
    ///
    /// # Errors
    /// If the message cannot be tokenized or fills the context on its own, or the device fails. The
    /// conversation can continue afterwards.
    pub fn send(
        &mut self,
        message: &str,
        mut observer: impl FnMut(ConversationEvent<'_>) -> ControlFlow<()>,
    ) -> Result<ChatAnswer, ModelError> {
        let (prompt, dropped) = match self.is_chat() {
            true => self.chat_prompt(message)?,
            false => (self.text_prompt(message)?, 0),
        };
        if prompt.len() >= self.context {
            return Err(ModelError::PromptTooLong(prompt.len(), self.context));
        }
        self.exchanges.drain(..dropped);
        let is_stopped = dropped > 0 && observer(ConversationEvent::Forgot(dropped)).is_break();
        let answer = self.decode(&prompt, is_stopped, observer);
        self.batch.retain(|_| false);
        let answer = answer?;
        self.next.seed = self.next.seed.wrapping_add(1);
        let Completion { text, tokens, .. } = &answer.completion;
        if !self.is_chat() {
            let has_ended = answer.ending == AnswerEnding::Finished;
            self.text_tokens = if has_ended { Vec::new() } else { [&prompt[..], tokens].concat() };
        } else if answer.ending != AnswerEnding::Interrupted || !tokens.is_empty() {
            self.exchanges.push_back(Exchange { message: message.into(), answer: text.clone() });
        }
        Ok(answer)
    }

    /// The prompt for `message`, and the number of old exchanges that it leaves out.
    fn chat_prompt(&mut self, message: &str) -> Result<(Vec<u32>, usize), ModelError> {
        let exchanges = &*self.exchanges.make_contiguous();
        let mut prompt = self.encoder.encode(exchanges, message)?;
        let reserve = self.next.max_tokens.min(self.context / 4).max(1);
        let mut dropped = 0;
        if prompt.len() + reserve > self.context {
            // Dropping a turn invalidates the KV cache, so make room for several more.
            while dropped < exchanges.len() && prompt.len() > self.context / 2 {
                dropped += 1;
                prompt = self.encoder.encode(&exchanges[dropped..], message)?;
            }
        }
        Ok((prompt, dropped))
    }

    /// A new text, or without a message the end of the last one.
    fn text_prompt(&self, message: &str) -> Result<Vec<u32>, ModelError> {
        if !message.is_empty() || self.text_tokens.is_empty() {
            return self.encoder.encode(&[], message);
        }
        let kept = self.context.div_ceil(2);
        if self.text_tokens.len() <= kept {
            return Ok(self.text_tokens.clone());
        }
        let end = &self.text_tokens[self.text_tokens.len() - kept..];
        Ok([self.encoder.tokenizer.bos(), end].concat())
    }

    fn decode(
        &mut self,
        prompt: &[u32],
        mut is_stopped: bool,
        mut observer: impl FnMut(ConversationEvent<'_>) -> ControlFlow<()>,
    ) -> Result<ChatAnswer, ModelError> {
        let tokenizer = self.encoder.tokenizer;
        let limit = self.max_tokens.unwrap_or(self.generation.max_tokens(prompt.len()));
        let max_tokens = limit.min(self.context - prompt.len());
        let request = GenerateOptions { max_tokens, ..self.next }.request(prompt.to_vec());
        let token_rules = self.generation.token_rules.clone();
        self.batch.add(0, DecodingRequest { token_rules, ..request })?;
        let stream = TextStream::new(tokenizer, prompt)?;
        let mut text = Detokenizer { index: 0, stream, parser: self.encoder.parser(prompt)? };
        let mut completion = Completion::default();
        let mut cached_tokens = 0;
        while !is_stopped && !self.batch.is_empty() {
            let known = completion.text.len();
            for (_, token) in self.batch.step()? {
                let event = text.push(tokenizer, token)?;
                completion.push(&event);
                if !event.reasoning.is_empty() {
                    is_stopped |=
                        observer(ConversationEvent::Reasoning(&event.reasoning)).is_break();
                }
            }
            if let Some(&(_, tokens)) = self.batch.cache_hits().first() {
                cached_tokens = tokens;
            }
            is_stopped |= observer(ConversationEvent::Text(&completion.text[known..])).is_break();
        }
        let ending = match completion.tokens.len() {
            _ if !self.batch.is_empty() => AnswerEnding::Interrupted,
            tokens if tokens < max_tokens => AnswerEnding::Finished,
            tokens if tokens == limit => AnswerEnding::TokenLimit,
            _ => AnswerEnding::ContextFull,
        };
        Ok(ChatAnswer { completion, ending, prompt_tokens: prompt.len(), cached_tokens })
    }
}

/// The longest default context, in tokens. Many models allow far more, but the KV cache and the
/// time per token grow with it.
pub const DEFAULT_CONTEXT: usize = 4096;
