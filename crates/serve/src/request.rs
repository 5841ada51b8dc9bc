//! A parsed request. A field that has no effect is an error or is named in the response, so that a
//! client never silently gets something other than what it asked for.

use std::collections::BTreeSet;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;

use hyper::StatusCode;
use neuroshard_data::Chat;
use neuroshard_model::{Sampling, TokenRules};

use super::completion_text::StopStrings;
use super::fields::Fields;
use super::grammar::GrammarState;
use super::output_options::OutputOptions;
use super::{ApiError, ChoiceReceipt, CompletionReceipt, ServedModel};

/// The two completion endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ApiEndpoint {
    /// `/v1/completions`: continues a prompt.
    Completions,
    /// `/v1/chat/completions`: replies to messages.
    ChatCompletions,
}

/// A valid request.
pub struct CompletionRequest {
    /// The endpoint that received it.
    pub endpoint: ApiEndpoint,
    /// What to generate: the unsigned receipt, whose output tokens are added as they are sampled.
    pub receipt: CompletionReceipt,
    /// The stop strings of the receipt, ready for matching.
    pub stop: StopStrings,
    /// The constraint of the receipt, ready for decoding.
    pub(super) grammar: Option<GrammarState>,
    /// Divides the prefix cache of one client further, as in vLLM.
    pub cache_salt: Option<String>,
    /// The fields that have no effect.
    pub ignored: BTreeSet<String>,
    /// Whether to respond with server-sent events.
    pub stream: bool,
    /// Whether the last event has the token counts.
    pub include_usage: bool,
}

impl CompletionRequest {
    /// Reads the body of a request for at most `max_completions` completions.
    pub fn parse(
        endpoint: ApiEndpoint,
        body: &[u8],
        model: &ServedModel,
        max_completions: usize,
    ) -> Result<Self, ApiError> {
        let mut fields = Fields::parse(body)?;
        let name = fields.json.take::<String>("model", "expected a string")?;
        name.filter(|name| !name.is_empty()).map_or(Ok(()), |name| check_name(&name, model))?;
        let is_chat = endpoint == ApiEndpoint::ChatCompletions;
        let default_tokens = if is_chat { usize::MAX } else { DEFAULT_TOKENS };
        let given_tokens = fields.max_tokens()?;
        let max_tokens = given_tokens.unwrap_or(default_tokens);
        let count = fields.choices_per_prompt()?;
        let seed = fields.seed()?.unwrap_or_else(random_seed);
        // Check the size before the prompts are tokenized and copied.
        let prompt_count = if is_chat { 1 } else { fields.prompt_count() };
        check_completions(prompt_count.saturating_mul(count as usize), max_completions)?;
        let mut output = OutputOptions::default();
        let chat = is_chat.then(|| read_chat(&mut fields, &mut output, model)).transpose()?;
        output.read_response_format(&mut fields, model)?;
        let prompts = read_prompts(&mut fields, chat.as_ref(), max_tokens, model)?;
        let room = |prompt: &Vec<u32>| {
            let limit = given_tokens.unwrap_or(model.generation.max_tokens(prompt.len()));
            (model.context - prompt.len()).min(max_tokens).min(limit)
        };
        let max_tokens = prompts.iter().map(room).max().unwrap_or(0);
        let choices = prompts.iter().flat_map(|prompt| {
            (0..count).map(move |i| ChoiceReceipt {
                seed: seed.wrapping_add(i),
                prompt_tokens: prompt.clone(),
                output_tokens: Vec::new(),
                max_tokens: Some(room(prompt)).filter(|&room| room < max_tokens),
            })
        });
        let receipt = CompletionReceipt {
            version: CompletionReceipt::VERSION,
            model: model.hash,
            sampling: read_sampling(&mut fields, model)?,
            logit_bias: fields.logit_bias(model)?,
            token_rules: TokenRules::clone(&model.generation.token_rules),
            logprobs: fields.logprobs()?,
            max_tokens,
            stop: fields.stop()?,
            echo: !is_chat && fields.json.flag("echo")?.unwrap_or(false),
            output_format: model.output_format(endpoint, &output),
            output,
            choices: choices.collect(),
            signature: None,
        };
        Self::from_receipt(endpoint, receipt, fields, model)
    }

    /// Reads the remaining `fields`, which do not affect the tokens, and compiles the constraint.
    fn from_receipt(
        endpoint: ApiEndpoint,
        receipt: CompletionReceipt,
        mut fields: Fields,
        model: &ServedModel,
    ) -> Result<Self, ApiError> {
        check_logprobs(&receipt)?;
        Ok(Self {
            endpoint,
            stop: StopStrings::new(&receipt.stop),
            cache_salt: fields.json.take("cache_salt", "expected a string")?,
            stream: fields.json.flag("stream")?.unwrap_or(false),
            include_usage: fields.stream_options()?,
            ignored: fields.finish()?,
            grammar: GrammarState::compile(&receipt, model)
                .map_err(|error| error.to_api_error(receipt.output.schema.is_some()))?,
            receipt,
        })
    }

    /// The tokens of all prompts. A prompt with several completions counts once.
    pub fn prompt_tokens(&self) -> u64 {
        super::Usage::from_choices(&self.receipt.choices).prompt_tokens as u64
    }

    /// An upper bound on the prompt and completion tokens of the whole request.
    pub fn max_total_tokens(&self) -> u64 {
        self.prompt_tokens() + (self.receipt.choices.len() * self.receipt.max_tokens) as u64
    }
}

fn check_completions(total: usize, limit: usize) -> Result<(), ApiError> {
    if total <= limit {
        return Ok(());
    }
    let message = format!("{total} completions are too many; this server's limit is {limit}");
    Err(ApiError::new(StatusCode::BAD_REQUEST, message))
}

/// The sampling settings of the request, or else of the model.
fn read_sampling(fields: &mut Fields, model: &ServedModel) -> Result<Sampling, ApiError> {
    let sampling = fields.json.sampling(model.generation.sampling.unwrap_or_default())?;
    let Some(name) = model.generation.find_unsupported(&sampling) else { return Ok(sampling) };
    let why = format!("with this value, the model needs its `{name}`, which is unsupported");
    Err(ApiError::wrong_field("temperature", why).with_code("unsupported_parameter"))
}

/// Reads the fields that only a chat has.
fn read_chat(
    fields: &mut Fields,
    output: &mut OutputOptions,
    model: &ServedModel,
) -> Result<Chat, ApiError> {
    if model.chat.is_some() {
        output.shows_special_tokens = fields.json.flag("skip_special_tokens")? == Some(false);
    }
    let tools = output.read_tools(fields, model)?;
    fields.chat(tools, model)
}

/// The prompts. Each has a token, and leaves room for another unless `max_tokens` is 0.
fn read_prompts(
    fields: &mut Fields,
    chat: Option<&Chat>,
    max_tokens: usize,
    model: &ServedModel,
) -> Result<Vec<Vec<u32>>, ApiError> {
    let (field, mut prompts) = match chat {
        None => ("prompt", fields.prompts(model)?),
        Some(chat) => {
            let prompt = model.chat_prompt(chat);
            let prompt = prompt.map_err(|error| ApiError::wrong_field("messages", error))?;
            fields.ignored.extend(prompt.omitted);
            ("messages", vec![prompt.tokens])
        }
    };
    let vocab = model.packed.vocab();
    for prompt in &mut prompts {
        if prompt.is_empty() {
            // A new document begins.
            prompt.push(model.tokenizer.end_of_text());
        }
        if let Some(token) = prompt.iter().find(|&&token| token as usize >= vocab) {
            let why = format!(
                "token {token} is outside the vocabulary of {vocab}; remove it, or spell out \
                 special tokens with `split_special_tokens`"
            );
            return Err(ApiError::wrong_field(field, why));
        }
        if prompt.len() + max_tokens.min(1) > model.context {
            let length = format!("{} tokens", prompt.len());
            return Err(ApiError::too_long(field, &length, model.context));
        }
    }
    Ok(prompts)
}

/// Bounds the size of a response with log-probabilities.
fn check_logprobs(receipt: &CompletionReceipt) -> Result<(), ApiError> {
    let Some(top) = receipt.logprobs else { return Ok(()) };
    let echoed = |choice: &ChoiceReceipt| usize::from(receipt.echo) * choice.prompt_tokens.len();
    let tokens = receipt.choices.iter().map(|choice| echoed(choice) + receipt.max_tokens);
    let count = tokens.sum::<usize>() * top.max(1);
    if count <= MAX_LOGPROBS {
        return Ok(());
    }
    let why = format!(
        "the response could have {count} of them, and the limit is {MAX_LOGPROBS}; ask for fewer \
         alternatives, prompts or `max_tokens`"
    );
    Err(ApiError::wrong_field("logprobs", why))
}

/// Checks that a client asks for this model.
pub fn check_name(name: &str, model: &ServedModel) -> Result<(), ApiError> {
    if name == model.name {
        return Ok(());
    }
    let message = format!("there is no model {name:?}; this server has {:?}", model.name);
    let error = ApiError::new(StatusCode::NOT_FOUND, message).with_code("model_not_found");
    Err(ApiError { field: Some("model".into()), ..error })
}

/// Small enough for clients that parse every number as a double.
fn random_seed() -> u64 {
    RandomState::new().hash_one(std::process::id()) >> 11
}

/// OpenAI's default `max_tokens` for completions.
const DEFAULT_TOKENS: usize = 16;
/// Enough to score 64 prompts of 4,096 tokens.
pub const MAX_LOGPROBS: usize = 1 << 18;
